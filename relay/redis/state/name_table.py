"""Records in Redis which processes have each user and channel. See ``docs/internals/redis-routing.md``."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from itertools import count
from typing import Any, Final
from zlib import crc32

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure
from txredisapi import RedisError

from relay.core.internode.lookups import ForwardedRow, LinkedPeer, Listings, NameKey
from relay.redis.client import RedisClient
from relay.redis.cluster import SLOTS, slot_of
from relay.redis.connection import Word
from relay.redis.history import to_relay_error
from relay.redis.lua_files import read_lua
from relay.redis.state.damage import decode_or_skip
from relay.redis.transport import RedisTransport

PARTITIONS: Final = 32
"""The number of partitions in a Redis Cluster. With more, a batch of lookups would take more commands."""
PAGE_NAMES: Final = 250
FORWARDING_BIT_MAX: Final = 1 << 30
"""The highest bit of a peer to which a script can forward. Lua's bit operations have 32 bits and a sign."""

_COMMON: Final = read_lua("name_table/common")

_WRITE: Final = _COMMON + read_lua("name_table/write")

_JOIN: Final = _COMMON + read_lua("name_table/join")

_FORWARD: Final = read_lua("name_table/forward")

_SCAN: Final = read_lua("name_table/scan")

_LIST_PROCESSES: Final = read_lua("name_table/list_processes")

_REMOVE: Final = _COMMON + read_lua("name_table/remove")


class RedisNameTable:
    """Implements ``SharedNameTable`` for the process with the ID ``process``, whose frames travel on ``links``."""

    def __init__(
        self, client: RedisClient, names: str, process: bytes, clock: IReactorTime, links: RedisTransport
    ) -> None:
        self._links = links
        self.process = process
        self._client = client
        self._partitions = [NamePartition(client, names, tag, process, clock) for tag in _evenly_spaced_tags()]

    @property
    def partitions(self) -> list[NamePartition]:
        """The partitions in use. A single server needs only one."""
        return self._partitions[:1] if self._client.cluster is None else self._partitions

    @property
    def has_all_names(self) -> bool:
        """Whether no write of this process is known to have failed or been lost."""
        return all(partition.has_all_names for partition in self.partitions)

    def partition_of(self, key: NameKey) -> NamePartition:
        """Return the partition that stores a name."""
        if self._client.cluster is None:
            return self._partitions[0]
        return self._partitions[crc32(_encode_key(key)) % PARTITIONS]

    def access(
        self, writes: Mapping[NameKey, int], reads: Collection[NameKey], results: Listings
    ) -> list[Deferred[Any]]:
        """Write and read names, with one command for each partition involved."""
        keys_by_partition: dict[NamePartition, list[NameKey]] = defaultdict(list)
        flags_by_partition: dict[NamePartition, bytearray] = defaultdict(bytearray)
        for key, flags in writes.items():
            partition = self.partition_of(key)
            keys_by_partition[partition].append(key)
            flags_by_partition[partition].append(flags)
        for key in reads:
            if key not in writes:
                keys_by_partition[self.partition_of(key)].append(key)

        return [
            partition.access(keys, bytes(flags_by_partition[partition]), results)
            for partition, keys in keys_by_partition.items()
        ]

    def forward(
        self, peers: Sequence[LinkedPeer], flag: int, frame_start: bytes, rows: Sequence[ForwardedRow]
    ) -> Deferred[Sequence[int] | None] | None:
        """Look names up and publish frames with one script, if one server has both the table and all the links."""
        is_sharded = self._client.cluster is not None or self._client.entry.requires_hash_tags
        if is_sharded or not peers or peers[-1].bit > FORWARDING_BIT_MAX:
            return None
        return self._partitions[0].forward(self._links, peers, flag, frame_start, rows)

    async def scan(self, kind: int) -> AsyncIterator[list[NameKey]]:
        """Yield all names of one kind, in pages. Raises ``RelayError``."""
        for partition in self.partitions:
            cursor = b"0"
            while True:
                cursor, keys = await partition.scan_page(kind, cursor)
                yield keys
                if cursor == b"0":
                    break


class NamePartition:
    """The names that share the hash tag ``tag``. The coroutines raise ``RelayError``.

    Attributes:
        has_all_names: Whether this process's entries are believed to be correct. If not, call ``begin_rewrite``, write
            them all, and call ``end_rewrite``.
        was_removed: Whether the rewrite is needed because another process took this one for lost.
    """

    def __init__(self, client: RedisClient, names: str, tag: str, process: bytes, clock: IReactorTime) -> None:
        self.tag = tag
        self.has_all_names = False
        self.was_removed = False
        self._client = client
        self._process = process
        self._clock = clock
        self._key = f"{names}:{{{tag}}}:names"
        # This key never exists. Declaring it makes Redis reject scripts while the slot is partly migrated.
        self._guard_key = f"{names}:{{{tag}}}:absent"
        self._replication_id: str | None = None
        self._has_failed_during_rewrite = False
        self._doubtful_until_s = -math.inf

    def access(self, keys: Sequence[NameKey], flags: bytes, results: Listings) -> Deferred[None]:
        """Read ``keys``, and write the first of them, one for each byte of ``flags``."""

        def received(reply: list[Any]) -> None:
            marker, *entries = reply
            if flags:
                written_at_us = entries.pop(0)
                results.written_at_us.update(dict.fromkeys(keys[: len(flags)], written_at_us))
            results.entries.update(zip(keys, entries, strict=True))
            self._check_for_loss(has_marker=marker is not None)
            if self._clock.seconds() < self._doubtful_until_s:
                results.doubtful.update(keys)

        def failed(failure: Failure) -> None:
            failure.trap(RedisError)  # The rewrite reports an error that lasts.
            if flags:
                self._require_rewrite()

        fields = map(_encode_key, keys)
        if flags:
            now_us = int(self._clock.seconds() * 1e6)
            reply = self._evaluate(_WRITE, self._process, now_us, flags, *fields)
        else:
            reply = self._client.execute(self._key, "HMGET", self._key, b"!" + self._process, *fields)
        return reply.addCallbacks(received, failed)

    def forward(
        self,
        links: RedisTransport,
        peers: Sequence[LinkedPeer],
        flag: int,
        frame_start: bytes,
        rows: Sequence[ForwardedRow],
    ) -> Deferred[Sequence[int] | None] | None:
        """Implement ``SharedNameTable.forward``, unless the entries may be incomplete."""
        # The links have their own connection, which may be the first or the last to reach a new primary.
        has_same_primary = self._replication_id == self._client.replication_id(self._key) == links.replication_id
        if not has_same_primary or self._clock.seconds() < self._doubtful_until_s:
            return None

        words: list[Word] = [b"!" + self._process, links.frame_header + frame_start, flag, len(peers)]
        inboxes = []
        for node, process, bit in peers:
            inbox = links.find_inbox(node)
            if not inbox:
                return None
            inboxes.append(inbox)
            words += process, bit, inbox
        size = 0
        for key, node_mask, records in rows:
            words += b"" if key is None else _encode_key(key), node_mask, records
            size += len(records)

        def received(reply: list[int] | None) -> Sequence[int] | None:
            if reply is None:
                return None
            has_marker, unreceived_mask, *masks = reply
            self._check_for_loss(has_marker=bool(has_marker))
            if unreceived_mask:
                for peer, inbox in zip(peers, inboxes, strict=True):
                    if peer.bit & unreceived_mask:
                        links.report_unreceived(peer.node, inbox)
            return masks

        return links.run_script(("EVAL", _FORWARD, 1, self._key, *words), size).addCallback(received)

    def verify(self) -> Deferred[None]:
        """Update ``has_all_names``, as every access does."""
        return self.access(keys=(), flags=b"", results=Listings())

    async def begin_rewrite(self) -> list[NameKey]:
        """Write this process's marker, and return the names for which it has entries."""
        await self._run(_JOIN, self._process)
        self._replication_id = self._client.replication_id(self._key)
        self._has_failed_during_rewrite = False

        keys: list[NameKey] = []
        cursor = b"0"
        while True:
            cursor, fields = await self._run(_SCAN, self._process, cursor, PAGE_NAMES)
            keys += map(_decode_key, fields)
            if cursor == b"0":
                return keys

    def end_rewrite(self) -> None:
        """Record that all names have been written since ``begin_rewrite``."""
        self.has_all_names = not self._has_failed_during_rewrite
        if self.has_all_names:
            self.was_removed = False

    async def scan_page(self, kind: int, cursor: bytes) -> tuple[bytes, list[NameKey]]:
        """Return the next cursor, and some of the names of one kind."""
        reply = self._client.execute(self._key, "HSCAN", self._key, cursor, "MATCH", f"{kind}*", "COUNT", PAGE_NAMES)
        cursor, fields = await reply.addErrback(lambda failure: Failure(to_relay_error(failure)))
        keys = (decode_or_skip("a name", _decode_key, field) for field in fields[::2])
        return cursor, [key for key in keys if key is not None]

    async def list_processes(self) -> set[bytes]:
        """Return the IDs of the processes that may have entries."""
        return set(await self._run(_LIST_PROCESSES))

    async def remove_entries(self, process: bytes) -> dict[NameKey, int]:
        """Delete some entries of a lost process, and return their flags. The result is empty once none are left."""
        removed = await self._run(_REMOVE, process, PAGE_NAMES)
        entries = ((decode_or_skip("a name", _decode_key, field), flags) for field, flags in removed)
        return {key: flags for key, flags in entries if key is not None}

    def _check_for_loss(self, *, has_marker: bool) -> None:
        if self._replication_id is None:
            return  # This process has not written its marker yet.
        has_new_primary = self._replication_id != self._client.replication_id(self._key)
        if not has_marker and not has_new_primary:
            self.was_removed = True
        if not has_marker or has_new_primary:
            self._require_rewrite()
            # The other processes need time to notice the loss too.
            self._doubtful_until_s = self._clock.seconds() + self._client.timeout_s

    def _require_rewrite(self) -> None:
        self.has_all_names = False
        self._has_failed_during_rewrite = True

    def _evaluate(self, script: str, *arguments: Word) -> Deferred[Any]:
        return self._client.execute(self._key, "EVAL", script, 2, self._key, self._guard_key, *arguments)

    def _run(self, script: str, *arguments: Word) -> Deferred[Any]:
        return self._evaluate(script, *arguments).addErrback(lambda failure: Failure(to_relay_error(failure)))


def _evenly_spaced_tags() -> list[str]:
    """Return a hash tag in each of ``PARTITIONS`` equal ranges of slots, so that equal shards get equal shares."""
    tags: dict[int, str] = {}
    numbers = count()
    while len(tags) < PARTITIONS:
        tag = f"n{next(numbers)}"
        tags.setdefault(slot_of(tag) * PARTITIONS // SLOTS, tag)
    return list(tags.values())


def _encode_key(key: NameKey) -> bytes:
    kind, realm, name = key
    return f"{kind}{realm}\0{name}".encode("utf-8", "surrogatepass")


def _decode_key(field: bytes) -> NameKey:
    realm, _, name = field[1:].decode("utf-8", "surrogatepass").partition("\0")
    return int(field[:1]), realm, name
