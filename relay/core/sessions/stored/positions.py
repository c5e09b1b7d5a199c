"""Tracks a persistent session's *position* in each durable channel: the last offset that it has received.

If the session's node fails, another node restores the session and reads everything after those positions from the
history (see ``gap_fill``). The positions are stored in the same write as the session's messages, so they always
describe exactly what the stored session has received.

A session is stored as several named *parts*, and the positions are optional parts. A position that is stored is never
out of date.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

import msgspec

from relay.core.channel_access import is_excluded
from relay.interfaces.records import POSITIONS_PART
from relay.wire import kinds, names

if TYPE_CHECKING:
    from relay.config import ChannelRule
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

PART: Final = POSITIONS_PART
"""The name of the part that holds the subscriptions' start times. Positions are in ``positions.0`` and so on."""
IMPORTED_PART: Final = "imported"
"""The name of the part that holds ``ChannelPositions.imported_ms``, unless that is 0."""
BUCKETS: Final = 16
"""The number of parts (buckets) among which the positions are divided. Each message rewrites only one small bucket."""
BUCKET_CHANNELS_MAX: Final = 64
"""How many positions a bucket keeps for channels that the session receives only through a pattern.

When the bucket is full, the position that was updated least recently is evicted.
"""


class Position(NamedTuple):
    """The last publication that a session received in a channel, and when it was received, in Unix milliseconds."""

    epoch: str
    offset: int
    at_ms: int


_decode_bucket: Final = msgspec.msgpack.Decoder(dict[str, Position]).decode
_decode_times: Final = msgspec.msgpack.Decoder(tuple[dict[str, int], int]).decode


class ChannelPositions:
    """One session's positions.

    A channel has no position if nothing has been published since the subscription began, or if its position was
    evicted. The history of such a channel is read from a point in time instead (see ``start_times``).

    Attributes:
        imported_ms: When the session came from a standalone node's store, or 0. It had already received all older
            publications. The cluster may import those under new offsets, so only their time tells them from a gap.
    """

    __slots__ = ("_before_load_ms", "_buckets", "_encoded", "_evicted_ms", "_session", "_since_ms", "imported_ms")

    def __init__(self, session: Session) -> None:
        self.imported_ms = 0
        self._session = session
        self._buckets: dict[str, dict[str, Position]] = {}
        self._encoded: dict[str, bytes] = {}
        """The encoding of each part that has not changed since the last ``dump``."""
        self._since_ms: dict[str, int] = {}
        """When each subscription that can match a durable channel began."""
        self._evicted_ms = 0
        """The latest ``at_ms`` of an evicted position."""
        self._before_load_ms: dict[str, int] = {}
        """The previous ``at_ms``, or 0, of each position that ``load`` has renewed because of a buffered message."""

    def __iter__(self) -> Iterator[tuple[str, Position]]:
        for bucket in self._buckets.values():
            yield from bucket.items()

    def start_times(self) -> Iterator[tuple[str, int]]:
        """Yield each subscription's name and start time, in Unix milliseconds.

        If a channel of the subscription has no position, its history is read from that time.
        """
        for name, since_ms in self._since_ms.items():
            if names.is_pattern(name):
                yield name, max(since_ms, self._evicted_ms + 1)
            else:
                yield name, since_ms

    def last_change_ms(self) -> int:
        """Return when the session last received a publication or subscribed. Its node was still running then."""
        return max([*self._since_ms.values(), *(position.at_ms for _, position in self)], default=0)

    def received_ms(self, channel: str, epoch: str) -> int:
        """Return when the session reached its position in ``channel``, or 0 if it has none in that ``epoch``.

        Its arrival on this node does not count, because a new Redis primary may have reused offsets before then.
        """
        position = self._buckets.get(_part_of(channel), {}).get(channel)
        if position is None or position.epoch != epoch:
            return 0
        return self._before_load_ms.get(channel, position.at_ms)

    def received(self, event: Message) -> None:
        """Advance the position in the event's channel, if the channel is durable and ``_is_in_order`` is true."""
        if _is_in_order(event) and is_durable(self._session, event.name):
            self._advance(event.name, event.get(kinds.EPOCH, ""), event.get(kinds.OFFSET))

    def subscribed(self, channel: str, epoch: str, offset: int) -> None:
        """Record the position at which a subscription to ``channel`` begins, unless the channel already has one."""
        if channel not in self._buckets.get(_part_of(channel), ()) and is_durable(self._session, channel):
            self._advance(channel, epoch, offset)

    def subscriptions_changed(self) -> None:
        """Add start times for new subscriptions, and delete the times and positions of those that have ended."""
        session = self._session
        has_durable_rules = bool(durable_rules(session))
        previous = self._since_ms
        self._since_ms = {}
        for name, subscription in session.subscriptions.items():
            may_be_durable = has_durable_rules if subscription.channel.is_pattern else is_durable(session, name)
            if may_be_durable:
                self._since_ms[name] = previous.get(name, subscription.since)
        self._encoded.pop(PART, None)
        if previous.keys() <= self._since_ms.keys():
            return

        patterns = [name for name in self._since_ms if names.is_pattern(name)]
        for channel, _ in list(self):
            if channel not in self._since_ms and not any(names.matches(pattern, channel) for pattern in patterns):
                del self._buckets[_part_of(channel)][channel]
                self._encoded.pop(_part_of(channel), None)

    def dump(self) -> Mapping[str, bytes]:
        """Serialize the positions as named parts. A session without durable channels has none."""
        if not self._since_ms:
            return {}
        encoded = self._encoded
        if PART not in encoded:
            encoded[PART] = msgspec.msgpack.encode((self._since_ms, self._evicted_ms))
        if self.imported_ms and IMPORTED_PART not in encoded:
            encoded[IMPORTED_PART] = b"%d" % self.imported_ms
        for part in self._buckets.keys() - encoded.keys():
            encoded[part] = msgspec.msgpack.encode(self._buckets[part])
        return encoded

    def load(self, parts: Mapping[str, bytes], *, stored: bool = False) -> None:
        """Load the positions from a session's ``parts``, and advance them past the messages in its resume buffer.

        Args:
            stored: True if ``parts`` comes from the store. Stored positions already include the buffered messages, so
                they are not advanced. Advancing them would be wrong if a history has been restored from a backup,
                because the buffered messages would still have the old epoch.
        """
        for part, value in parts.items():
            if part == PART:
                self._since_ms, self._evicted_ms = _decode_times(value)
            elif part == IMPORTED_PART:
                self.imported_ms = int(value)
            elif part.startswith(PART):
                self._buckets[part] = _decode_bucket(value)

        if not (stored and PART in parts):
            buffered = self._session.unacked or ()
            times_ms = {channel: position.at_ms for channel, position in self}
            self._before_load_ms = {channel: times_ms.get(channel, 0) for channel in last_events(buffered)}
            for message in buffered:
                self.received(message)
        self.subscriptions_changed()

    def _advance(self, channel: str, epoch: str, offset: int) -> None:
        part = _part_of(channel)
        bucket = self._buckets.setdefault(part, {})
        previous = bucket.pop(channel, None)
        if previous is not None and previous.epoch == epoch:
            offset = max(offset, previous.offset)

        subscribed = self._session.subscriptions
        if len(bucket) >= BUCKET_CHANNELS_MAX + len(subscribed) // BUCKETS:
            oldest = next((name for name in bucket if name not in subscribed), None)
            if oldest is not None:
                self._evicted_ms = max(self._evicted_ms, bucket.pop(oldest).at_ms)
                self._encoded.pop(PART, None)

        bucket[channel] = Position(epoch, offset, int(self._session.hub.unix_time() * 1000))
        self._encoded.pop(part, None)


def covered_by(parts: Mapping[str, bytes]) -> Callable[[Message], bool]:
    """Return a function that tells whether a session has already received a message, given its stored ``parts``."""
    buckets = {part: _decode_bucket(value) for part, value in parts.items() if part.startswith(f"{PART}.")}

    def covered(message: Message) -> bool:
        if not buckets or not _is_in_order(message):
            return False
        position = buckets.get(_part_of(message.name), {}).get(message.name)
        if position is None or position.epoch != message.get(kinds.EPOCH):
            return False
        return bool(message.get(kinds.OFFSET) <= position.offset)

    return covered


def rebase_positions(
    parts: Mapping[str, bytes], successor: Callable[[str, str], tuple[str, int] | None]
) -> dict[str, bytes]:
    """Return a stored session's ``parts``, updated for histories that have been restored from a backup.

    A restored history has a new epoch, so each position is moved to that epoch. The session may have received
    publications that are newer than the backup. The channel will reuse their offsets, so the position is also lowered
    to the last restored offset.

    Args:
        successor: Given a channel and an epoch, returns the restored history's epoch and last offset, or None if that
            history was not restored.
    """
    result = dict(parts)
    for part, value in parts.items():
        if part.startswith(f"{PART}."):
            bucket = _decode_bucket(value)
            for channel, position in bucket.items():
                restored = successor(channel, position.epoch)
                if restored is not None:
                    epoch, last_offset = restored
                    bucket[channel] = Position(epoch, min(position.offset, last_offset), position.at_ms)
            result[part] = msgspec.msgpack.encode(bucket)
    return result


def last_events(messages: Iterable[Message]) -> dict[str, Message]:
    """Return, by channel, the event among a session's buffered ``messages`` that marks its position."""
    return {message.name: message for message in messages if _is_in_order(message)}


def encode_positions(positions: Mapping[str, Position], since_ms: dict[str, int]) -> dict[str, bytes]:
    """Return the parts that give a stored session these positions, and these start times for its subscriptions."""
    buckets: dict[str, dict[str, Position]] = {}
    for channel, position in positions.items():
        buckets.setdefault(_part_of(channel), {})[channel] = position
    parts = {part: msgspec.msgpack.encode(bucket) for part, bucket in buckets.items()}
    parts[PART] = msgspec.msgpack.encode((since_ms, 0))
    return parts


def imported_ms_of(session: Session) -> int:
    """Return a session's ``ChannelPositions.imported_ms``, or 0 if it has no positions."""
    stored = session.persistent
    return 0 if stored is None or stored.positions is None else stored.positions.imported_ms


def is_durable(session: Session, channel: str) -> bool:
    """Return whether ``channel`` has a durable history."""
    return not channel.startswith("$") and _has_durable_history(session, session.hub.channel_rule(channel))


def durable_rules(session: Session) -> list[str]:
    """Return the patterns of the rules that give their channels a durable history."""
    return [rule.pattern for rule in session.hub.config.channels if _has_durable_history(session, rule)]


def _has_durable_history(session: Session, rule: ChannelRule) -> bool:
    return rule.history is not None and session.hub.stores.history(rule.history.kind).backs_sessions


def is_subscribed_to(session: Session, name: str) -> bool:
    """Return whether ``session`` subscribes to the channel ``name``, directly or by pattern."""
    if name in session.subscriptions:
        return True
    if not session.subscribed_patterns or is_excluded(session, name):
        return False
    return any(session in pattern.members for pattern in session.realm.patterns.match(name))


def _is_in_order(message: Message) -> bool:
    """Return whether ``message`` is an event that was delivered in the order of its channel's history.

    Retained messages and events from a shared subscription are not.
    """
    fields = message.fields
    return (
        fields is not None
        and kinds.OFFSET in fields
        and message.kind == kinds.EVENT
        and not message.flags & kinds.RETAINED
        and kinds.GROUP not in fields
    )


def _part_of(channel: str) -> str:
    return f"{PART}.{crc32(channel.encode()) % BUCKETS}"
