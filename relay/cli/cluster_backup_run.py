"""Implements ``relay cluster backup``, ``verify``, ``restore`` and ``recover``."""

from __future__ import annotations

import asyncio
import os.path
import time
from contextlib import suppress
from typing import Any, BinaryIO, Final

import msgspec

from relay.cli.client_run import Options, run_command
from relay.cli.progress import ProgressBar
from relay.cli.restore_notes import report_lost_revocations
from relay.cli.terminal import echo, echo_json
from relay.client.aio import Client
from relay.client.files.transfer import Progress
from relay.errors import ConfigError, RelayError
from relay.interfaces.backup_records import Origin
from relay.store.backup_file import Contents, is_backup, open_for_replacement, verify

FILE_NAME_FORMAT: Final = "relay-%Y%m%dT%H%M%SZ.backup"
"""The file name of a backup that is written to a directory. The time is in UTC."""
CANCEL_TIMEOUT_S: Final = 1.0


class _Output:
    """Shows a progress bar during a ``with`` block, and the result afterwards."""

    def __init__(self, as_json: bool) -> None:
        self._as_json = as_json
        self._bar = ProgressBar(as_json, time.monotonic)

    def __enter__(self) -> _Output:
        return self

    def __exit__(self, *exception: object) -> None:
        self._bar.clear()

    def progress(self, step: str, done: int, size: int) -> None:
        """Update the bar. ``size`` may be an estimate."""
        self._bar.show(Progress(step, done, max(size, done), ""))

    def result(self, text: str, contents: Contents, **fields: Any) -> None:
        """Print the command's result."""
        self._bar.clear()
        if self._as_json:
            echo_json({"event": "done", **fields, **msgspec.to_builtins(contents)}, ensure_ascii=True)
        else:
            echo(text, multiline=True)


def run_backup(options: Options) -> int:
    """Run ``relay cluster backup`` and return its exit status."""
    target = options["target"]
    if os.path.isdir(target):
        target = os.path.join(target, time.strftime(FILE_NAME_FORMAT, time.gmtime()))
    if os.path.exists(target) and not is_backup(target):
        raise ConfigError(f"{target} already exists and is not a cluster backup; choose a different name")

    async def backup(client: Client, options: Options) -> int:
        with _Output(options["as_json"]) as output:
            with open_for_replacement(target) as file:
                await _download(client, options, file, output)
                file.flush()
                origin, contents = await asyncio.to_thread(_verify, file.name, output)
            output.result(_describe(target, origin, contents), contents, file=target)
        return 0

    return run_command(backup, {**options, "operates": True})


async def _download(client: Client, options: Options, file: BinaryIO, output: _Output) -> None:
    request = {"stale": options["stale"], "log_bytes_max": options["log_bytes_max"]}
    started = (await client.call("$backup.start", request)).value
    backup = {"backup": started["backup"]}
    for omission in started["missing"]:
        echo(f"warning: the backup lacks {omission}", err=True)

    try:
        while True:
            reply = await client.call("$backup.read", {**backup, "offset": file.tell()})
            if not reply.body:
                break
            file.write(reply.body)
            output.progress("downloading", file.tell(), started["size"])
    except BaseException:
        with suppress(RelayError):  # the node ends an idle backup by itself
            await client.call("$backup.cancel", backup, timeout_s=CANCEL_TIMEOUT_S)
        raise


def run_verify(path: str, as_json: bool) -> None:
    """Run ``relay cluster verify``."""
    with _Output(as_json) as output:
        origin, contents = _verify(path, output)
        output.result(_describe(path, origin, contents), contents, file=path)


def run_restore(path: str, data: str, as_json: bool, keep_tokens: bool) -> None:
    """Run ``relay cluster restore``."""
    from relay.node.cluster.recovery import stage_backup  # Lazy: it imports the server.

    with _Output(as_json) as output:
        origin, contents = stage_backup(path, data, output.progress, keep_tokens)
        advice = "start this node and the others, which need empty data directories; the cluster then imports it"
        output.result(f"{_describe(path, origin, contents)}\ncopied to {data}: {advice}", contents, file=path)
    report_lost_revocations(keep_tokens)


def run_recover(data: str, as_json: bool) -> None:
    """Run ``relay cluster recover``."""
    from relay.node.cluster.recovery import recover  # Lazy: it imports the server.

    with _Output(as_json) as output:
        contents, saved_as = recover(data, output.progress)
        lines = [
            f"{data}: recovered: {contents}",
            "list only this node in cluster.peers, or this node and new ones with empty data directories, and start it",
        ]
        if saved_as is not None:
            lines.append(f"the old cluster's files are in {saved_as}: remove them when you do not need them")
        output.result("\n".join(lines), contents, replaced=saved_as and str(saved_as))


def _verify(path: str, output: _Output) -> tuple[Origin, Contents]:
    size = os.path.getsize(path)
    return verify(path, lambda done: output.progress("verifying", done, size))


def _describe(path: str, origin: Origin, contents: Contents) -> str:
    created = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(origin.created_ms / 1000))
    return f"{path}: sound: cluster {origin.cluster} at {created}; {contents}"
