"""Channel history stored in a shared Redis, so that all nodes see the same log, epoch and order.

::

    append ─▶ one script per batch ─▶ stored and published to all nodes atomically ─▶ ``done``
                                                     │
    each node ◀── publications in offset order ──────┘

An acknowledged publication is only known to be in the primary's memory, so it may be lost if Redis restarts or a
replica is promoted. To reveal this, the Redis server's run ID is part of every epoch (the ID of a channel's log). A
client that resumes after the run ID has changed receives ``recovered: false``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from struct import Struct
from typing import Any, Final
from zlib import crc32

import msgspec
from twisted.python.failure import Failure
from txredisapi import RedisError, ResponseError
from zope.interface import implementer

from relay.bridges.redis.connection import RedisConnection
from relay.bridges.redis.scripts import APPEND, PURGE, READ
from relay.errors import Conflict, Full, RelayError, Unavailable
from relay.interfaces import ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, Publication

EPOCH_BYTES: Final = 6
RUN_LETTERS: Final = 8
READ_BYTES_MAX: Final = 8_388_608
"""Approximate size limit for a page when the query sets none."""
FORGOTTEN_BITS: Final = 24
NOT_CONNECTED: Final = "not connected to the Redis that stores the history"
_BROADCAST: Final = Struct(">dddHHH")
_LENGTH: Final = Struct(">I")
_pack: Final = msgspec.msgpack.Encoder().encode


@implementer(ISharedHistory)
class RedisHistory:
    """The Redis implementation of ``ISharedHistory``.

    Args:
        names: The prefix of all keys.
        idle_ms: How long an empty channel is kept before it is deleted.
    """

    def __init__(
        self,
        connection: RedisConnection,
        names: str,
        idle_ms: int,
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self.run = ""
        """The start of the server's run ID, or "" while disconnected."""
        self.broadcast_channel = f"{names}:history"
        self._connection = connection
        self._names = f"{names}:h:"
        self._forgotten = f"{names}:forgotten"
        self._idle_ms = idle_ms
        self._now_ms = now_ms
        self._random_bytes = random_bytes

    # --- the connection ---------------------------------------------------------------------------------------------

    def up(self, protocol: Any) -> None:
        """Fetch the server's run ID after connecting."""

        def found(info: bytes) -> None:
            lines = dict(line.partition(b":")[::2] for line in info.splitlines())
            self.run = lines[b"run_id"][:RUN_LETTERS].decode()

        def failed(failure: Failure) -> None:
            self._connection.failed(failure.getErrorMessage())
            self._connection.abort()

        self._connection.ask("INFO", "server").addCallback(found).addErrback(failed)

    def down(self) -> None:
        """Clear the run ID after a disconnect, so that operations fail immediately."""
        self.run = ""

    # --- IHistory ---------------------------------------------------------------------------------------------------

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store and publish a batch with one script call."""
        if not self.run:
            for each in batch:
                each.error = Unavailable(NOT_CONNECTED)
            done(batch)
            return
        fresh = self._random_bytes(EPOCH_BYTES).hex()
        packed = _pack([
            (
                each.realm, each.channel, each.at_ms, each.expires_ms, each.retention.messages_max,
                each.retention.bytes_max, each.retention.age_ms_max, each.retained, each.key, each.key_until_ms,
                str(each.digest), _slot(each.realm, each.channel),
            )
            for each in batch
        ])  # fmt: skip

        def stored(answers: Sequence[Any]) -> None:
            for each, (offset, epoch, how) in zip(batch, answers, strict=True):
                each.offset, each.epoch, each.repeated = offset, epoch.decode(), how == 1
                if how == 2:
                    each.error = Conflict("another message was stored under that idempotency key")
            done(batch)

        def failed(failure: Failure) -> None:
            error = _error_of(failure)
            for each in batch:
                each.error = error
            done(batch)

        self._connection.ask(
            "EVAL", APPEND, 0, packed, self._names, self.run, self._idle_ms, self.broadcast_channel, self._forgotten,
            fresh,
            *[each.frame for each in batch],
        ).addCallbacks(stored, failed)

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of history with one script call."""
        if not self.run:
            done(HistoryResult("", 1, 0, error=Unavailable(NOT_CONNECTED)))
            return
        now_ms = self._now_ms()
        # Redis also expires channels without counting them, but never within one such period.
        period = now_ms // (self._idle_ms + 1) << FORGOTTEN_BITS

        def found(answer: Sequence[Any]) -> None:
            epoch, first, last, publications, retained, forgotten = answer
            done(HistoryResult(
                epoch.decode(), first, last, tuple(Publication(*each) for each in publications),
                Publication(*retained) if retained else None, None, 0 if wanted.after else period + forgotten,
            ))  # fmt: skip

        def failed(failure: Failure) -> None:
            done(HistoryResult("", 1, 0, error=_error_of(failure)))

        self._connection.ask(
            "EVAL", READ, 0, f"{self._names}{wanted.realm}\0{wanted.channel}", now_ms, self._idle_ms, self.run,
            f"({wanted.after}-0" if wanted.after else "-", f"({wanted.before}-0" if wanted.before else "+",
            wanted.since_ms, wanted.limit, wanted.bytes_max or READ_BYTES_MAX, int(wanted.backwards),
            self._forgotten, _slot(wanted.realm, wanted.channel),
        ).addCallbacks(found, failed)  # fmt: skip

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's history and its epoch. The next publication starts a new epoch."""
        name = f"{self._names}{realm}\0{channel}"
        self._connection.ask("EVAL", PURGE, 0, name, self._forgotten, _slot(realm, channel)).addCallbacks(
            lambda _: done(None), lambda failure: done(_error_of(failure))
        )


def told(content: bytes) -> list[tuple[str, str, str, Publication]]:
    """Decode the append script's broadcast into (realm, channel, epoch, publication) tuples. Raises ``ValueError``."""
    found, at = [], 0
    while at < len(content):
        (length,) = _LENGTH.unpack_from(content, at)
        at += _LENGTH.size
        offset, at_ms, expires_ms, realm, channel, epoch = _BROADCAST.unpack_from(content, at)
        texts, end = at + _BROADCAST.size, at + length
        ends = tuple(accumulate((realm, channel, epoch), initial=texts))
        names = [content[one:other].decode() for one, other in pairwise(ends)]
        publication = Publication(int(offset), int(at_ms), int(expires_ms), content[ends[-1] : end])
        found.append((names[0], names[1], names[2], publication))
        at = end
    return found


def _slot(realm: str, channel: str) -> int:
    return crc32(f"{realm}\0{channel}".encode()) & 0xFF


def _error_of(failure: Failure) -> RelayError:
    """Convert a failed command into a ``RelayError``. The outcome is unknown unless Redis rejected the command."""
    text = failure.getErrorMessage()
    if failure.check(ResponseError):
        full = "OOM" in text
        error: RelayError = Full(f"redis: {text}") if full else Unavailable(f"redis: {text}")
        error.outcome = "not_done"
        return error
    if not failure.check(RedisError):
        failure.raiseException()
    error = Unavailable(f"redis: {text}")
    error.outcome = "unknown"
    return error
