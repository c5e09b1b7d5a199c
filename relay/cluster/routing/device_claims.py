"""Ensures that each device of a user has at most one session across all nodes.

Before a session starts, its node sends a *claim* to all other nodes, saying that the device is connecting there. Those
nodes close any session that they have for the device. With the setting ``duplicate_device: refuse``, they keep their
session instead. They then report whether that session is connected, and if it is, the new session is refused.

If two nodes claim a device at the same time, each sees the other's claim before either session starts. The node with
the higher number wins. If both nodes have a session for the device after a network partition, the newer session wins
(see ``exchange``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from relay import errors
from relay.util.timer_wheel import TimerCall, TimerWheel
from relay.wire.internode import DeliveryTally, Target

Device = tuple[str, str, str]
"""Realm, user and device."""
FinishClaim = Callable[[], errors.RelayError | None]


class DeviceClaim:
    """One connection's pending claim on a device.

    Args:
        end: Called the first time that the method ``end`` runs. Later calls of the method do not repeat it.
    """

    __slots__ = ("_end", "lost", "timer")

    def __init__(self, end: Callable[[], object]) -> None:
        self._end: Callable[[], object] | None = end
        self.lost = False
        self.timer: TimerCall | None = None

    def end(self, refused: bool) -> None:
        """Finish the claim, because all nodes have responded or it has timed out."""
        end, self._end = self._end, None
        if self.timer is not None:
            self.timer.cancel()
        self.lost = self.lost or refused
        if end is not None:
            end()


class DeviceClaims:
    """Tracks this node's pending device claims.

    Args:
        send_claim: Sends a claim to the other nodes, and returns how many there are.
        wait_s: The longest time to wait for their responses.
    """

    def __init__(
        self,
        node: int,
        send_claim: Callable[[str, Target, Callable[[DeliveryTally], object]], int],
        wheel: TimerWheel,
        wait_s: float,
    ) -> None:
        self._node = node
        self._send_claim = send_claim
        self._wheel = wheel
        self._wait_s = wait_s
        self._open: dict[Device, dict[DeviceClaim, None]] = {}

    def __len__(self) -> int:
        return len(self._open)

    def __contains__(self, device: Device) -> bool:
        return device in self._open

    def __iter__(self) -> Iterator[Device]:
        return iter(list(self._open))

    def begin(self, device: Device, refuse: bool, done: Callable[[FinishClaim], object]) -> None:
        """Claim ``device``, and call ``done(finish)`` once the other nodes have responded or the wait times out.

        ``finish`` is a function that the caller must call to release the claim. It returns an error if the session must
        not start, and None otherwise.
        """

        def finish() -> errors.RelayError | None:
            claims = self._open[device]
            del claims[claim]
            if not claims:
                del self._open[device]
            text = "the device is already connected, or is connecting to another node"
            return errors.Conflict(text) if claim.lost else None

        claim = DeviceClaim(lambda: done(finish))
        self._open.setdefault(device, {})[claim] = None
        realm, user, name = device
        target = Target.for_device_claim(user, name, check_only=refuse)

        def answered(tally: DeliveryTally) -> None:
            claim.end(tally.error is not None or (refuse and tally.reached > 0))

        if self._send_claim(realm, target, answered):
            claim.timer = self._wheel.after(self._wait_s, lambda: claim.end(False))
        else:
            claim.end(False)

    def resolve_conflict(self, device: Device, node: int) -> bool:
        """Resolve a competing claim from ``node``. Return True if this node has a claim that wins."""
        claims = self._open.get(device)
        if claims is None:
            return False
        if node > self._node:
            for claim in claims:
                claim.lost = True
        return node < self._node
