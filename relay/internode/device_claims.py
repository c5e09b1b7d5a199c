"""Ensures that each device of a user has at most one session across all nodes.

Before a session starts, its node sends a *claim* to all other nodes, saying that the device is connecting there. Those
nodes close any session that they have for the device. With the setting ``duplicate_device: refuse``, they keep their
session instead. They then report whether that session is connected, and if it is, the new session is refused.
With a table of names (see ``lookups``), the claim goes only to the processes that are listed for the user.

If two nodes claim a device at the same time, each sees the other's claim before either session starts. The node with
the higher number wins. If both hellos have the same ``Hello.instance``, or neither has one, the winner may be an
attempt that the same client has abandoned, so the loser is told to try again. If both nodes have a session for the
device after a network partition, the newer session wins (see ``exchange``).

A connected session takes precedence over a disconnected one, whatever their ages.

Claims travel as messages to the device, rather than as ``PeerRequests``, for two reasons. With a table of names, the
server that looks the user up also forwards them, in order with the messages around them. Without one, each login of a
device goes to all processes, which one record and one query do much more cheaply than a request for each.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from relay import errors
from relay.internode.codec import encode, message_record
from relay.util.node_ids import NodeId
from relay.util.timer_wheel import TimerCall, TimerWheel
from relay.wire import internode, kinds
from relay.wire.handshake import write
from relay.wire.internode import DeliveryTally, Device, DeviceLogin, Done, RivalSession, Target
from relay.wire.message import Message

FinishClaim = Callable[[], errors.RelayError | None]


class DeviceClaim:
    """One connection's pending claim on a device.

    Args:
        on_end: Called the first time that ``end`` runs.
    """

    __slots__ = ("_on_end", "instance", "is_own_rival", "lost", "timer")

    def __init__(self, instance: str, on_end: Callable[[], object]) -> None:
        self.instance = instance
        self.is_own_rival = False
        """Whether it competes with a hello that can be of the same client, which may have abandoned it."""
        self._on_end: Callable[[], object] | None = on_end
        self.lost = False
        self.timer: TimerCall | None = None

    def end(self, refused: bool) -> None:
        """Finish the claim, because all nodes have responded or it has timed out."""
        on_end, self._on_end = self._on_end, None
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None  # Its function refers to this claim.
        if refused:
            self.lost = True
        if on_end is not None:
            on_end()


class DeviceClaims:
    """Tracks this node's pending device claims.

    Args:
        send_claim: Sends a claim to the other nodes, and returns False if it is certain that there are none.
        wait_s: The longest time to wait for their responses.
    """

    def __init__(
        self,
        node: NodeId,
        send_claim: Callable[[str, Target, Message, Done], bool],
        wheel: TimerWheel,
        wait_s: float,
    ) -> None:
        self._node = node
        self._send_claim = send_claim
        self._wheel = wheel
        self._wait_s = wait_s
        self._pending_claims: dict[Device, dict[DeviceClaim, None]] = {}

    def __len__(self) -> int:
        return len(self._pending_claims)

    def __contains__(self, device: Device) -> bool:
        return device in self._pending_claims

    def __iter__(self) -> Iterator[Device]:
        return iter(list(self._pending_claims))

    def begin(self, device: Device, instance: str, refuse: bool, done: Callable[[FinishClaim], object]) -> None:
        """Claim ``device``, and call ``done(finish)`` once the other nodes have responded or the wait times out.

        ``finish`` is a function that the caller must call to release the claim. It returns an error if the session must
        not start, and None otherwise.
        """

        def finish() -> errors.RelayError | None:
            claims = self._pending_claims[device]
            del claims[claim]
            if not claims:
                del self._pending_claims[device]
            if claim.lost and claim.is_own_rival:
                return errors.Unavailable("another node is handling another login of this device; reconnect")
            if claim.lost:
                return errors.Conflict("the device is already connected, or is connecting to another node")
            return None

        claim = DeviceClaim(instance, lambda: done(finish))
        self._pending_claims.setdefault(device, {})[claim] = None
        realm, user, device_id = device
        target = Target(internode.DEVICE, user, device_id)
        message = write(kinds.HELLO, DeviceLogin(instance, check_only=refuse))

        def answered(tally: DeliveryTally) -> None:
            is_connected_elsewhere = refuse and tally.reached > 0
            if isinstance(tally.error, errors.Unavailable):
                claim.is_own_rival = True
            claim.end(refused=tally.error is not None or is_connected_elsewhere)

        if self._send_claim(realm, target, message, answered):
            claim.timer = self._wheel.call_later(self._wait_s, lambda: claim.end(refused=False))
        else:
            claim.end(refused=False)

    def instance_of(self, device: Device) -> str:
        """Return the ``Hello.instance`` of the newest claim on a device, which must have one."""
        return next(reversed(self._pending_claims[device])).instance

    def resolve_conflict(self, device: Device, node: NodeId, instance: str) -> bool:
        """Resolve a competing claim from ``node``. Return True if this node has a claim that wins."""
        claims = self._pending_claims.get(device)
        if claims is None:
            return False
        if node > self._node:
            for claim in claims:
                claim.lost = True
                claim.is_own_rival = instance == claim.instance
        return node < self._node


def device_record(device: Device, body: DeviceLogin | RivalSession) -> bytes:
    """Encode a record that tells one peer about a device's login or session on this node."""
    realm, user, device_id = device
    what = internode.DEVICE if isinstance(body, DeviceLogin) else internode.DEVICE_SESSION
    return message_record(realm.encode(), write(kinds.HELLO, body), encode(Target(what, user, device_id)))
