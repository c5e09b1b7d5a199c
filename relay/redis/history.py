"""Channel history stored in a shared Redis, so that all nodes see the same publications in the same order.

::

    append ─▶ one script per batch ─▶ stored and published to all nodes atomically ─▶ ``done``
                                                     │
    each node ◀── publications in offset order ──────┘

Unless the client waits for replicas or the append-only file, an acknowledged publication may be lost if Redis
restarts or a replica is promoted, and clients must be able to detect that. A client's position in a history includes
the epoch, which is the ID of the channel's log. The last part of the epoch changes whenever the channel gets a new
primary. A client that resumes after such a change receives ``recovered: false``.

In a Redis Cluster, channels are divided into partitions by a hash of their names. A batch is split by partition, and
each part is sent to the shard that holds that partition.

Batches are confirmed whole and in order, so a hung shard also delays the acknowledgements of the healthy ones. A single
server, a Redis Cluster and a sharded service behind one address need different keys, and nothing converts them. A
channel that moves to another shard gets a new epoch, because a move looks like a failover. So does ``redis-cli --rdb``
on a primary without replicas.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from struct import Struct
from typing import Any, Final, NamedTuple, NoReturn
from zlib import crc32

import msgspec
from msgspec.structs import replace
from twisted.internet.defer import Deferred, FirstError, gatherResults
from twisted.python.failure import Failure
from txredisapi import RedisError, ResponseError
from zope.interface import implementer

from relay.core.queues.window import OVERHEAD_BYTES
from relay.errors import Conflict, Full, RelayError, RemoteProtocolError, Unavailable
from relay.interfaces import IRunHistory, ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, Publication
from relay.redis import scripts
from relay.redis.client import ID_LETTERS, RedisClient
from relay.redis.connection import NotSent, Word, log
from relay.redis.durability import NotConfirmed
from relay.redis.memory import NO_ROOM, ServerMemory
from relay.redis.state.damage import report_damage

EPOCH_BYTES: Final = 6
READ_BYTES_MAX: Final = 8_388_608
"""Approximate size limit for a page when the query sets none."""
EXPIRY_PERIOD_SHIFT: Final = 24
PARTITIONS: Final = 4096
"""The number of partitions in a Redis Cluster. It determines the keys of stored channels, so it must not change.

A node subscribes to each partition separately, and a partition is unavailable while its slot migrates. More partitions
would mean more subscriptions, and fewer partitions would make each migration affect more channels. This number is a
compromise.
"""
REJECTION_MS: Final = 10_000
"""How long ``RedisHistory.rejection`` keeps returning the error after Redis has rejected a write."""
MEASURED_CHANNELS_MAX: Final = 200
"""The most channels that are measured at once. Redis serves no other client while a script runs."""
SWEPT_CHANNELS_MAX: Final = 50
APPENDED_FRAMES_MAX: Final = 200
"""A batch is split after this many publications. A run is never split, nor are those that follow each other."""
REALM_LIMIT_REACHED: Final = "the realm's limit is reached (store.realm_bytes_max); delete data, or raise the limit"
OVERTAKING: Final = "an earlier publication has to be stored first"
_BROADCAST: Final = Struct(">IdddHHH")
_LENGTH_BYTES: Final = 4
_pack: Final = msgspec.msgpack.Encoder().encode


class HistorySize(NamedTuple):
    """The size of one channel's history."""

    publications: int
    frame_bytes: int


class _PendingBatch:
    """A batch that is being stored, and the number of its parts that have not finished."""

    __slots__ = ("batch", "done", "parts")

    def __init__(
        self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None], parts: int
    ) -> None:
        self.batch = batch
        self.done = done
        self.parts = parts


class _Part(NamedTuple):
    """The appends of one batch that belong to one partition."""

    pending: _PendingBatch
    appends: list[HistoryAppend]


@implementer(ISharedHistory, IRunHistory)
class RedisHistory:
    """The Redis implementation of ``ISharedHistory``.

    Args:
        names: The prefix of all Redis keys and pub/sub channels.
        idle_ms: How long an empty channel is kept before it is deleted.
        has_channel_topics: Whether to publish on the narrower topics of ``history_feed`` too.
        check_frame: Raises ``RemoteProtocolError`` if a realm's stored frame is damaged. Redis has no checksums.

    Attributes:
        broadcast_channel: The pub/sub channel on which a single Redis sends all publications.
        full_realms: The realms whose histories may not grow.
        realm_bytes: How much the largest realms hold on each server, while memory is low.
    """

    def __init__(
        self,
        client: RedisClient,
        names: str,
        idle_ms: int,
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        has_channel_topics: bool = False,
        check_frame: Callable[[str, bytes], None] = lambda realm, frame: None,
    ) -> None:
        self._check_frame = check_frame
        self.has_channel_topics = has_channel_topics
        self.broadcast_channel = f"{names}:feed"
        self.full_realms: frozenset[str] = frozenset()
        self.realm_bytes: dict[str, int] = {}
        self._client = client
        self._names = names
        self._idle_ms = idle_ms
        self._now_ms = now_ms
        self._random_bytes = random_bytes
        self._pending: deque[_PendingBatch] = deque()
        self._unsent: dict[int, list[_Part]] = {}
        """For each partition with an unanswered ``APPEND``, the parts that will share the next one."""
        self._rejection = ""
        self._rejected_at_ms = 0

    @property
    def rejection(self) -> str:
        """The error with which Redis has recently rejected a write, or "" if there is none."""
        return self._rejection if self._now_ms() - self._rejected_at_ms < REJECTION_MS else ""

    @property
    def keeps_order(self) -> bool:
        """Whether all channels share one script call, which ``HistoryAppend._follows`` needs."""
        return self._client.cluster is None

    def partition(self, realm: str, channel: str) -> int:
        """Return the partition of a channel. A single Redis has only partition 0."""
        return 0 if self._client.cluster is None else _checksum(realm, channel) % PARTITIONS

    def key_of(self, realm: str, channel: str) -> str:
        """Return the key of a channel's hash, which depends on the kind of Redis."""
        return f"{self._prefix(self.partition(realm, channel))}:h:{realm}\0{channel}"

    def topic(self, partition: int) -> str:
        """Return the pub/sub channel on which Redis sends all publications of a partition."""
        return self.broadcast_channel if self._client.cluster is None else f"{self._prefix(partition)}:feed"

    def channel_topic(self, realm: str, channel: str) -> bytes:
        """Return the pub/sub channel on which Redis sends the publications of one channel."""
        return f"{self.topic(self.partition(realm, channel))}:{realm}\0{channel}".encode()

    def run_script(
        self, script: str, realm: str, channel: str, *arguments: Word, durable: bool = False
    ) -> Deferred[Any]:
        """Run a script with a channel's key, the run ID, the channel's topic and ``arguments``.

        The Deferred fails with ``RelayError``.
        """
        partition = self.partition(realm, channel)
        key = self.key_of(realm, channel)
        reply = self._evaluate(
            script, partition, key, self._run_id(), self.channel_topic(realm, channel), *arguments, durable=durable
        )
        return reply.addErrback(_raise_relay_error)

    @property
    def confirms_writes(self) -> bool:
        """Whether Redis may currently show a publication before it is durable."""
        return self._client.confirms_writes

    async def confirm(self, realm: str, channel: str) -> str:
        """Wait until all writes to a channel's partition are durable, and return its epoch. Raises ``RelayError``.

        If the channel does not exist, the part of the epoch before the dot is empty.
        """
        epoch: bytes = await self.run_script(scripts.CONFIRM, realm, channel, durable=True)
        return epoch.decode()

    def _prefix(self, partition: int) -> str:
        if self._client.cluster is None and not self._client.entry.requires_hash_tags:
            return self._names
        return f"{self._names}:{{{partition}}}"

    def _run_id(self) -> str:
        """Return what identifies this run of the server to the Lua function ``lineage``."""
        if self._client.cluster is not None:
            return ""
        if not self._client.replication_id(self._names):
            return f"?{self._client.entry.login_id}"
        return self._client.entry.info.get("run_id", "0")[:ID_LETTERS]

    def _evaluate(self, script: str, partition: int, *arguments: Word, durable: bool = False) -> Deferred[Any]:
        """Run a script after all appends so far."""
        if self._unsent.get(partition):
            self._send_unsent(partition)
        return self._call(script, self._prefix(partition), *arguments, durable=durable)

    def _call(self, script: str, prefix: str, *arguments: Word, durable: bool) -> Deferred[Any]:
        key, counters_key = declared_keys(prefix)
        words = ("EVAL", script, 2, key, counters_key, *arguments, self._client.replication_id(key))
        return self._client.execute(key, *words, durable=durable)

    # --- IHistory ---------------------------------------------------------------------------------------------------

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store and publish a batch. Batches that arrive while Redis is busy with a partition share their calls."""
        by_partition: dict[int, list[HistoryAppend]] = {}
        for append in batch:
            if append._follows and not self.keeps_order:  # The client has only just found out that Redis is a cluster.
                append.error = Unavailable(OVERTAKING, outcome="not_done")
                continue
            by_partition.setdefault(self.partition(append.realm, append.channel), []).append(append)

        pending = _PendingBatch(batch, done, len(by_partition) + 1)
        self._pending.append(pending)
        for partition, appends in by_partition.items():
            part = _Part(pending, appends)
            if partition in self._unsent:
                self._unsent[partition].append(part)
            else:
                self._unsent[partition] = [part]
                self._send_next(None, partition)
        self._finish(pending)

    def _send_next(self, _: object, partition: int) -> None:
        """Send the parts that have collected, and collect further ones until Redis has answered."""
        if self._unsent[partition]:
            self._send_unsent(partition).addBoth(self._send_next, partition)
        else:
            del self._unsent[partition]

    def _send_unsent(self, partition: int) -> Deferred[None]:
        """Send a partition's collected parts. The Deferred fires when they have been reported."""
        parts = self._unsent[partition]
        self._unsent[partition] = []
        prefix = self._prefix(partition)
        new_epoch = self._random_bytes(EPOCH_BYTES).hex()
        arguments = f"{prefix}:h:", self._run_id(), self._idle_ms, self.topic(partition), new_epoch
        topics_flag = int(self.has_channel_topics)
        memory = self._client.memory_of(prefix)

        calls: list[Deferred[None]] = []
        for appends in _split_batch([append for part in parts for append in part.appends]):
            rows, frames = self._encode_appends(appends, memory)
            reply = self._call(scripts.APPEND, prefix, rows, *arguments, topics_flag, *frames, durable=True)
            calls.append(reply.addBoth(self._appended, appends, memory).addErrback(_log_failure))
        answered: Deferred[Any] = calls[0] if len(calls) == 1 else gatherResults(calls)
        return answered.addCallback(self._report_parts, parts)

    def _report_parts(self, _: object, parts: list[_Part]) -> None:
        for part in parts:
            try:
                self._finish(part.pending)
            except Exception:  # noqa: BLE001 - a bug in one callback must not block the batches after it
                _log_failure(Failure())

    def takes_run(self, realm: str, channel: str, count: int, size: int) -> bool:
        """Accept runs of any size."""
        return True

    def _encode_appends(self, appends: list[HistoryAppend], memory: ServerMemory) -> tuple[bytes, list[bytes]]:
        """Return the rows and the frames for the ``APPEND`` script."""
        rows = []
        frames: list[bytes] = []
        for append in appends:
            first_position = scripts.FIRST_FRAME_POSITION + len(frames)
            frames.append(append.frame)
            frames += append.more

            retention = append.retention
            row: tuple[object, ...] = (
                append.realm,
                append.channel,
                first_position,
                first_position + len(append.more),
                append.at_ms,
                append.expires_ms,
                retention.messages_max,
                retention.bytes_max,
                retention.age_ms_max,
                _deletion_counter(append.realm, append.channel),
                append.realm in self.full_realms,
                memory.owner_bytes_max(_size_of(append), self.realm_bytes.get(append.realm, 0)),
                append.retained,
                append._follows,
            )
            if append.key:
                row += (append.key, append.key_until_ms, str(append.digest))
            rows.append(row)
        return _pack(rows), frames

    def _appended(self, result: Any, appends: list[HistoryAppend], memory: ServerMemory) -> None:
        if isinstance(result, Failure):
            if result.check(ResponseError, NotConfirmed):
                self._record_rejection(result.getErrorMessage())
            error = to_relay_error(result)
            for append in appends:
                append.error = error
            return
        for append, (offset, epoch, status) in zip(appends, msgspec.msgpack.decode(result), strict=True):
            append.offset = offset
            append.epoch = epoch
            append.repeated = status == scripts.DUPLICATE
            if status == scripts.STORED:
                memory.charge(_size_of(append))
            elif status == scripts.NO_ROOM:
                append.error = Full(NO_ROOM)
            elif status == scripts.CONFLICT:
                append.error = Conflict("another message was stored under that idempotency key")
            elif status == scripts.REALM_FULL:
                append.error = Full(REALM_LIMIT_REACHED)
            elif status == scripts.SKIPPED:
                append.error = Unavailable(OVERTAKING, outcome="not_done")
            elif status == scripts.FAILED:
                self._record_rejection(epoch)
                append.error = Unavailable(f"redis: {epoch}", outcome="unknown")

    def _record_rejection(self, message: str) -> None:
        self._rejection = message.partition(" script: ")[0].rstrip(".")
        self._rejected_at_ms = self._now_ms()

    def _finish(self, pending: _PendingBatch) -> None:
        """Record that one part has finished, and report any batches that are now complete.

        Shards reply in any order, but batches must be reported in the order in which they were submitted.
        """
        pending.parts -= 1
        while self._pending and not self._pending[0].parts:
            oldest = self._pending.popleft()
            oldest.done(oldest.batch)

    def read(self, query: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of history."""

        def failed(failure: Failure) -> None:
            done(HistoryResult(epoch="", first=1, last=0, error=to_relay_error(failure)))

        Deferred.fromCoroutine(self._read_intact_page(query)).addCallbacks(done, failed)

    async def _read_intact_page(self, query: HistoryQuery) -> HistoryResult:
        """Read a page without its damaged publications. It is empty only at the end of the history."""
        first = 0
        while True:
            page = await self._read_page(query)
            intact = []
            for publication in page.publications:
                if self._is_intact(query, publication):
                    intact.append(publication)
                elif not query.backwards:
                    first = publication.offset + 1  # Recovery reads forwards, and must not succeed across it.
            if intact or not page.publications:
                break
            last_read = page.publications[-1].offset
            query = replace(query, before=last_read) if query.backwards else replace(query, after=last_read)

        if page.retained is not None and not self._is_intact(query, page.retained):
            page = replace(page, retained=None)
        return replace(page, first=max(page.first, first), publications=tuple(intact))

    def _is_intact(self, query: HistoryQuery, publication: Publication) -> bool:
        try:
            self._check_frame(query.realm, publication.frame)
        except RemoteProtocolError as error:
            report_damage(f"publication {publication.offset} of {query.channel!r}", error)
            return False
        return True

    async def _read_page(self, query: HistoryQuery) -> HistoryResult:
        """Join as many steps as the page needs. Callers would take an empty page for the end of the history."""
        bytes_max = query.bytes_max or READ_BYTES_MAX
        page, stopped_at = await self._read_step(query)
        while stopped_at:
            found = page.publications
            found_bytes = sum(len(publication.frame) for publication in found)
            rest = replace(query, limit=query.limit - len(found), bytes_max=bytes_max - found_bytes)
            rest = replace(rest, before=stopped_at) if query.backwards else replace(rest, after=stopped_at)
            step, stopped_at = await self._read_step(rest)
            if step.epoch != page.epoch:
                raise RedisError("the history got a new epoch while it was read; try again")
            # A backward read has not seen what was published after its first step.
            newest = page if query.backwards else step
            page = replace(newest, first=min(step.first, newest.last + 1), publications=found + step.publications)
        return page

    async def _read_step(self, query: HistoryQuery) -> tuple[HistoryResult, int]:
        now_ms = self._now_ms()
        # Stored by relay 0.5: channels that Redis expires without counting them, but never within one such period.
        period = now_ms // (self._idle_ms + 1) << EXPIRY_PERIOD_SHIFT
        partition = self.partition(query.realm, query.channel)
        epoch, first, last, rows, retained, evicted, stopped_at, trimmed_ms = await self._evaluate(
            scripts.READ,
            partition,
            f"{self._prefix(partition)}:h:{query.realm}\0{query.channel}",
            now_ms,
            self._idle_ms,
            self._run_id(),
            query.after,
            query.before,
            query.since_ms,
            query.limit,
            query.bytes_max or READ_BYTES_MAX,
            int(query.backwards),
            _deletion_counter(query.realm, query.channel),
            int.from_bytes(self._random_bytes(EPOCH_BYTES)),
        )
        publications = tuple(Publication(*row) for row in rows)
        last_value = Publication(*retained) if retained else None
        page = HistoryResult(epoch.decode(), first, last, publications, last_value, forgotten=period + evicted)
        if 0 < query.since_ms <= trimmed_ms:
            page = replace(page, trimmed_ms=trimmed_ms)
        return page, stopped_at

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's history and its epoch. The next publication starts a new epoch."""
        partition = self.partition(realm, channel)
        key = self.key_of(realm, channel)
        reply = self._evaluate(scripts.PURGE, partition, key, _deletion_counter(realm, channel), durable=True)
        reply.addCallbacks(lambda _: done(None), lambda failure: done(to_relay_error(failure)))

    async def find_purged(self, partition: int, since_ms: int) -> dict[tuple[str, str], int]:
        """Return the realms and names of the purged channels that had a publication since ``since_ms``.

        Each has the time of the latest publication that was purged. Raises ``RelayError``.
        """
        reply = self._evaluate(scripts.FIND_PURGED, partition, since_ms)
        rows = await reply.addErrback(lambda failure: Failure(to_relay_error(failure)))
        purged = {}
        for key, published_ms in zip(rows[::2], rows[1::2], strict=True):
            realm, _, channel = key.decode().removeprefix(f"{self._prefix(partition)}:h:").partition("\0")
            purged[realm, channel] = int(published_ms)
        return purged

    async def measure(self, realm: str, channels: Iterable[str]) -> dict[str, HistorySize]:
        """Return the sizes of those of ``channels`` that have publications. Raises ``RelayError``."""
        names = list(channels)
        sizes = {}

        async def measure_part(partition: int, part: list[str]) -> None:
            prefix = self._prefix(partition)
            rows = [(f"{prefix}:h:{realm}\0{name}", _deletion_counter(realm, name)) for name in part]
            reply = await self._evaluate(scripts.MEASURE, partition, _pack(rows), self._now_ms(), self._idle_ms)
            for name, (publications, frame_bytes) in zip(part, reply, strict=True):
                if publications:
                    sizes[name] = HistorySize(publications, frame_bytes)

        for start in range(0, len(names), MEASURED_CHANNELS_MAX):
            parts: dict[int, list[str]] = {}
            for name in names[start : start + MEASURED_CHANNELS_MAX]:
                parts.setdefault(self.partition(realm, name), []).append(name)
            calls = [Deferred.fromCoroutine(measure_part(partition, part)) for partition, part in parts.items()]
            try:
                await gatherResults(calls, consumeErrors=True)
            except FirstError as error:
                raise to_relay_error(error.subFailure) from None
        return sizes

    async def sweep(self, partition: int) -> bool:
        """Delete some of a partition's expired data, and return whether there is more. Raises ``RelayError``."""
        prefix = self._prefix(partition)
        index = f"{prefix}:due"
        words = ("ZRANGEBYSCORE", index, "-inf", self._now_ms(), "LIMIT", 0, SWEPT_CHANNELS_MAX)
        keys = await self._client.execute(index, *words).addErrback(_raise_relay_error)
        channels = []
        for key in keys:
            realm, _, channel = key.decode().removeprefix(f"{prefix}:h:").partition("\0")
            channels.append((realm, channel))
        has_more = await self.sweep_channels(partition, channels)
        return has_more or len(keys) == SWEPT_CHANNELS_MAX

    async def sweep_channels(self, partition: int, channels: Sequence[tuple[str, str]]) -> bool:
        """Like ``sweep``, for the given realms and channels. From then on, ``sweep`` finds them by itself."""
        prefix = self._prefix(partition)
        rows = [(f"{prefix}:h:{realm}\0{name}", _deletion_counter(realm, name)) for realm, name in channels]
        has_more = False
        for start in range(0, len(rows), SWEPT_CHANNELS_MAX):
            packed = _pack(rows[start : start + SWEPT_CHANNELS_MAX])
            reply = self._evaluate(scripts.SWEEP, partition, packed, self._now_ms(), self._idle_ms)
            is_unfinished, errors = await reply.addErrback(_raise_relay_error)
            has_more |= bool(is_unfinished)
            for error in set(errors):
                log.error("cannot delete the expired publications of a channel: {error}", error=error.decode())
        return has_more


def declared_keys(prefix: str) -> tuple[str, str]:
    """Return the keys that every script declares for the histories whose keys start with ``prefix``."""
    return f"{prefix}:lineage", f"{prefix}:forgotten"


def _split_batch(appends: list[HistoryAppend]) -> Iterator[list[HistoryAppend]]:
    start = 0
    frame_count = 0
    for index, append in enumerate(appends):
        if frame_count >= APPENDED_FRAMES_MAX and not append._follows:
            yield appends[start:index]
            start = index
            frame_count = 0
        frame_count += 1 + len(append.more)
    yield appends[start:]


def _size_of(append: HistoryAppend) -> int:
    return len(append.frame) + sum(map(len, append.more)) + OVERHEAD_BYTES * (1 + len(append.more))


def _log_failure(failure: Failure) -> None:
    log.failure("reporting stored publications failed", failure=failure)


def _raise_relay_error(failure: Failure) -> NoReturn:
    raise to_relay_error(failure)


def decode_broadcast(content: bytes) -> list[tuple[str, str, str, Publication]]:
    """Decode the pub/sub message that the ``APPEND`` script publishes. Raises ``ValueError``.

    Return a (realm, channel, epoch, publication) tuple for each publication in it.
    """
    publications = []
    position = 0
    while position < len(content):
        header = _BROADCAST.unpack_from(content, position)
        length, offset, at_ms, expires_ms, realm_size, channel_size, epoch_size = header
        realm_start = position + _BROADCAST.size
        channel_start = realm_start + realm_size
        epoch_start = channel_start + channel_size
        frame_start = epoch_start + epoch_size
        position += _LENGTH_BYTES + length

        realm = content[realm_start:channel_start].decode()
        channel = content[channel_start:epoch_start].decode()
        epoch = content[epoch_start:frame_start].decode()
        is_retained = at_ms % 1 != 0
        publication = Publication(int(offset), int(at_ms), int(expires_ms), content[frame_start:position], is_retained)
        publications.append((realm, channel, epoch, publication))
    return publications


def _checksum(realm: str, channel: str) -> int:
    return crc32(f"{realm}\0{channel}".encode())


def _deletion_counter(realm: str, channel: str) -> int:
    """Return the index of the counter that is incremented when this channel is deleted.

    Channels share 256 such counters, which are the fields of the Redis hash named ``forgotten``.
    """
    return _checksum(realm, channel) & 0xFF


def to_relay_error(failure: Failure) -> RelayError:
    """Convert a failed command into a ``RelayError``. The outcome is unknown unless Redis rejected the command."""
    text = failure.getErrorMessage()
    if failure.check(ResponseError, NotSent):
        full = "OOM " in text and bool(failure.check(ResponseError))
        error: RelayError = Full(f"redis: {text}") if full else Unavailable(f"redis: {text}")
        error.outcome = "not_done"
        return error
    if not failure.check(RedisError):
        log.failure("unexpected error in a redis command", failure=failure)
    error = Unavailable(f"redis: {text}")
    error.outcome = "unknown"
    return error
