"""``relay store``: checks, dumps, backs up, restores, repairs and compacts a node's SQLite store."""

from __future__ import annotations

import base64
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import attrs
import click

from relay.cli.restore_notes import keep_tokens_option, report_lost_revocations
from relay.cli.terminal import echo, echo_json
from relay.config.store import Store
from relay.core.auth.revocation_file import FILE as REVOCATIONS_FILE
from relay.errors import ConfigError, RelayError
from relay.node.data_layout import CLUSTER_DIRECTORY, has_replicated_data, slots_directory
from relay.store import stored_files
from relay.store.sqlite.errors import is_busy, is_interrupted
from relay.store.sqlite.file import LOCK_SUFFIX
from relay.store.sqlite.tools.backup import backup as backup_file
from relay.store.sqlite.tools.backup import has_later_revocations
from relay.store.sqlite.tools.backup import restore as restore_file
from relay.store.sqlite.tools.check import LOG_BYTES_MAX, CheckReport, check_file, open_store
from relay.store.sqlite.tools.dump import messages, publications
from relay.store.sqlite.tools.export import stage_for_import
from relay.store.sqlite.tools.repair import compact as compact_file
from relay.store.sqlite.tools.repair import repair as repair_file
from relay.store.sqlite.tools.side_files import (
    check_side_files,
    check_side_tables,
    keeping_owner,
    repair_side_files,
    skip_fencing_tokens,
)

DATABASE_SUFFIXES: Final = (".db", ".sqlite", ".sqlite3")

_config_option = click.option(
    "--config",
    type=click.Path(),
    help="Use this configuration's store instead of FILE. If its data directory is a relative path, run the command in "
    "the node's working directory.",
)


@click.group()
def store() -> None:
    """Inspect, back up and repair the SQLite store of a node.

    FILE is the database file or the node's data directory. The commands "check", "dump" and "backup" are safe while the
    node runs. For the others, the node must be stopped. The exit status is 1 if the store is damaged, and 2 if it is
    missing or in use.
    """


@store.command()
@click.argument("file", metavar="FILE", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def check(file: str, as_json: bool) -> int:
    """Verify the whole store in FILE, with its keys and revocations, and exit with 1 if it is damaged."""
    path = _database_path(file)
    side_problems = check_side_files(path)
    if side_problems and not os.path.exists(path):  # A node with another kind of store still has revocations.
        _print_problems(file, side_problems, as_json)
        return 1
    try:
        report = check_file(path)
        report.problems.extend(side_problems + check_side_tables(path))
    except sqlite3.Error as error:
        _raise_unless_damage(path, error)
        _print_problems(path, [str(error), *side_problems], as_json)
        return 1

    if as_json:
        echo_json({"sound": not report.problems, **attrs.asdict(report)})
    else:
        for problem in report.problems:
            echo(f"{path}: {problem}", err=True)
        echo(
            f"{path}: {'damaged' if report.problems else 'sound'}: version {report.version}; "
            f"{_describe_contents(report)}; {report.bytes} bytes, {report.free_bytes} of them free"
        )
    return 1 if report.problems else 0


@store.command()
@click.argument("file", metavar="[FILE]", nargs=-1, type=click.Path())
@click.argument("target", metavar="TARGET", type=click.Path())
@_config_option
@click.option(
    "--log-bytes-max",
    type=click.IntRange(min=1),
    default=4 << 30,
    show_default=True,
    help="Give up if the node's write-ahead log grows beyond this while copying.",
)
@click.option("--local-only", is_flag=True, help="On a cluster node, back up only the data that is not replicated.")
def backup(file: tuple[str, ...], target: str, config: str | None, log_bytes_max: int, local_only: bool) -> int:
    """Back up the store in FILE, with the node's keys, revocations and stored files, to TARGET, and verify the copy.

    If TARGET is a directory, the backup gets a timestamped name in it. An existing backup is replaced only once the new
    one is complete. The node may be running. The copy contains everything that the node acknowledged before the backup
    began.

    This fails on a node whose histories and queues are replicated. Use "relay cluster backup" there.
    """
    data, path, files = _locate_store(file, config)
    if has_replicated_data(data) and not local_only:
        raise ConfigError(
            f"{data} belongs to a cluster, and {path} has none of its histories, queues or keys; use `relay cluster "
            "backup`, or --local-only for this node's last-seen times, pending webhook events and stored files"
        )
    if os.path.isdir(os.path.join(data, CLUSTER_DIRECTORY)) and not local_only:
        echo(f"{data}: the cluster's keys are not included; `relay cluster backup` includes them", err=True)

    directories = stored_files.find_directories(data)
    if files is not None and files.is_dir() and files not in directories:
        directories.append(files)
    try:
        name, report = backup_file(path, target, log_bytes_max, Path(data, REVOCATIONS_FILE), directories)
    except sqlite3.Error as error:
        _raise_unless_damage(path, error)
        echo(f"{path}: {error}", err=True)
        return 1

    for problem in report.problems:
        echo(f"{name}: {problem}", err=True)
    echo(f"{name}: {'damaged, like the original' if report.problems else 'sound'}: {_describe_contents(report)}")
    return 1 if report.problems else 0


@store.command()
@click.argument("copy", metavar="BACKUP", type=click.Path())
@click.argument("file", metavar="[FILE]", nargs=-1, type=click.Path())
@_config_option
@click.option("--force", is_flag=True, help="Restore the copy even if it is damaged or incomplete.")
@keep_tokens_option
def restore(copy: str, file: tuple[str, ...], config: str | None, force: bool, keep_tokens: bool) -> int:
    """Replace the store in FILE with BACKUP. The node must be stopped, and the old store is kept under another name.

    Every channel's history starts a new epoch. This tells clients that their copy of the history is incomplete, so they
    fetch it again.

    If FILE does not exist, it is created as a data directory, unless its name ends in .db, .sqlite or .sqlite3.
    """
    data, path, files = _locate_store(file, config)
    if not config and _is_missing_directory(path):
        data = path
        path = os.path.join(path, Store().file)

    revocations = Path(data, REVOCATIONS_FILE)
    are_revocations_lost = not has_later_revocations(copy, path, revocations)
    revokes_tokens = are_revocations_lost and not keep_tokens
    try:
        saved_as, report = restore_file(
            copy, path, revocations, files_directory=files, even_if_damaged=force, revokes_tokens=revokes_tokens
        )
    except sqlite3.Error as error:
        _raise_unless_damage(copy, error)
        echo(f"{copy}: {error}", err=True)
        return 1

    echo(f"{path}: restored: {_describe_contents(report)}")
    if saved_as:
        echo(f"the previous store is {saved_as} now: remove it when you do not need it")
    if are_revocations_lost:
        report_lost_revocations(keep_tokens)
    return 0


@store.command()
@click.argument("file", metavar="FILE", type=click.Path())
def repair(file: str) -> int:
    """Repair the store in FILE so that the node can start. The node must be stopped.

    Unreadable data is lost, including keys and revocations. The damaged file is kept under another name.
    """
    path = _database_path(file)
    with keeping_owner(path):
        side_repairs = repair_side_files(path)
        for line in side_repairs:
            echo(line, err=True)
        if side_repairs and not os.path.exists(path):
            return 0

        report = repair_file(path)
        if side_repairs:
            skip_fencing_tokens(path)

    for problem in report.problems:
        echo(f"{path}: {problem}", err=True)

    if report.kept_as:
        recovered = ", ".join(f"{count} {table}" for table, count in report.rows.items() if count)
        echo(f"{path}: rewritten with {recovered or 'nothing'}; the damaged file is {report.kept_as}")
        if report.unread:
            echo(f"{path}: parts of {', '.join(report.unread)} could not be read")
        echo(f"{path}: every channel has a new epoch")
    elif report.problems:
        echo(f"{path}: corrected the counts")
    else:
        echo(f"{path}: sound, nothing to repair")
    return 0


@store.command()
@click.argument("file", metavar="FILE", type=click.Path())
@click.option("--realm", help="Only this realm.")
@click.option("--channel", help="Only this channel, and no queues.")
@click.option("--queue", help="Only this queue, and no channels.")
def dump(file: str, realm: str | None, channel: str | None, queue: str | None) -> int:
    """Print the stored publications and queue messages as JSON lines, with their frames in base64."""
    if channel is not None and queue is not None:
        raise click.UsageError("give either --channel or --queue")

    path = _database_path(file)
    try:
        connection = open_store(path, readonly=True)
        try:
            for row in _dump_rows(connection, realm, channel, queue):
                row["frame"] = base64.b64encode(row["frame"]).decode("ascii")
                echo_json(row)
        finally:
            connection.close()
    except sqlite3.Error as error:
        _raise_unless_damage(path, error)
        echo(f"{path}: {error}", err=True)
        return 1
    return 0


@store.command()
@click.argument("file", metavar="FILE", type=click.Path())
def compact(file: str) -> int:
    """Rewrite the store to reclaim unused space.

    The node must be stopped, and the disk needs space for a second copy of the store.
    """
    path = _database_path(file)
    try:
        before, after = compact_file(path)
    except sqlite3.Error as error:
        _raise_unless_damage(path, error)
        echo(f"{path}: {error}", err=True)
        return 1
    echo(f"{path}: {before} bytes, now {after}")
    return 0


@store.command(name="import")
@click.argument("data", metavar="DATA", type=click.Path(exists=True, file_okay=False))
def import_(data: str) -> int:
    """Move a standalone node's histories and queues into the cluster that it is joining.

    A node does this by itself when it starts as part of a cluster, so this command is optional. DATA is the node's data
    directory, and the node must be stopped. The cluster imports the data when the node next starts.
    """
    channels, queues = stage_for_import(_database_path(data), str(slots_directory(data)))
    if channels or queues:
        echo(f"{channels} histories and {queues} queues wait to be handed over; start the node")
    else:
        echo(f"{_database_path(data)} has no histories and no queues")
    return 0


@store.command(name="move-to-redis")
@click.argument("directories", metavar="[DATA]...", nargs=-1, type=click.Path(exists=True, file_okay=False))
@click.option("--config", "file", type=click.Path(), required=True, help="A configuration with `store.kind: redis`.")
def move_to_redis(directories: tuple[str, ...], file: str) -> int:
    """Move the data of stopped nodes into the Redis that they will share.

    DATA is a node's data directory, by default the one in the configuration. Name those of all nodes in one command, so
    that their copies of each history are merged in order. The old stores are kept under another name. If the command
    fails, run it again.
    """
    from relay.config.loader.load import load
    from relay.node.checks.redis import check_redis

    config = load(file, os.environ)
    if config.store.kind != "redis":
        raise ConfigError(f"{file}: set `store.kind` to redis first")
    for problem in check_redis(config):
        raise ConfigError(f"{file}: {problem}")

    # Imported only now, because they need the `redis` extra.
    from relay.node.redis.local_data import LocalData
    from relay.node.redis.move import run_move

    with closing(LocalData()) as data:
        for directory in directories or (config.data,):
            data.read(Path(directory), config.store.file)
        try:
            counts = run_move(config, data)
        except RelayError as error:
            echo(f"the move is incomplete and can be repeated: {error}", err=True)
            return 1
        echo("moved to Redis: " + ", ".join(f"{count} {kind}" for kind, count in counts.items()))
        for path in data.retire_files():
            echo(f"the previous store is {path} now: remove it when you do not need it")
    return 0


def _print_problems(path: str, problems: list[str], as_json: bool) -> None:
    if as_json:
        echo_json({"sound": False, "problems": problems})
        return
    for problem in problems:
        echo(f"{path}: {problem}", err=True)


def _locate_store(files: tuple[str, ...], config_file: str | None) -> tuple[str, str, Path | None]:
    """Return the data directory, the database file and any ``files.directory`` that the command line names."""
    if len(files) == 1 and not config_file:
        path = _database_path(files[0])
        return os.path.dirname(path) or ".", path, None
    if files or not config_file:
        raise click.UsageError("name the store with either one FILE or --config")

    from relay.config.loader import load, paths

    # Secrets are not resolved, because a cron job or a new machine may not have them.
    config = load.read(config_file, os.environ)
    if config.store.kind != "sqlite":
        raise ConfigError(f"{config_file}: `store.kind` is {config.store.kind}, so the node has no SQLite store")
    data = os.path.abspath(paths.resolve_file_path(config.data, os.environ))
    path = os.path.join(data, config.store.file)
    if config.files is None or not config.files.directory:
        return data, path, None
    return data, path, Path(paths.resolve_file_path(config.files.directory, os.environ)).absolute()


def _is_missing_directory(path: str) -> bool:
    """Return whether ``path`` does not exist, and is meant as a data directory rather than a database file."""
    was_database = os.path.exists(path + LOCK_SUFFIX)
    return not (os.path.exists(path) or was_database or path.endswith(DATABASE_SUFFIXES))


def _database_path(file: str) -> str:
    return os.path.join(file, Store().file) if os.path.isdir(file) else file


def _describe_contents(report: CheckReport) -> str:
    """Summarize the application's data, without the realms and queues that relay keeps for itself."""
    internal = report.internal
    return (
        f"{report.realms - internal.realms} realms; {report.publications - internal.publications} publications in "
        f"{report.channels - internal.channels} channels; {report.messages - internal.messages} messages and "
        f"{report.dead - internal.dead} dead letters in {report.queues - internal.queues} queues; "
        f"{report.keys} idempotency keys; {report.users} users"
    )


def _raise_unless_damage(path: str, error: sqlite3.Error) -> None:
    """Raise ``ConfigError`` if the SQLite error has a cause other than damage."""
    if is_busy(error):
        raise ConfigError(
            f"{path} is in use by another process: is a node running with the same data directory?"
        ) from None
    if is_interrupted(error):
        raise ConfigError(
            f"{path}-wal has grown to more than {LOG_BYTES_MAX} bytes while the store was being read;"
            " run this on a copy made by `relay store backup`"
        ) from None


def _dump_rows(
    connection: sqlite3.Connection, realm: str | None, channel: str | None, queue: str | None
) -> Iterator[dict[str, Any]]:
    if queue is None:
        yield from publications(connection, realm, channel)
    if channel is None:
        for dead in (False, True):
            yield from messages(connection, realm, queue, dead=dead)
