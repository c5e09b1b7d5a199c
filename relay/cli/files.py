"""Declares ``relay send`` and ``relay receive``. Their implementation is in ``files_run``."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click

from relay.cli.client import connection
from relay.cli.param_types import FiniteRange

_through_node_option = click.option(
    "--through-node", is_flag=True, help="Relay through the node, so that addresses stay private."
)


@click.command()
@click.argument(
    "paths", nargs=-1, required=True, metavar="FILE...", type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
@click.option("--to", required=True, metavar="USER", help="The recipient.")
@click.option("--to-device", default="", help="Only this device of the user, unless the file is stored.")
@click.option("--name", default="", help="Send it under this name.")
@click.option("--store", is_flag=True, help="Store it on the node if the user is offline.")
@click.option("--always-store", is_flag=True, help="Store it on the node even if the user is online.")
@click.option("--keep", "keep_s", type=FiniteRange(min=1), help="Seconds to store it for. Default: the node's limit.")
@click.option("--wait", is_flag=True, help="If the user is offline, wait for up to --patience seconds.")
@click.option(
    "--patience",
    "patience_s",
    type=FiniteRange(min=0),
    default=60.0,
    show_default=True,
    help="Give up after this many seconds without progress.",
)
@_through_node_option
@connection
def send(**options: Any) -> None:
    """Send files to a user who is running "relay receive", peer to peer if the networks allow it.

    An interrupted transfer resumes when you send the file again.
    """
    if options["name"] and len(options["paths"]) > 1:
        raise click.UsageError("--name can be used with only one FILE")
    if options["to_device"] and options["always_store"]:
        raise click.UsageError(
            "--to-device has no effect with --always-store, since any device can fetch a stored file"
        )
    from relay.cli.files_run import run_send

    raise SystemExit(run_send(options))


@click.command()
@click.argument(
    "folder",
    metavar="[DIRECTORY]",
    default=".",
    type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
)
@click.option("--from", "users", multiple=True, metavar="USER", help="Accept only from this user; may be repeated.")
@click.option("--yes", "-y", is_flag=True, help="Accept from anyone without prompting.")
@click.option("--size-max", type=click.IntRange(min=0), help="Decline files larger than this many bytes.")
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many files.")
@click.option(
    "--window",
    "window_bytes",
    type=click.IntRange(min=16_384),
    default=786_432,
    show_default=True,
    help="Bytes in flight through the node; at most 3/4 of its slow.queue_bytes_max.",
)
@_through_node_option
@connection
def receive(**options: Any) -> None:
    """Receive files into DIRECTORY (by default the current one), from other clients and from the node's store.

    Existing files are never overwritten.
    """
    if not (options["users"] or options["yes"] or sys.stdin.isatty()):
        raise click.UsageError("cannot prompt without a terminal; give --from USER or --yes")
    from relay.cli.files_run import run_receive

    raise SystemExit(run_receive(options))
