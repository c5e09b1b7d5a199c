"""One session for each device of a user, over all nodes.

    a device is about to begin a session here ─▶ every node is told ─▶ it closes the session that it has of the device
                                                    (``duplicate_device: refuse``: it says whether that is connected)

Two nodes at the same moment hear of each other's claim before either session has begun: that of the node with the
larger number stays. After a partition both may have one: the one that began later stays (``exchange``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from relay import errors
from relay.util.timer_wheel import TimerCall, TimerWheel
from relay.wire import internode
from relay.wire.internode import DeliveryTally, Target

Device = tuple[str, str, str]
"""Realm, user and device."""
Over = Callable[[], errors.RelayError | None]


class DeviceClaim:
    """One connection that waits for its device. ``end()`` is called once."""

    __slots__ = ("_end", "beaten", "timer")

    def __init__(self, end: Callable[[], object]) -> None:
        self._end: Callable[[], object] | None = end
        self.beaten = False
        self.timer: TimerCall | None = None

    def end(self, refused: bool) -> None:
        """All nodes have answered, or it is long enough."""
        end, self._end = self._end, None
        if self.timer is not None:
            self.timer.cancel()
        self.beaten = self.beaten or refused
        if end is not None:
            end()


class DeviceClaims:
    """One per node. ``tell(realm, target, done)`` asks the others; ``wait_s``: the longest that a claim takes."""

    def __init__(
        self,
        node: int,
        tell: Callable[[str, Target, Callable[[DeliveryTally], object]], int],
        wheel: TimerWheel,
        wait_s: float,
    ) -> None:
        self._node = node
        self._tell = tell
        self._wheel = wheel
        self._wait_s = wait_s
        self._open: dict[Device, dict[DeviceClaim, None]] = {}

    def __len__(self) -> int:
        return len(self._open)

    def __contains__(self, device: Device) -> bool:
        return device in self._open

    def __iter__(self) -> Iterator[Device]:
        return iter(list(self._open))

    def begin(self, device: Device, refuse: bool, done: Callable[[Over], object]) -> None:
        """``done(over)`` when no other node has a session of ``device``; at once when there is no other node. The claim
        stands until ``over()``, which says why the session may not begin, or None."""

        def over() -> errors.RelayError | None:
            claims = self._open[device]
            del claims[claim]
            if not claims:
                del self._open[device]
            text = "the device is connected already, or connects to another node"
            return errors.Conflict(text) if claim.beaten else None

        claim = DeviceClaim(lambda: done(over))
        self._open.setdefault(device, {})[claim] = None
        realm, user, name = device
        target = Target(internode.DEVICE, user, name, text="refuse" if refuse else "")

        def answered(tally: DeliveryTally) -> None:
            claim.end(tally.error is not None or (refuse and tally.reached > 0))

        if self._tell(realm, target, answered):
            claim.timer = self._wheel.after(self._wait_s, lambda: claim.end(False))
        else:
            claim.end(False)

    def meets(self, device: Device, node: int) -> bool:
        """Another node claims ``device``; whether it has to do without, as this one is about to have it."""
        claims = self._open.get(device)
        if claims is None:
            return False
        if node > self._node:
            for claim in claims:
                claim.beaten = True
        return node < self._node
