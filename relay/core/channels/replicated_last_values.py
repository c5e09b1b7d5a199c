"""What the nodes of a cluster have stored as last values, on its way into the table of this one.

    log ─▶ learn ─┬▶ table                            store ─▶ found ─▶ table, unless that has a newer one
                  └▶ later, when the channel has been quiet for ``QUIET_MS``

Events come from node to node before the log has them. So what the log says of a channel that has just changed here may
be older than what came live; when nothing comes any more the log is right, and the same on all nodes. Nobody is sent
what was learnt: it came live.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from relay.interfaces.records import LastValue
from relay.wire import kinds
from relay.wire.binary import decode_frame

if TYPE_CHECKING:
    from relay.core.channels.last_values import LastValueCache
    from relay.core.hub import Hub
    from relay.errors import RelayError
    from relay.interfaces.storage import ILastValues
    from relay.wire.message import Message

STEP: Final = 2000
"""Values that are looked at in one turn, of a store's."""
GONE_MAX: Final = 10_000
"""Channels without a value that are remembered: what is found in the store may be older."""
QUIET_MS: Final = 3000
"""By then the log has what came live: it is written within ``last_values.WRITE_S``."""
AGAIN_S: Final = 1.0
HANDED_S: Final = 60.0
"""Until what was handed over is forgotten here."""


class ReplicatedLastValues:
    """One per node of a cluster."""

    def __init__(self, hub: Hub, table: LastValueCache) -> None:
        self._hub = hub
        self._table = table
        self._later: dict[tuple[str, str], LastValue] = {}
        self._gone: dict[tuple[str, str], int] = {}
        self._due = False

    def found(self, values: Sequence[LastValue], done: Callable[[], None]) -> None:
        """The store had them a moment ago, each channel at most once. ``done`` when all were looked at."""
        now_ms = int(self._hub.wall() * 1000)
        for each in values[:STEP]:
            known = self._table.get(each.realm, each.channel)
            if known is None or known.event is None:
                newer = self._gone.get((each.realm, each.channel), -1) >= each.at_ms
            elif each.epoch and known.event.get(kinds.EPOCH) == each.epoch:
                newer = known.event.get(kinds.OFFSET, 0) >= each.offset
            else:
                newer = known.at_ms >= each.at_ms
            if not newer:
                self._table.take(each, now_ms)
        if len(values) > STEP:
            self._hub.clock.callLater(0, self.found, values[STEP:], done)
        else:
            done()

    def hand_over(self, own: ILastValues) -> None:
        """What is found is known. ``own`` has what this node had before it was one of several: where the cluster has
        nothing, that is the channel's last value."""
        values = [each for each in own.take() if not each.epoch]
        for each in values:
            self._table.hand_over(each)
        if values:
            gone = [LastValue(each.realm, each.channel, b"", each.at_ms) for each in values]
            # A moment later: they are on their way into the log.
            self._hub.clock.callLater(HANDED_S, own.keep, gone, _nothing)

    def learn(self, values: Sequence[LastValue]) -> None:
        """They are stored, in this order."""
        now_ms = int(self._hub.wall() * 1000)
        for each in values:
            key = each.realm, each.channel
            self._later.pop(key, None)
            if not each.frame:
                self._gone[key] = each.at_ms
                if len(self._gone) > GONE_MAX:
                    del self._gone[next(iter(self._gone))]
            known = self._table.get(*key)
            if known is None or known.event is None:
                self._table.take(each, now_ms)
            elif not each.frame or _differs(known.event, decode_frame(each.frame)):
                if 0 <= now_ms - known.at_ms < QUIET_MS:
                    self._later[key] = each
                else:
                    self._table.take(each, now_ms)
        if self._later and not self._due:
            self._due = True
            self._hub.clock.callLater(AGAIN_S, self._again)

    def _again(self) -> None:
        self._due = False
        self.learn(list(self._later.values()))


def _nothing(error: RelayError | None) -> None:
    """The next start hands them over again, to no effect."""


def _differs(event: Message, other: Message) -> bool:
    return event.body != other.body or event.get(kinds.FROM_SESSION) != other.get(kinds.FROM_SESSION)
