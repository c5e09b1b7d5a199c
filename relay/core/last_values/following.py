"""The table of a process for which an authority decides the order of the last values: a Raft log, or worker 0.

    live event ─▶ table, as uncommitted
    authority ─▶ apply_committed ─┬▶ table
    copy ─▶ adopt ────────────────┴▶ later, once the channel has been quiet for ``QUIET_MS``

A last value (retained message) reaches a process in two ways: at once as a live event, and later from the authority.
As a result, the authority may be out of date for a channel that has just changed. Once the channel has had no
publications for a while, the authority's value replaces the live one, so all processes end up with the same. If that
changes the table, the subscribers are told (see ``corrections``).

A live value may never be *committed*, for example because its node could not reach a majority of the cluster. The table
therefore also remembers the channel's committed value, which copies and views are made from.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from relay import errors
from relay.config.types import WHOLE_MAX
from relay.core.authorization import pattern_reaches
from relay.core.last_values.base import ChannelKey, LastValueEntry, content_of
from relay.core.last_values.table import LastValueTable
from relay.wire import kinds
from relay.wire.names import matches

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.last_values.writes import ValueWriter
    from relay.interfaces.records import LastValue
    from relay.wire.message import Message

QUIET_MS: Final = 3000
"""How long a channel must be quiet before its latest published value is assumed to have been committed.

A published value is written within ``writes.WRITE_S``.
"""
RETRY_S: Final = 1.0
SKEW_MS: Final = 1000
"""How far the times of one publication may differ, because each process counts from its arrival."""


class Uncommitted(NamedTuple):
    """Says that a live value or deletion arrived at ``arrived_ms``, and is ahead of the ``committed`` one.

    ``frame`` is the stored form of the live value, if that is at hand.
    """

    arrived_ms: int
    committed: LastValueEntry
    frame: bytes = b""


class FollowingTable(LastValueTable):
    """A table that follows an authority. It starts empty, and is loaded by a copy (see ``copies``).

    Args:
        value_bytes_max: The size of the largest value that the authority stores.

    Attributes:
        uncommitted: The channels whose live value is not committed yet.
        on_published: Called with each value that ``publish`` accepts, and whether it came from another process.
    """

    def __init__(
        self,
        hub: Hub,
        writer: ValueWriter | None,
        value_bytes_max: int = WHOLE_MAX,
        is_time_trusted: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(hub, writer, is_time_trusted=is_time_trusted)
        self.uncommitted: dict[ChannelKey, Uncommitted] = {}
        self.on_published: list[Callable[[LastValue, bool], None]] = []
        self._value_bytes_max = value_bytes_max
        self._postponed: dict[ChannelKey, LastValue] = {}
        """The committed values that replace the live ones once their channels are quiet."""
        self._is_retry_scheduled = False

    # --- live values ----------------------------------------------------------------------------------------------

    def _accept(self, event: Message, value: LastValue, arrived: bool) -> None:
        if not arrived and len(value.frame) + len(value.channel) > self._value_bytes_max:
            raise errors.LimitExceeded(
                f"the last value has {len(value.frame)} bytes; the cluster stores at most {self._value_bytes_max} "
                "(cluster.proposal_bytes_max)"
            )

        # The mark comes first, or the change would be reported as committed.
        key = value.realm, value.channel
        previous = self.uncommitted.get(key)
        committed = super().get_committed(*key).copy() if previous is None else previous.committed
        self.uncommitted[key] = Uncommitted(value.at_ms, committed, value.frame)
        super()._accept(event, value, arrived)

        for observer in self.on_published:
            observer(value, arrived)

    def remove(self, realm: str, name: str) -> None:
        super().remove(realm, name)
        # The table limits the values, but not the deletions of values that were never committed.
        has_many_uncommitted = len(self.uncommitted) > self._hub.config.last_values.values_max
        if has_many_uncommitted and self.get_committed(realm, name).event is None:
            self.uncommitted.pop((realm, name), None)

    # --- committed values -----------------------------------------------------------------------------------------

    def get_committed(self, realm: str, name: str) -> LastValueEntry:
        mark = self.uncommitted.get((realm, name))
        return super().get_committed(realm, name) if mark is None else mark.committed

    def list_channels(self) -> list[ChannelKey]:
        return [*super().list_channels(), *self.uncommitted]

    def _find_uncommitted(self, realm: str, pattern: str) -> list[str]:
        # A live deletion has left the table, although it may never be committed.
        names = [name for own_realm, name in self.uncommitted if own_realm == realm]
        return [name for name in names if matches(pattern, name) and pattern_reaches(pattern, name)]

    def apply_committed(self, values: Sequence[LastValue]) -> None:
        """Apply values that the authority has committed, in order."""
        quiet_since_ms = int(self._hub.unix_time() * 1000) - QUIET_MS
        for value in values:
            self.note_commit(value.realm, value.channel)
            self.adopt(value, quiet_since_ms)

    def adopt(self, value: LastValue, quiet_since_ms: int) -> bool:
        """Make a value or deletion the committed one, and return whether it has replaced what the table had.

        A live value that has arrived after ``quiet_since_ms`` may be newer, so it stays in the table for now.
        """
        key = value.realm, value.channel
        self._postponed.pop(key, None)
        cached = self.get(*key)
        mark = self.uncommitted.pop(key, None)
        if cached is None and mark is None:  # There is nothing to compare, so the value is decoded only once.
            with self.correcting(value):
                self.load_value(value)
            return bool(value.frame) and not value.epoch

        arrived_ms = 0 if mark is None else mark.arrived_ms
        if cached is not None and cached.event is not None and cached.event.get(kinds.KEPT):
            arrived_ms = cached.at_ms

        is_replaced = False
        committed = None if _is_live_value(value, cached, mark) else self.entry_of(value)
        if committed is not None and _differs(cached, committed):
            if quiet_since_ms < arrived_ms <= self._hub.unix_time() * 1000:
                self._postpone(value, Uncommitted(arrived_ms, committed, b"" if mark is None else mark.frame))
            else:
                with self.correcting(value):
                    self.load_value(value)
                is_replaced = True
        self.report_committed(*key)
        return is_replaced

    def adopt_unconfirmed(self, value: LastValue, live_since_ms: int = 0) -> None:
        """Like ``adopt``, for a value from a replica that may be far behind its cluster.

        A live value that has arrived after ``live_since_ms`` may have been acknowledged, however long its channel has
        been quiet. It therefore stays until the log has said something about the channel.
        """
        key = value.realm, value.channel
        mark = self.uncommitted.get(key)
        if mark is None or mark.arrived_ms <= live_since_ms or key in self._postponed:
            self.adopt(value, live_since_ms)
        else:
            self.uncommitted[key] = mark._replace(committed=self.entry_of(value))
            self.report_committed(*key)

    def _postpone(self, value: LastValue, mark: Uncommitted) -> None:
        self._postponed[value.realm, value.channel] = value
        if not value.epoch:
            self.uncommitted[value.realm, value.channel] = mark
        if not self._is_retry_scheduled:
            self._is_retry_scheduled = True
            self._hub.clock.callLater(RETRY_S, self._retry_postponed)

    def _retry_postponed(self) -> None:
        self._is_retry_scheduled = False
        quiet_since_ms = int(self._hub.unix_time() * 1000) - QUIET_MS
        for value in list(self._postponed.values()):
            self.adopt(value, quiet_since_ms)


def _is_live_value(value: LastValue, cached: LastValueEntry | None, mark: Uncommitted | None) -> bool:
    """Return whether ``value`` is the one that arrived live. This usual case needs no decoding."""
    if cached is None or mark is None or not value.frame or mark.frame != value.frame:
        return False
    return cached.at_ms == mark.arrived_ms and not _is_skewed(cached, value)


def _is_skewed(cached: LastValueEntry, other: LastValue | LastValueEntry) -> bool:
    return abs(cached.at_ms - other.at_ms) > SKEW_MS or abs(cached.expires_ms - other.expires_ms) > SKEW_MS


def _differs(cached: LastValueEntry | None, committed: LastValueEntry) -> bool:
    if cached is None or cached.event is None:
        return committed.event is not None
    return _is_skewed(cached, committed) or content_of(cached.event) != content_of(committed.event)
