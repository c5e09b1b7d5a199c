"""Prepares a stopped node's data directory to found a new cluster, from a backup or from the node's own replicas.

In both cases, the result is a cluster directory that contains nothing but a backup file. The new cluster imports that
file when it starts (``relay.node.cluster.data_import``).

When a majority of the nodes is lost, it would be simpler for a surviving node to declare itself the only voter of the
old cluster, but that is unsafe. The lost nodes may have acknowledged writes that the survivor never received. The
survivor would assign the same history offsets to different messages, and clients could not detect that. If a lost node
came back, its log would also conflict with the survivor's.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

from relay.cluster import identity
from relay.cluster.coordination.raft_key_groups import FIRST_KEY_GROUP, registered_groups
from relay.cluster.coordination.service import KV_GROUP
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.startup import prepare_log, restore_group
from relay.cluster.raft.types import ENTRY_NORMAL, Entry
from relay.cluster.slots.state_machine import SlotMachine
from relay.config.store import Store
from relay.core.auth.revocation_file import FILE as REVOCATIONS_FILE
from relay.errors import ConfigError
from relay.interfaces.backup_records import Origin
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv.state import KeyValueState
from relay.node.cluster.backup import AnyKeyRecord, create_origin, group_key_records, iter_backup_records, key_records
from relay.node.cluster.builder import LOG_DIRECTORY, SNAPSHOT_DIRECTORY
from relay.node.cluster.node_data import MARKER
from relay.node.data_layout import (
    CLUSTER_DIRECTORY,
    RECOVERING_DIRECTORY,
    SLOTS_DIRECTORY,
    has_replicated_data,
    slots_directory,
)
from relay.store.backup_file import Contents, encode_backup, open_for_replacement, verify
from relay.store.filesystem import OsFileSystem
from relay.store.snapshots import SnapshotStore
from relay.store.sqlite.replica.store import SqliteReplica
from relay.store.sqlite.tools.export import RESTORE, StagedData, count_histories_and_queues
from relay.store.sqlite.tools.records import StoreRecords
from relay.store.sqlite.tools.replace import unused_path
from relay.store.sqlite.tools.revocations import revoke_all_tokens
from relay.store.wal.log import WriteAheadLog
from relay.store.wal.writer import GroupWrite
from relay.util.file_owner import FileOwner

REPLACED_SUFFIX: Final = ".replaced"
COPY_BYTES: Final = 1_048_576
REPLAY_BYTES: Final = 4_194_304
"""How many bytes of log entries are applied at a time."""

Progress = Callable[[str, int, int], object]
"""A progress callback. It receives the name of the current step, the amount done and the total amount expected."""


def stage_backup(backup: str, data: str, progress: Progress, keep_tokens: bool = False) -> tuple[Origin, Contents]:
    """Copy ``backup`` into the data directory of a node that has never been in a cluster, and verify the copy.

    The revocations since the backup are lost, so all tokens issued so far are revoked, unless ``keep_tokens`` is set.

    Raises:
        ConfigError: The directory already holds data.
        BadBackup: The backup is damaged.
    """
    directory = slots_directory(data)
    size = os.path.getsize(backup)
    store_path = os.path.join(data, Store().file)
    if (
        (directory.parent / identity.FILE).exists()
        or has_replicated_data(data)
        or count_histories_and_queues(store_path) != (0, 0)
    ):
        raise ConfigError(
            f"{data} already holds data, and a backup can only be restored into a new cluster; stop all nodes and give "
            "each an empty data directory"
        )

    verify(backup, lambda done: progress("verifying", done, size))
    owner = FileOwner(data)
    Path(data).mkdir(parents=True, exist_ok=True, mode=0o700)
    if not keep_tokens:  # The node writes its own revocations to the cluster before it imports anything else.
        revocations = Path(data, REVOCATIONS_FILE)
        revoke_all_tokens(revocations)
        owner.hand_over(str(revocations))
    OsFileSystem().make_directory(str(directory))
    (directory / MARKER).touch()  # This comes first, so that no node imports the backup without the nodes' data.
    owner.hand_over(directory / MARKER)
    with open(backup, "rb") as source, open_for_replacement(str(directory / RESTORE)) as copy:
        owner.hand_over(copy.name)
        while chunk := source.read(COPY_BYTES):
            copy.write(chunk)
            progress("copying", copy.tell(), size)
        copy.flush()
        return verify(copy.name, lambda done: progress("verifying the copy", done, size))


def recover(data: str, progress: Progress) -> tuple[Contents, Path | None]:
    """Replace a stopped node's cluster directory with a new one that holds the node's data as a backup to import.

    Returns:
        A summary of the recovered data, and the path to which the old directory was renamed. The path is None if an
        earlier, interrupted run has already renamed the directory.
    """
    old_directory = Path(data) / CLUSTER_DIRECTORY
    new_directory = Path(data) / RECOVERING_DIRECTORY
    staged = new_directory / SLOTS_DIRECTORY / RESTORE
    files = OsFileSystem()
    saved_as = None
    owner = FileOwner(old_directory)
    with ExitStack() as locked:
        if old_directory.exists() or not staged.exists():
            stores = _open_stores(old_directory, locked)
            if new_directory.exists():
                shutil.rmtree(new_directory)
            files.make_directory(str(staged.parent))
            _write_backup(old_directory, stores, staged, progress)
        _, contents = verify(str(staged), lambda done: progress("verifying", done, staged.stat().st_size))
        for created in (staged, staged.parent, new_directory):
            owner.hand_over(created)

        if old_directory.exists():
            saved_as = Path(unused_path(f"{old_directory}{REPLACED_SUFFIX}"))
            files.rename(str(old_directory), str(saved_as))
        files.rename(str(new_directory), str(old_directory))
        files.sync_directory(data)
    return contents, saved_as


def _open_stores(directory: Path, locked: ExitStack) -> RaftStores:
    """Open the Raft log and the snapshots.

    Opening the log locks it. This fails if the node is running, and keeps the node from starting during the recovery.
    """
    if not (directory / LOG_DIRECTORY).is_dir():
        raise ConfigError(f"{directory} has no Raft log, so there is nothing to recover")
    staged = StagedData.find(str(directory / SLOTS_DIRECTORY))
    if staged is not None:
        raise ConfigError(
            f"{staged.path} has not been imported completely; to start again, delete everything else in {directory}"
        )
    if not any((directory / SLOTS_DIRECTORY).glob("*.db")):
        raise ConfigError(f"{directory} has no replicas of histories and queues; use `relay cluster backup --stale`")

    files = OsFileSystem()
    wal = WriteAheadLog(files, str(directory / LOG_DIRECTORY))
    wal.open()
    locked.callback(wal.close)
    snapshots = SnapshotStore(files, str(directory / SNAPSHOT_DIRECTORY))
    snapshots.open()
    return RaftStores(wal, snapshots, GroupWrite, lambda work, done: done(work(), None))


def _write_backup(directory: Path, stores: RaftStores, target: Path, progress: Progress) -> None:
    """Write the node's data to ``target`` as a backup.

    The replicas are first copied, and the rest of the Raft log is applied to the copies.
    """
    assert isinstance(stores.log, WriteAheadLog)
    state = _replay_keys(stores, KV_GROUP)
    keys: list[AnyKeyRecord] = [*key_records(state)]
    for name, group in registered_groups(state).items():
        keys += group_key_records(name, _replay_keys(stores, group.number))

    scratch = target.parent / "replicas"
    scratch.mkdir(mode=0o700)
    # A damaged replica may have been deleted, so also include the groups that appear only in the Raft log.
    numbers = {int(database.stem) for database in (directory / SLOTS_DIRECTORY).glob("*.db") if database.stem.isdigit()}
    numbers |= {number for number in stores.log.table.numbers() if KV_GROUP < number < FIRST_KEY_GROUP}
    with ExitStack() as opened:
        copies = []
        for done, number in enumerate(sorted(numbers)):
            progress("replaying the log", done, len(numbers))
            path = _updated_copy(directory / SLOTS_DIRECTORY, scratch, stores, number)
            copies.append(opened.enter_context(closing(StoreRecords(path))))

        name = json.loads((directory / identity.FILE).read_text("utf-8"))["cluster"]
        origin = create_origin(keys, copies, name, time.time())
        with open_for_replacement(str(target)) as file:
            for frame in encode_backup(origin, iter_backup_records(keys, copies)):
                file.write(frame)
                progress("exporting", file.tell(), origin.size)
    shutil.rmtree(scratch)


def _replay_keys(stores: RaftStores, number: int) -> KeyValueState:
    """Return the state of the key-value store in the Raft group ``number``."""
    machine = KeyValueMachine()
    for entries in _replay(stores, number, machine):
        machine.apply(entries)
    return machine.state


def _updated_copy(source: Path, scratch: Path, stores: RaftStores, number: int) -> str:
    """Copy a group's replica to ``scratch``, apply the rest of its log, and return the copy's path."""
    for name in (f"{number}.db", f"{number}.db-wal"):
        if (source / name).exists():
            shutil.copyfile(source / name, scratch / name)

    # Keep the clock at 0, so that nothing expires while the log is replayed.
    replica = SqliteReplica(str(scratch / f"{number}.db"), Store(), lambda: 0)
    replica.open()
    try:
        machine = SlotMachine(replica, lambda *publication: False, lambda: 0.0)
        for entries in _replay(stores, number, machine):
            machine.apply(entries)
            replica.run_once()
    finally:
        replica.stop()

    if replica.damage:
        problem = replica.damage.replace(str(scratch), str(source))
        raise ConfigError(f"{problem}; recover another node, or restore a backup")
    return replica.path


def _replay(stores: RaftStores, number: int, machine: Any) -> Iterator[list[Entry]]:
    """Restore a group's newest snapshot into ``machine``, and yield the commands that follow it in the log.

    Entries that are not known to be committed are included, because the leader may have acknowledged them.
    """
    superseded = bool(prepare_log(stores, number, ()))  # the log ends before a snapshot that has just been received
    index = restore_group(stores, number, machine).applied + 1
    log = stores.log.group(number)
    while not superseded and index <= log.last_index():
        entries = log.entries(index, log.last_index() + 1, REPLAY_BYTES)
        index += len(entries)
        yield [entry for entry in entries if entry.type == ENTRY_NORMAL and entry.data]
