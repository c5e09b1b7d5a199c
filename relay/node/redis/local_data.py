"""Reads the data directories of stopped nodes, and merges the copies that they have of the same data.

Everything is held in memory, as it will be in Redis.
"""

from __future__ import annotations

import sqlite3
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from itertools import chain
from pathlib import Path

from twisted.internet.defer import maybeDeferred

from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.revocations import Revocations
from relay.errors import ConfigError
from relay.interfaces import backup_records as records
from relay.interfaces.records import POSITIONS_PART, HistoryAppend, LastValue, Retention, SessionChange
from relay.node.core import node_id
from relay.node.data_layout import CLUSTER_DIRECTORY
from relay.node.local_keys.moving import MOVED_SUFFIX, read_keys, retire_key_files
from relay.store.sqlite.file import StoreFile
from relay.store.sqlite.tools.records import CACHE_BYTES, StoreRecords
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.key_groups import DEFAULT_GROUP

Name = tuple[str, str]
"""A realm, and a channel or queue."""
Identity = tuple[str, bytes, int]
"""Identifies a publication in all copies of a history: its sender, its body, and how many like it came before."""


class LocalData:
    """The contents of some nodes' stores.

    Attributes:
        histories: For each channel, every node's copy of its history, by offset.
        queues: The parts of all queues and outboxes, each with the ID of its node.
        sessions: The persistent sessions, each with the ID of its node.
        last_seen: A realm, a user and a time in milliseconds, for each node that has seen that user.
    """

    def __init__(self) -> None:
        self.histories: defaultdict[Name, dict[str, dict[int, HistoryAppend]]] = defaultdict(dict)
        self.queues: list[tuple[str, records.QueueRecord]] = []
        self.queue_keys: list[records.IdempotencyRecord] = []
        self.last_values: dict[Name, LastValue] = {}
        self.sessions: list[tuple[str, SessionChange]] = []
        self.last_seen: list[tuple[str, str, int]] = []
        self.revocations: list[Revocation] = []
        self.keys: list[records.KeyRecord] = []
        self.key_groups: defaultdict[str, list[records.KeyRecord]] = defaultdict(list)
        self._paths: list[Path] = []
        self._open_files = ExitStack()

    def read(self, directory: Path, file_name: str) -> None:
        """Add a node's data, and keep its store locked until ``close``. Raises ``ConfigError``."""
        path = directory / file_name
        if (directory / CLUSTER_DIRECTORY).exists():
            raise ConfigError(f"{directory} belongs to a cluster, whose data cannot be moved to Redis")
        if not path.is_file():
            raise ConfigError(f"{path}: no store exists at this path; has it been moved already?")

        # Opening the store as a node does locks it and updates its schema.
        file = self._open_files.enter_context(closing(StoreFile(str(path), CACHE_BYTES)))
        self._open_files.enter_context(closing(file.open()))
        self._read_store(node_id(directory), path)
        self.revocations += Revocations(directory, time.time, maybeDeferred, writes=False)
        keys_by_group = read_keys(str(path))
        self.keys += keys_by_group.pop(DEFAULT_GROUP, [])
        for group, keys in keys_by_group.items():
            self.key_groups[group] += keys
        self._paths.append(path)

    def close(self) -> None:
        """Unlock the stores."""
        self._open_files.close()

    def retire_files(self) -> list[Path]:
        """Close and rename the stores, so that they are not used or moved again. Return the new names."""
        self.close()
        key_stores = [Path(new_path) for path in self._paths for new_path in retire_key_files(str(path))]
        stores = [path.rename(path.with_name(path.name + MOVED_SUFFIX)) for path in self._paths]
        return stores + key_stores

    def merge_history(self, name: Name) -> dict[Identity, HistoryAppend]:
        """Return the publications that any node has in a channel, oldest first.

        Each node numbered its copy itself, and lacks whatever was published while it was down.
        """
        merged: dict[Identity, HistoryAppend] = {}
        for copy in sorted(self.histories[name].values(), key=len, reverse=True):
            appends = [copy[offset] for offset in sorted(copy)]
            latest_ms = 0
            for identity, append in zip(identify(append.frame for append in appends), appends, strict=True):
                # Keep this copy's order even if its node's clock was behind or was set back.
                append.at_ms = max(append.at_ms, latest_ms)
                latest_ms = merged.setdefault(identity, append).at_ms
        return dict(sorted(merged.items(), key=lambda item: item[1].at_ms))

    def _read_store(self, node: str, path: Path) -> None:
        try:
            with closing(StoreRecords(str(path), with_webhooks=True)) as store:
                for record in chain(store.histories_and_queues(), store.last_values_and_sessions()):
                    self._add(node, record)
                self.last_seen += store.last_seen_times()
        except sqlite3.Error as error:
            raise ConfigError(f"{path}: {error}; run `relay store check`") from None

    def _add(self, node: str, record: records.SlotRecord) -> None:
        if isinstance(record, records.HistoryRecord):
            self._add_history(node, record)
        elif isinstance(record, records.QueueRecord):
            self.queues.append((node, record))
        elif isinstance(record, records.IdempotencyRecord):
            self._add_keys(node, record)
        elif isinstance(record, records.LastValueRecord):
            other = self.last_values.get((record.realm, record.name))
            if other is None or other.at_ms < record.at_ms:
                value = LastValue(record.realm, record.name, record.frame, record.at_ms, record.expires_ms)
                self.last_values[record.realm, record.name] = value
        elif record.parts is None:
            _, session = self.sessions[-1]
            session.messages += record.messages
        else:
            # The histories get new offsets, so the positions in them become meaningless.
            parts = {name: value for name, value in record.parts.items() if not name.startswith(POSITIONS_PART)}
            session = SessionChange(0, record.owner, parts, record.messages, ends_ms=record.ends_ms)
            self.sessions.append((node, session))

    def _add_history(self, node: str, record: records.HistoryRecord) -> None:
        name = record.realm, record.name
        copy = self.histories[name].setdefault(node, {})
        retention = Retention(*record.retention)
        for row in (*record.rows, record.retained):
            if row is not None:
                append = HistoryAppend(record.realm, record.name, row.frame, row.at_ms, retention, row.expires_ms)
                append.retained = row is record.retained
                copy[row.offset] = append

    def _add_keys(self, node: str, record: records.IdempotencyRecord) -> None:
        if record.of_queue:
            self.queue_keys.append(record)
            return
        copy = self.histories[record.realm, record.name][node]
        for key, offset, digest in record.rows:
            if offset in copy:
                copy[offset].key = key
                copy[offset].digest = digest


def identify(frames: Iterable[bytes]) -> Iterator[Identity]:
    """Yield the identity of each publication in a history."""
    counts: Counter[tuple[str, bytes]] = Counter()
    for frame in frames:
        event = decode_frame(frame)
        content = event.get(kinds.FROM_SESSION, ""), event.body
        yield *content, counts[content]
        counts[content] += 1
