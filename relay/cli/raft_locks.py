"""Declares ``relay raft lock`` and ``relay raft election``. Their implementation is in ``raft_locks_run``."""

from __future__ import annotations

from typing import Any

import click

from relay.cli.client import connection
from relay.cli.param_types import FiniteRange
from relay.errors import BadName
from relay.wire.key_groups import DEFAULT_GROUP, check_group_name


def _check_group(context: click.Context, parameter: click.Parameter, name: str) -> str:
    try:
        check_group_name(name)
    except BadName as error:
        raise click.BadParameter(str(error)) from None
    return name


key_group_option = click.option(
    "--group", default=DEFAULT_GROUP, metavar="NAME", callback=_check_group, help="Use this one of the key_groups."
)


@click.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True, metavar="-- COMMAND...")
@click.option(
    "--ttl",
    "ttl_s",
    type=FiniteRange(min=1),
    default=10.0,
    show_default=True,
    help="Seconds for which the lock outlives this process if it crashes.",
)
@click.option(
    "--wait",
    "wait_s",
    type=FiniteRange(min=0),
    default=None,
    help="Fail if the lock is still taken after this many seconds; default: keep waiting.",
)
@key_group_option
@connection
def lock(**options: Any) -> None:
    """Run COMMAND while holding the lock NAME, and exit with its status.

    The command finds the fencing token in FENCING_TOKEN, as TERM:INDEX. If the lock is lost, the command is ended
    before another process can have the lock, and the exit status is 6.
    """
    from relay.cli.client_run import run_command
    from relay.cli.raft_locks_run import run_under_lock

    raise SystemExit(run_command(run_under_lock, {**options, "operates": True}, has_children=True))


@click.command()
@click.argument("name")
@click.option("--watch", is_flag=True, help="Keep running, and print each new leader.")
@key_group_option
@connection
def election(**options: Any) -> None:
    """Show the leader of the election NAME, or the holder of that lock. Fail if there is none."""
    from relay.cli.client_run import run_command
    from relay.cli.raft_locks_run import show_election

    raise SystemExit(run_command(show_election, {**options, "operates": True}, endless=options["watch"]))
