"""Runs ``relay node profile``."""

from __future__ import annotations

import gzip
import io
import pstats
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from relay.admin.schema.catalog import PREFIX
from relay.admin.schema.profiles import PROFILE, ProcessProfile, ProfilesTaken
from relay.cli.client_run import Options, run_command
from relay.cli.exit_codes import FAILED
from relay.cli.terminal import echo, echo_json
from relay.client.aio import Client
from relay.errors import ConfigError

FUNCTIONS_SHOWN: Final = 25


def run_profile(options: Options) -> int:
    """Profile the node, print and save the result, and return the exit status."""
    return run_command(_profile, {**options, "operates": True})


async def _profile(client: Client, options: Options) -> int:
    request = {"seconds": options["seconds"], "node": options["node"]}
    timeout_s = options["seconds"] + options["timeout_s"]
    reply = (await client.call(f"{PREFIX}.{PROFILE.name}", request, timeout_s=timeout_s)).value
    taken = msgspec.convert(reply, ProfilesTaken)
    table = io.StringIO()
    stats = _combine(taken.profiles, table)

    if options["as_json"]:
        echo_json(reply, ensure_ascii=True)
    else:
        stats.sort_stats(pstats.SortKey.TIME).print_stats(FUNCTIONS_SHOWN)
        echo(table.getvalue(), end="", multiline=True)
    if options["output"]:
        try:
            stats.dump_stats(options["output"])
        except OSError as error:
            raise ConfigError(f"--output {options['output']}: {error.strerror}") from None

    for missing in taken.missing:
        echo(f"relay: the profile of node {missing.node} is incomplete: {missing.why}", err=True)
    return FAILED if taken.missing else 0


def _combine(profiles: Iterable[ProcessProfile], table: io.StringIO) -> pstats.Stats:
    stats = pstats.Stats(stream=table)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "profile")  # pstats reads only files
        for profile in profiles:
            path.write_bytes(gzip.decompress(profile.data))
            stats.add(str(path))
    stats.files = []  # type: ignore[attr-defined]  # It would print the temporary names.
    return stats
