"""The ``relay cluster`` commands for disaster recovery: ``backup``, ``verify``, ``restore`` and ``recover``."""

from __future__ import annotations

from typing import Any

import click

from relay.cli.client import connection
from relay.cli.confirmation import require_confirmation
from relay.cli.restore_notes import keep_tokens_option


@click.command()
@click.argument("target", metavar="TARGET", type=click.Path())
@click.option("--stale", is_flag=True, help="Back up what the node can get, even if other nodes do not answer.")
@click.option(
    "--log-bytes-max",
    type=click.IntRange(min=1),
    default=4 << 30,
    show_default=True,
    help="Give up if the node's SQLite logs grow beyond this during the backup.",
)
@connection
def backup(**options: Any) -> None:
    """Download the data of a running cluster through one of its nodes to TARGET, and verify it.

    The backup contains everything that any node acknowledged before the backup began, so all nodes must be running.
    If TARGET is a directory, the backup gets a timestamped name in it. An existing backup is replaced only once the new
    one is complete.
    """
    from relay.cli.cluster_backup_run import run_backup

    raise SystemExit(run_backup(options))


@click.command()
@click.argument("file", metavar="BACKUP", type=click.Path(exists=True, dir_okay=False))
@click.option("--json", "as_json", is_flag=True, help="Print JSON objects.")
def verify(file: str, as_json: bool) -> None:
    """Check a cluster backup and show what it contains. Exit with 1 if it is damaged."""
    from relay.cli.cluster_backup_run import run_verify

    run_verify(file, as_json)


@click.command()
@click.argument("file", metavar="BACKUP", type=click.Path(exists=True, dir_okay=False))
@click.argument("data", metavar="DATA", type=click.Path(file_okay=False))
@click.option("--json", "as_json", is_flag=True, help="Print JSON objects.")
@keep_tokens_option
def restore(file: str, data: str, as_json: bool, keep_tokens: bool) -> None:
    """Restore BACKUP into a new cluster of any size.

    Run this on one voting node, before that node starts for the first time. DATA is its empty data directory. Then
    start all nodes. They report that they are ready once the cluster has imported the backup. Every channel's history
    starts a new epoch, which tells clients that their saved positions are no longer valid.
    """
    from relay.cli.cluster_backup_run import run_restore

    run_restore(file, data, as_json, keep_tokens)


@click.command()
@click.argument("data", metavar="DATA", type=click.Path(exists=True, file_okay=False))
@click.option("--json", "as_json", is_flag=True, help="Print JSON objects.")
def recover(data: str, as_json: bool) -> None:
    """Start over from one surviving node, after a majority of the voters has been lost for good.

    DATA is the survivor's data directory, and the node must be stopped. The node leaves the old cluster. When it next
    starts, it creates a new cluster from its own data, either as the only voter or together with nodes that have no
    data. Any writes that had not reached this node are lost, so every channel's history starts a new epoch.
    """
    from relay.cli.cluster_backup_run import run_recover

    run_recover(data, as_json)


require_confirmation(recover)
