"""Performs one side of a UDP hole punching attempt between two hosts that are behind NATs.

Each side sends probe datagrams to the other until a probe is answered. The sides coordinate by sending the signals
"opened", "many", "done" and "missed" through the node:

::

    low-TTL probes ─ send "opened" ─ get "opened" ─ rounds of probes ─ send "done" ─ get "done" ─ send "missed"
                                                    │ birthday method: one side opens many sockets and sends
                                                    │ "many"; the other then probes random ports
                                                    └─ a probe is answered: ``result``

The first probes have a low time-to-live (TTL), so they create a mapping in the local NAT but expire before they reach
the remote NAT. This matters if the remote NAT has no firewall. If a probe reached that NAT before the peer had sent
anything, the NAT would treat the peer's announced port as taken. The peer's own probes would then leave from a
different port.

Each step waits for the peer's signal instead of a timer, so a late signal or a stalled process only delays the attempt.

A probe is a STUN binding request signed with a per-attempt key (RFC 8445 section 7.2.2). The side that receives a probe
replies to it, and also sends a probe of its own to the address from which it came.

The attempt may also guess ports that the peer did not announce. Guesses are sent only to an IP address at which a
node has seen the peer. At most ``PROBES_MAX`` ports are guessed, at a rate of fewer than 400 per second.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, Literal, Protocol

import attrs

from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.address_policy import scope_of
from relay.nat.ice.nat_detection import STEP_MAX, NatProfile
from relay.nat.ice.strategies import Method
from relay.nat.ice.stun import HostPort, StunMessage

PunchSignal = Literal["opened", "many", "done", "missed"]

ROUND_TICKS: Final = (0, 1, 2, 4, 8, 16, 32)
BIRTHDAY_TICK: Final = 8
"""The tick at which the birthday method (probing random ports) starts.

If the peer's NAT does not filter incoming datagrams, the ordinary probes will already have succeeded by then.
"""
QUIET_TICKS: Final = 20
"""How many ticks to wait for late replies after both sides have sent all their probes."""
PROBE_BACK_TICKS: Final = 4
"""The interval, in ticks, at which probes are sent back to each address from which a peer's probe has arrived."""
LOCAL_CANDIDATES_MAX: Final = 16
PROBE_SOURCES_MAX: Final = 8
PREDICTED_PORTS: Final = 20
BIRTHDAY_SOCKETS: Final = 384
PROBES_MAX: Final = 1024
"""The maximum number of probes to guessed ports.

If the peer has opened ``BIRTHDAY_SOCKETS`` of the 64,512 possible ports, the chance that every probe misses is 1 in
470.
"""
PROBES_PER_TICK: Final = 9
PORT_MIN: Final = 1024
PORT_MAX: Final = 65_535
PRIORITY: Final = 110 << 24 | 65_535 << 8 | 255
"""The priority of a peer-reflexive candidate (RFC 8445 section 5.1.2)."""


class PunchIO(Protocol):
    """The I/O operations that a ``HolePuncher`` needs.

    Sockets are identified by numbers. Socket 0 is the socket that was used for NAT detection.
    """

    def send(self, socket: int, datagram: bytes, address: HostPort, ttl: int) -> None:
        """Send a datagram to ``address``. ``ttl`` is the TTL, or 0 for the default."""

    def more(self, count: int) -> range:
        """Open up to ``count`` more sockets and return their numbers."""

    def say(self, signal: PunchSignal) -> None:
        """Send a signal to the peer through the node."""


@attrs.frozen
class PeerCandidates:
    """The addresses at which one side may be reachable, and the type of its NAT.

    ``name`` and ``key`` are the ICE username fragment and password.
    """

    name: str
    key: bytes = attrs.field(repr=False)
    profile: NatProfile
    local: tuple[HostPort, ...] = ()


@attrs.frozen
class PunchPlan:
    """The parameters of one attempt.

    Attributes:
        observed_peer_host: The peer's address as the node sees it, or '' to forbid guessing ports.
        ttl: The TTL of the opening probes (see ``NatDetector``).
    """

    is_caller: bool
    method: Method
    observed_peer_host: str
    ttl: int


@attrs.frozen
class PunchResult:
    """A working path from ``socket`` to the peer's ``address``.

    ``method`` tells how the path was found: dial, predict or birthday.
    """

    socket: int
    address: HostPort
    method: str


def candidate_addresses(own: PeerCandidates, other: PeerCandidates) -> list[HostPort]:
    """Return those of the peer's candidate addresses that are safe to probe.

    Private addresses qualify whatever the public ones are, because the peers may share a VPN. A loopback address
    qualifies only if one of this side's own addresses is a loopback address. Link-local addresses never qualify.
    """
    own_external = own.profile.outside
    peer_external = other.profile.outside
    allowed_scopes = {"public", "private"}
    if any(scope_of(host) == "machine" for host, _ in own.local):
        allowed_scopes.add("machine")

    addresses = list(other.local[:LOCAL_CANDIDATES_MAX])
    if peer_external is not None:
        if own_external is None or own_external[0] == peer_external[0]:
            addresses.append(peer_external)
        else:
            # Behind a stepping NAT, each earlier probe would use up one of the ports that the peer predicts.
            addresses.insert(0, peer_external)
    return [
        (host, port)
        for host, port in dict.fromkeys(addresses)
        if scope_of(host) in allowed_scopes and PORT_MIN <= port <= PORT_MAX
    ]


class HolePuncher:
    """Runs one hole punching attempt. ``result`` is set when the first probe is answered."""

    def __init__(
        self,
        own: PeerCandidates,
        other: PeerCandidates,
        plan: PunchPlan,
        io: PunchIO,
        random: Callable[[int], bytes],
    ) -> None:
        self.result: PunchResult | None = None
        self._own = own
        self._peer = other
        self._plan = plan
        self._io = io
        self._random = random

        announced = candidate_addresses(own, other)
        external = other.profile.outside
        may_guess = external is not None and external in announced and external[0] == plan.observed_peer_host
        self._guess_base = external if may_guess else None
        """The peer's public address if other ports of that host may be guessed, and otherwise None."""
        # Predicted ports go first, because a local stepping NAT advances its port for each new destination.
        self._targets = list(dict.fromkeys((*self._predicted_addresses(), *announced)))
        self._socket_by_transaction: dict[bytes, int] = {}
        self._probe_sources: dict[tuple[int, HostPort], None] = {}
        self._signals_sent: set[PunchSignal] = set()
        self._signals_received: set[PunchSignal] = set()
        self._guessed_ports: set[int] = set()
        self._ticks = 0
        self._quiet_ticks = 0

    @property
    def has_failed(self) -> bool:
        """Whether both sides have sent all their probes without success."""
        return "missed" in self._signals_sent and "missed" in self._signals_received

    def start(self) -> None:
        """Open the local NAT with low-TTL probes."""
        for address in self._targets:
            self._probe(0, address, self._plan.ttl)
        self._send_signal("opened")

    def signal_received(self, signal: PunchSignal) -> None:
        """Handle a signal from the peer."""
        is_new = signal not in self._signals_received
        self._signals_received.add(signal)
        if is_new and signal == "opened":
            self.tick()

    def tick(self) -> None:
        """Advance the attempt. Call this every ``nat_detection.TICK_S``."""
        if "opened" not in self._signals_received or self.result is not None:
            return

        ticks = self._ticks
        self._ticks += 1
        if self._probe_sources:
            if not ticks % PROBE_BACK_TICKS:
                for socket, address in self._probe_sources:
                    self._probe(socket, address)
            return

        if ticks in ROUND_TICKS:
            for address in self._targets:
                self._probe(0, address)
        if ticks >= BIRTHDAY_TICK:
            is_birthday_done = self._advance_birthday()
            if is_birthday_done and ticks >= ROUND_TICKS[-1]:
                self._send_signal("done")

        if "done" in self._signals_sent and "done" in self._signals_received:
            self._quiet_ticks += 1
            if self._quiet_ticks >= QUIET_TICKS:
                self._send_signal("missed")

    def receive(self, socket: int, datagram: bytes, source: HostPort) -> None:
        """Handle a datagram, ignoring it unless the peer signed it."""
        try:
            message = stun.decode(datagram)
        except RemoteProtocolError:
            return

        if message.kind == stun.REQUEST and stun.is_signed(datagram, message, self._own.key):
            response = StunMessage(stun.BINDING, stun.SUCCESS, message.transaction, {stun.XOR_MAPPED_ADDRESS: source})
            self._io.send(socket, stun.encode(response, self._own.key), source, 0)
            if (socket, source) not in self._probe_sources and len(self._probe_sources) < PROBE_SOURCES_MAX:
                self._probe_sources[socket, source] = None
                self._probe(socket, source)
        elif message.kind == stun.SUCCESS and self.result is None:
            if self._socket_by_transaction.get(message.transaction) == socket and stun.is_signed(
                datagram, message, self._peer.key
            ):
                method = "predict" if self._plan.method == "predict" else "dial"
                # Socket 0 is as likely to be hit as each extra socket, and one of those may get the announced port.
                has_birthday_begun = self._plan.method.startswith("birthday") and self._ticks > BIRTHDAY_TICK
                is_birthday_hit = (
                    socket or source[1] in self._guessed_ports or (has_birthday_begun and source == self._guess_base)
                )
                self.result = PunchResult(socket, source, "birthday" if is_birthday_hit else method)

    def _predicted_addresses(self) -> Iterator[HostPort]:
        """Yield the addresses that the peer's NAT is expected to assign next.

        The prediction assumes that the NAT assigns ports in regular steps.

        If both NATs do so, each probe leaves from a new port, and a probe gets through only if the other side sends one
        between the same two ports. The calling side therefore tries only every second port. Its guesses advance twice
        as fast as the other side's, so the two sequences line up at some point, even if other hosts have taken ports in
        the meantime.

        For example, suppose that other hosts took k ports on the caller's NAT and m ports on the callee's NAT. Then the
        caller's probe number m + k uses the same pair of ports as the callee's probe number m + 2k.
        """
        step = self._peer.profile.step
        if self._plan.method != "predict" or self._guess_base is None or not 0 < abs(step) <= STEP_MAX:
            return
        host, last_port = self._guess_base
        stride = 2 if self._plan.is_caller and self._own.profile.kind == "stepping" else 1
        ports = (last_port + step * (1 + index * stride) for index in range(PREDICTED_PORTS))
        yield from ((host, port) for port in ports if PORT_MIN <= port <= PORT_MAX)

    def _advance_birthday(self) -> bool:
        """Perform the next step of the birthday method, and return whether the method is finished.

        In this method, one side opens many sockets, and the other probes random ports until it hits one of them.
        """
        if not self._plan.method.startswith("birthday"):
            return True

        opens_sockets = (self._plan.method == "birthday-caller") == self._plan.is_caller
        if opens_sockets:
            if "many" not in self._signals_sent:
                if self._guess_base is not None:
                    for socket in self._io.more(BIRTHDAY_SOCKETS):
                        self._probe(socket, self._guess_base, self._plan.ttl)
                self._send_signal("many")
            return True

        if self._guess_base is None:
            return True
        if "many" in self._signals_received:
            probe_limit = min(PROBES_MAX, len(self._guessed_ports) + PROBES_PER_TICK)
            while len(self._guessed_ports) < probe_limit:
                port = int.from_bytes(self._random(2))
                if port >= PORT_MIN and port not in self._guessed_ports:
                    self._guessed_ports.add(port)
                    self._probe(0, (self._guess_base[0], port))
        return len(self._guessed_ports) >= PROBES_MAX

    def _probe(self, socket: int, address: HostPort, ttl: int = 0) -> None:
        transaction = self._random(stun.TRANSACTION_BYTES)
        self._socket_by_transaction[transaction] = socket
        role = stun.ICE_CONTROLLING if self._plan.is_caller else stun.ICE_CONTROLLED
        attributes = {stun.USERNAME: f"{self._peer.name}:{self._own.name}", stun.PRIORITY: PRIORITY, role: 0}
        probe = stun.encode(StunMessage(stun.BINDING, stun.REQUEST, transaction, attributes), self._peer.key)
        self._io.send(socket, probe, address, ttl)

    def _send_signal(self, signal: PunchSignal) -> None:
        if signal not in self._signals_sent:
            self._signals_sent.add(signal)
            self._io.say(signal)
