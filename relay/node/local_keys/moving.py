"""Reads the keys of a single node that is moving to a cluster or to Redis.

Stored by relay 0.8: a node that became part of a cluster still has its files of keys, whose contents the cluster may
have deleted since. Only a node's first start with a ``cluster`` section therefore stages them, by creating the empty
file ``cluster/slots/import.keys``. That file remains until the cluster has the keys, so an interrupted import
continues.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Final

from relay.cluster import identity
from relay.config import Config
from relay.errors import ConfigError
from relay.interfaces.backup_records import KeyRecord
from relay.keys.kv.machine import KeyValueMachine
from relay.node.cluster.backup import key_records
from relay.node.cluster.builder import MEMBER_DIRECTORY
from relay.node.data_layout import CLUSTER_DIRECTORY, slots_directory
from relay.node.local_keys.command_log import restore_machine
from relay.store.backup_file import open_for_replacement
from relay.store.filesystem import OsFileSystem
from relay.store.key_log import KeyLogFile, keys_path_for, stored_key_groups
from relay.store.sqlite.tools.export import RESTORE
from relay.store.sqlite.tools.replace import unused_path
from relay.wire.key_groups import DEFAULT_GROUP

MARKER: Final = "import.keys"
MOVED_SUFFIX: Final = ".moved"


def key_files(store_path: str) -> dict[str, str]:
    """Return the path of each key group that has a file beside a store, including the default group."""
    paths = {group: keys_path_for(store_path, group) for group in (DEFAULT_GROUP, *stored_key_groups(store_path))}
    return {group: path for group, path in paths.items() if os.path.exists(path)}


def read_keys(store_path: str) -> dict[str, list[KeyRecord]]:
    """Return the keys of each group, except for those of leases and elections. Raises ``ConfigError``."""
    records = {}
    for group, path in key_files(store_path).items():
        machine = KeyValueMachine()
        try:
            with closing(KeyLogFile(path)) as file:
                restore_machine(machine, *file.read())
        except sqlite3.Error as error:
            raise ConfigError(f"{path}: {error}; restore a backup, or run `relay store repair`") from None
        records[group] = key_records(machine.state)
    return records


def retire_key_files(store_path: str) -> list[str]:
    """Rename the files that ``read_keys`` has read, so that no later move revives keys. Return the new names."""
    files = OsFileSystem()
    new_paths = []
    for path in key_files(store_path).values():
        new_path = unused_path(path + MOVED_SUFFIX)
        files.rename(path, new_path)
        new_paths.append(new_path)
    files.sync_directory(os.path.dirname(store_path))
    return new_paths


class StagedKeys:
    """A single node's keys, which wait to be imported into its cluster.

    Attributes:
        by_group: The keys of each key group, including the default one.
    """

    def __init__(self, store_path: str, marker: Path) -> None:
        self._store_path = store_path
        self._marker = marker
        self.by_group = read_keys(store_path)

    def remove(self) -> None:
        """End the import, once the cluster has the keys. Raises ``OSError``."""
        retire_key_files(self._store_path)
        self._marker.unlink(missing_ok=True)


def stage_keys(config: Config) -> StagedKeys | None:
    """Return the keys that this node must bring into its cluster, if any. Raises ``ConfigError``.

    Call this before the node creates its identity in the cluster.
    """
    data = Path(config.data)
    store_path = str(data / config.store.file)
    directory = slots_directory(config.data)
    marker = directory / MARKER
    if marker.exists():
        return StagedKeys(store_path, marker)

    signs_of_a_cluster = data / CLUSTER_DIRECTORY / identity.FILE, data / MEMBER_DIRECTORY, directory / RESTORE
    if any(path.exists() for path in signs_of_a_cluster) or not key_files(store_path):
        return None
    if os.path.exists(store_path + MOVED_SUFFIX) and not os.path.exists(store_path):
        return None  # Stored by relay 0.8: the files of keys that have been moved to Redis.

    staged = StagedKeys(store_path, marker)
    try:
        OsFileSystem().make_directory(str(directory))
        with open_for_replacement(str(marker)):
            return staged
    except OSError as error:
        raise ConfigError(f"{marker}: {error.strerror or error}") from None
