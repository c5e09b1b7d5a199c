"""Declares the ``relay raft`` commands, which manage a cluster's Raft membership and its key-value store.

Their implementation is in ``raft_run``. The commands need permission to call ``$raft.…``. An ``admin`` API key has
it, and so may a client on the node's own host, depending on ``cluster.api``.
"""

from __future__ import annotations

from typing import Any, Final, NoReturn

import click

from relay.cli import raft_locks
from relay.cli._retired import retired_defaults_option
from relay.cli.client import connection
from relay.cli.confirmation import require_confirmation
from relay.cli.raft_locks import key_group_option

REMOVAL_WARNING: Final = "Remove node {node} from the cluster permanently."


@click.group()
def raft() -> None:
    """Manage a cluster's Raft membership, and read and write its key-value store.

    The exit status is 1 if a key does not exist, and 6 if it is unknown whether a write took effect.
    """


@raft.group()
def member() -> None:
    """Change the cluster's membership.

    Changes must be made on the leader, so pass --url once for each node that might be the leader.
    """


def _run(name: str, options: dict[str, Any]) -> NoReturn:
    from relay.cli.raft_run import run

    raise SystemExit(run(name, options))


@click.command()
@click.argument("directory", type=click.Path(file_okay=False))
@click.option(
    "--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of nodes; an odd number."
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    default=["127.0.0.1"],
    show_default=True,
    help="Host of the nodes: one for all, or one for each node.",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65_000),
    default=8000,
    show_default=True,
    help="Port for clients; on one machine, node N uses this + N. The web port is 80 higher.",
)
@click.option(
    "--cluster-port",
    type=click.IntRange(1, 65_000),
    default=7400,
    show_default=True,
    help="Port for the other nodes; on one machine, node N uses this + N.",
)
@click.option("--name", default="relay", show_default=True, help="The cluster's name.")
@click.option("--force", is_flag=True, help="Replace existing files.")
@click.option("--json", "as_json", is_flag=True, help="Print the files' names as JSON.")
@retired_defaults_option
def init(**options: Any) -> int:
    """Write a configuration file for each node of a new cluster to DIRECTORY: n1.yaml, n2.yaml and so on.

    The nodes require no login, and accept only local clients. "relay init --host" sets up a cluster with logins.
    """
    from relay.cli.raft_init import write_files

    return write_files(**options)


@raft.command()
@key_group_option
@connection
def status(**options: Any) -> None:
    """Show the Raft state of each node in --url. Fail if one is unreachable or has no leader."""
    _run("status", options)


@raft.command()
@click.argument("name", metavar="KEY")
@click.argument("value", required=False)
@click.option("--lease", type=click.IntRange(min=1), default=None, help="Delete the key when this lease ends.")
@click.option("--absent", is_flag=True, help="Only if the key does not exist.")
@click.option(
    "--revision", type=click.IntRange(min=0), default=None, help="Only if it was last changed at this revision."
)
@click.option("--equals", default=None, metavar="TEXT", help="Only if the current value is this text.")
@key_group_option
@connection
def put(**options: Any) -> None:
    """Set KEY to VALUE. If VALUE is omitted or "-", it is read from standard input."""
    _run("put", options)


@raft.command()
@click.argument("name", metavar="KEY")
@click.option("--prefix", is_flag=True, help="All keys that begin with KEY.")
@click.option("--keys", is_flag=True, help="Print only the names.")
@click.option("--stale", is_flag=True, help="Read this node's local copy, which may be out of date.")
@key_group_option
@connection
def get(**options: Any) -> None:
    """Print the value of KEY or, with --prefix, one line for each matching key."""
    _run("get", options)


@raft.command()
@key_group_option
@connection
def load(**options: Any) -> None:
    """Import the output of "relay raft get --prefix --json" from standard input.

    Keys with leases and relay's internal keys are skipped.
    """
    _run("load", options)


@raft.command()
@click.argument("name", metavar="KEY")
@click.option("--prefix", is_flag=True, help="All keys that begin with KEY.")
@click.option(
    "--revision", type=click.IntRange(min=0), default=None, help="Only if it was last changed at this revision."
)
@key_group_option
@connection
def delete(**options: Any) -> None:
    """Remove KEY."""
    if options["prefix"] and options["revision"] is not None:
        raise click.UsageError("--revision works with one key only, not with --prefix")
    _run("delete", options)


@raft.command()
@click.argument("prefix", required=False, default="")
@click.option("--revision", type=click.IntRange(min=0), default=0, help="Start at this revision; default: now.")
@click.option("--count", type=click.IntRange(min=1), default=None, help="Stop after this many changes.")
@key_group_option
@connection
def watch(**options: Any) -> None:
    """Print changes to keys that start with PREFIX (by default all keys).

    No change is missed or repeated if the connection is lost and restored. If the node loses its majority or its Redis,
    the command continues on the next --url.
    """
    _run("watch", options)


@member.command("add")
@click.argument("node", type=click.IntRange(min=1))
@connection
def member_add(**options: Any) -> None:
    """Add NODE as a learner, which receives the log but does not vote."""
    _run("member_add", options)


@member.command("promote")
@click.argument("node", type=click.IntRange(min=1))
@connection
def member_promote(**options: Any) -> None:
    """Promote the learner NODE to a voter, once it has caught up in every Raft group."""
    _run("member_promote", options)


@member.command("remove")
@click.argument("node", type=click.IntRange(min=1))
@click.option("--force", is_flag=True, help="Go ahead even if too few voters would be reachable to accept writes.")
@connection
def member_remove(**options: Any) -> None:
    """Remove NODE permanently. It can rejoin only with a new ID and an empty data directory."""
    _run("member_remove", options)


@raft.command()
@click.argument("node", type=click.IntRange(min=1), required=False, default=None)
@key_group_option
@connection
def transfer(**options: Any) -> None:
    """Transfer leadership to NODE, or by default to the best candidate."""
    _run("transfer", options)


@raft.command()
@key_group_option
@connection
def snapshot(**options: Any) -> None:
    """Make the node take a snapshot and compact its log."""
    _run("snapshot", options)


raft.add_command(raft_locks.lock)
raft.add_command(raft_locks.election)
require_confirmation(delete)
require_confirmation(member_remove, REMOVAL_WARNING)
