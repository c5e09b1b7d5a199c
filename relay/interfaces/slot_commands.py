"""What the log of a slot says, as bytes: the commands of ``relay.cluster.slots``, done by
``relay.store.sqlite.replica.store``.

::

    command   MessagePack [life, number, operation]
    append    ["append", [[realm, channel, frame, at_ms, retention, expires_ms, key, digest, retained]…]]
    purge     ["purge", realm, channel]
    forget    ["forget", [[realm, channel, last]…]]     purge those to which nothing has come since
    keys      ["keys", index]              idempotency keys that came before ``index`` stand for nothing any more
    last      ["last", [[realm, channel, frame, at_ms, expires_ms]…]]      last values; an empty frame takes it away
    import    ["import", realm, channel, epoch, retention, last, [[offset, at_ms, expires_ms, frame]…], retained]
    put       ["put", [[realm, queue, frame, at_ms, due_ms, expires_ms, priority, ordering_key, key, digest]…]]
    settle    ["settle", [[realm, queue, number, action, deliveries, due_ms, reason]…]]
    empty     ["empty", realm, queue, dead]         all that wait, or all dead messages
    pause     ["pause", realm, queue, paused]
    sessions  ["sessions", holder, [frame…], [[number, owner, first, parts, [[place, frame's index]…], done, …]…]]
    adopt     ["adopt", holder before, holder, [number…]]           stored sessions of a node that is gone

``life`` is a random number for as long as a node proposes without a break, ``number`` counts its commands from 1. A
command is done when it is the next of its life, and by then only: so it is done once, however often it was proposed,
and none passes another. Everything else that decides is in the command or in the state: no clock, no configuration.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from relay.interfaces.records import (
    ACKED,
    PRIORITIES,
    REMOVED,
    HistoryAppend,
    LastValue,
    QueuePut,
    QueueSettlement,
    Retention,
)

Whole = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
"""What a file can keep."""


class AppendRow(msgspec.Struct, array_like=True, gc=False):
    """A publication, as ``relay.interfaces.records.HistoryAppend``. ``retention``: messages, bytes and ms."""

    realm: str
    channel: str
    frame: bytes
    at_ms: Whole
    retention: tuple[Whole, Whole, Whole]
    expires_ms: Whole = 0
    key: str = ""
    digest: Whole = 0
    retained: bool = False


class Appends(msgspec.Struct, array_like=True, tag="append", gc=False):
    """Store publications."""

    rows: list[AppendRow]


class PurgeChannel(msgspec.Struct, array_like=True, tag="purge"):
    """Forget a channel's publications."""

    realm: str
    channel: str


class DropIdleChannels(msgspec.Struct, array_like=True, tag="forget"):
    """Forget channels that keep nothing, unless one has another last offset by now."""

    rows: list[tuple[str, str, Whole]]


class ForgetKeys(msgspec.Struct, array_like=True, tag="keys"):
    """Forget the idempotency keys that came with entries up to ``index``."""

    index: Whole


class ImportedPublication(msgspec.Struct, array_like=True, gc=False):
    """A publication that a node had before."""

    offset: Whole
    at_ms: Whole
    expires_ms: Whole
    frame: bytes


class Import(msgspec.Struct, array_like=True, tag="import"):
    """Take over a part of a channel that a node had before it joined, the oldest first; the last value comes with the
    last part. A channel that is new here has the epoch and the offsets that it had there; else they come behind what it
    has."""

    realm: str
    channel: str
    epoch: str
    retention: tuple[Whole, Whole, Whole]
    last: Whole
    rows: list[ImportedPublication]
    retained: ImportedPublication | None = None


class PutRow(msgspec.Struct, array_like=True, gc=False):
    """A message for a queue, as ``relay.interfaces.records.QueuePut``."""

    realm: str
    queue: str
    frame: bytes
    at_ms: Whole
    due_ms: Whole = 0
    expires_ms: Whole = 0
    priority: Annotated[int, Meta(ge=0, lt=PRIORITIES)] = 0
    ordering_key: str = ""
    key: str = ""
    digest: Whole = 0


class Puts(msgspec.Struct, array_like=True, tag="put", gc=False):
    """Store messages."""

    rows: list[PutRow]


class SettleRow(msgspec.Struct, array_like=True, gc=False):
    """What became of a message, as ``relay.interfaces.records.QueueSettlement``."""

    realm: str
    queue: str
    number: Whole
    action: Annotated[int, Meta(ge=ACKED, le=REMOVED)]
    deliveries: Whole = 0
    due_ms: Whole = 0
    reason: str = ""


class Settles(msgspec.Struct, array_like=True, tag="settle", gc=False):
    """Remove, postpone, bury or revive messages."""

    rows: list[SettleRow]


class PurgeQueue(msgspec.Struct, array_like=True, tag="empty"):
    """Remove all waiting messages of a queue, or all dead ones."""

    realm: str
    queue: str
    dead: bool


class Pause(msgspec.Struct, array_like=True, tag="pause"):
    """Deliver nothing of a queue, or again."""

    realm: str
    queue: str
    paused: bool


class ValueRow(msgspec.Struct, array_like=True, gc=False):
    """A channel's last value, as ``relay.interfaces.records.LastValue``."""

    realm: str
    channel: str
    frame: bytes
    at_ms: Whole
    expires_ms: Whole = 0


class SetLastValues(msgspec.Struct, array_like=True, tag="last", gc=False):
    """Keep last values of channels without history."""

    rows: list[ValueRow]


class SessionRow(msgspec.Struct, array_like=True, gc=False):
    """What is new about a stored session, as ``relay.interfaces.records.SessionChange``. ``first``: the cluster may not
    know it yet."""

    number: Whole
    owner: tuple[str, str, str, str] | None = None
    first: bool = False
    parts: dict[str, bytes] = {}
    messages: list[tuple[Whole, Whole]] = []
    done: Whole = 0
    ends_ms: Whole = 0
    ended: bool = False


class UpdateSessions(msgspec.Struct, array_like=True, tag="sessions", gc=False):
    """Change stored sessions of ``holder``, the life of a node."""

    holder: str
    frames: list[bytes]
    rows: list[SessionRow]


class AdoptSessions(msgspec.Struct, array_like=True, tag="adopt"):
    """``holder`` takes those of these sessions that are still ``before``'s."""

    before: str
    holder: str
    numbers: list[Whole]


Operation = (
    Appends
    | PurgeChannel
    | DropIdleChannels
    | ForgetKeys
    | Import
    | Puts
    | Settles
    | PurgeQueue
    | Pause
    | SetLastValues
    | UpdateSessions
    | AdoptSessions
)


class Command(msgspec.Struct, array_like=True):
    """One entry."""

    life: Whole
    number: Whole
    operation: Operation


encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder(Command).decode
"""Raises ``msgspec.DecodeError``."""


_retention: Final = lru_cache(maxsize=256)(Retention)
"""Publications have few different ones, and stores tell by identity that a channel's is still the same."""


def appends_of(batch: Iterable[HistoryAppend]) -> Appends:
    """The command for ``batch``."""
    return Appends([
        AppendRow(
            each.realm, each.channel, each.frame, each.at_ms,
            (each.retention.messages_max, each.retention.bytes_max, each.retention.age_ms_max),
            each.expires_ms, each.key, each.digest, each.retained,
        )
        for each in batch
    ])  # fmt: skip


def puts_of(batch: Iterable[QueuePut]) -> Puts:
    """The command for ``batch``."""
    return Puts([
        PutRow(
            each.realm, each.queue, each.frame, each.at_ms, each.due_ms, each.expires_ms, each.priority,
            each.ordering_key, each.key, each.digest,
        )
        for each in batch
    ])  # fmt: skip


def settles_of(batch: Iterable[QueueSettlement]) -> Settles:
    """The command for ``batch``."""
    return Settles([
        SettleRow(each.realm, each.queue, each.number, each.action, each.deliveries, each.due_ms, each.reason)
        for each in batch
    ])  # fmt: skip


def values_of(values: SetLastValues) -> list[LastValue]:
    """What a store is asked to keep for it."""
    return [LastValue(each.realm, each.channel, each.frame, each.at_ms, each.expires_ms) for each in values.rows]


def batch_of(operation: Operation) -> list[Any]:
    """What a store is asked to do for it, one by one."""
    if type(operation) is Puts:
        return [
            QueuePut(
                each.realm, each.queue, each.frame, each.at_ms, each.due_ms, each.expires_ms, each.priority,
                each.ordering_key, each.key, digest=each.digest,
            )
            for each in operation.rows
        ]  # fmt: skip
    if type(operation) is Settles:
        return [
            QueueSettlement(each.realm, each.queue, each.number, each.action, each.deliveries, each.due_ms, each.reason)
            for each in operation.rows
        ]
    if type(operation) is not Appends:
        return []
    return [
        HistoryAppend(
            each.realm, each.channel, each.frame, each.at_ms, _retention(*each.retention), each.expires_ms, each.key,
            0, each.retained, digest=each.digest,
        )
        for each in operation.rows
    ]  # fmt: skip
