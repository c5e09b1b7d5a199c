"""UDP hole punching between two Python clients. Each attempt has its own sockets and keys.

The *caller* is the client that started the conversation, and the *callee* is the other client. An attempt has these
steps:

1. The caller detects its type of NAT and sends an offer. The callee then does the same.
2. The caller asks the node which punching method to use (``$direct.plan``), and passes the answer to the callee.
3. Both clients send probes to each other.
4. When the probes have found a path, each client sends an encrypted "?" on it, starting with the caller. A client
   considers the path open once it receives the answer, "!".

Each offer contains an ephemeral X25519 public key. The keys that protect the probes and the data are derived from the
two offers.

The offers travel through the node, and only the node vouches for each side's identity, so the clients must trust the
node.

The probes may find several working paths. The caller chooses one, and the callee uses the path on which the caller's
first encrypted record arrives. Data then flows on the socket that found that path.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Protocol

import msgspec
from msgspec import Meta

from relay.client.direct import kcp_link
from relay.client.direct.interfaces import BEAT_S, SILENT_BEATS, AttemptResult, PathOwner
from relay.client.direct.sequencing import Line
from relay.client.direct.sockets import Sockets
from relay.client.direct.timers import Timers
from relay.client.runtime import Runtime
from relay.errors import RelayError, RemoteProtocolError
from relay.nat.ice.hole_punch import HolePuncher, PeerCandidates, PunchPlan, PunchSignal
from relay.nat.ice.nat_detection import TICK_S, Kind, NatDetector, NatProfile, profile_of
from relay.nat.ice.strategies import Method, methods_for
from relay.nat.ice.stun import HostPort
from relay.wire.secure import KEY_BYTES, agree, ephemeral_public, expand

ATTEMPT_TICKS_MAX: Final = 1000
"""Limits an attempt to 25 seconds, because NATs drop an idle mapping after 30 seconds."""
ASK_TICKS: Final = 4
RESEND_S_MIN: Final = 0.005


class Offer(msgspec.Struct, frozen=True):
    """One side's public key, NAT profile and local addresses."""

    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    profile: NatProfile
    local: tuple[tuple[str, int], ...] = ()


class Signal(msgspec.Struct, frozen=True):
    """A signaling message. Exactly one field is set."""

    offer: Offer | None = None
    method: Method | None = None
    word: PunchSignal | None = None


class PunchSignaling(Protocol):
    """The services that a hole punching attempt needs from the node.

    ``seen`` is the other client's address as the node sees it. If it is "", the attempt must not try to guess that
    client's ports.
    """

    calling: bool
    seen: str
    held_bytes_max: int

    async def places(self) -> tuple[list[str], list[HostPort]]:
        """Return the node's IP addresses and the addresses of the STUN servers."""

    async def method(self, caller: Kind, callee: Kind) -> Method:
        """Choose the punching method to try next. Raises ``RelayError``."""

    def result(self, caller: Kind, callee: Kind, method: Method, opened: bool) -> None:
        """Report the outcome to the node, which uses it to rank the methods."""


class PunchSockets:
    """Implements ``relay.nat.ice.hole_punch.PunchIO`` with real sockets."""

    def __init__(self, sockets: Sockets, owner: PathOwner) -> None:
        self._sockets = sockets
        self._owner = owner

    def send(self, socket: int, datagram: bytes, place: HostPort, life: int) -> None:
        self._sockets.send(socket, datagram, place, life)

    def more(self, count: int) -> range:
        """Open ``count`` more sockets and return their numbers."""
        return self._sockets.add(count)

    def say(self, word: PunchSignal) -> None:
        """Signal the other client through the node."""
        self._owner.signal({"word": word})


class HolePunchPath:
    """A ``DirectPath`` that punches a hole through NATs and then runs an encrypted KCP (reliable UDP) link over it."""

    def __init__(self, runtime: Runtime, signaling: PunchSignaling, owner: PathOwner) -> None:
        self._runtime = runtime
        self._signaling = signaling
        self._owner = owner
        self._private = runtime.random_bytes(KEY_BYTES)
        self._sockets = Sockets(runtime, self._receive)
        self._timers = Timers(runtime)
        self._started_at = runtime.now()
        self._ticks = 0
        self._local: tuple[HostPort, ...] = ()
        self._nat: NatDetector | None = None
        self._own: Offer | None = None
        self._other: Offer | None = None
        self._method: Method | None = None
        self._puncher: HolePuncher | None = None
        self._link: kcp_link.SecureKcpLink | None = None
        self._path: tuple[int, HostPort] | None = None
        self._is_open = False
        self._silent = 0
        self._resend_at: int | None = None
        self._closed = False

    def start(self) -> None:
        """Start NAT detection."""
        self._timers.after("tick", TICK_S, self._tick)
        self._timers.keep("survey", self._runtime.spawn(self._begin()))

    def signalled(self, signal: dict[str, Any]) -> None:
        """Handle a signal from the other client. Raises ``RemoteProtocolError``."""
        try:
            parsed = msgspec.convert(signal, Signal)
        except msgspec.ValidationError as error:
            raise RemoteProtocolError(str(error)) from None
        if parsed.offer is not None and self._other is None:
            self._other = parsed.offer
            if self._signaling.calling and self._own is not None:
                self._timers.keep("plan", self._runtime.spawn(self._plan(self._own.profile, parsed.offer.profile)))
        elif parsed.method is not None and not self._signaling.calling and self._puncher is None:
            self._punch(parsed.method)
        elif parsed.word is not None and self._puncher is not None and self._path is None:
            self._puncher.signal_received(parsed.word)

    def write(self, line: Line) -> bool:
        """Buffer a record until the next ``flush``."""
        assert self._link is not None
        self._link.write(line)
        return True

    def flush(self) -> None:
        """Send buffered data and any retransmissions that are due."""
        if self._closed or self._link is None or self._path is None:
            return
        now = int(self._runtime.now() * 1000)
        try:
            at = self._link.flush(now)
        except RemoteProtocolError:
            self._fail()
            return
        if at is not None and (self._resend_at is None or not now < self._resend_at <= at):
            self._resend_at = at
            self._timers.after("resend", max(RESEND_S_MIN, (at - now) / 1000), self._resend)

    def close(self) -> None:
        """Notify the other client and close the sockets."""
        if not self._closed:
            self._closed = True
            if self._link is not None and self._path is not None:
                self._link.say(kcp_link.END)
            self._timers.stop()
            self._sockets.close()

    # --- finding the path -----------------------------------------------------------------------------------------

    async def _begin(self) -> None:
        try:
            hosts, servers = await self._signaling.places()
            self._sockets.add(1)
        except (RelayError, OSError):  # DNS or sockets are unavailable; the next attempt may succeed.
            self._timers.after("tick", 0, self._fail)
            return
        self._local = self._sockets.local(hosts)
        self._nat = NatDetector(servers, lambda *kind: self._sockets.send(0, *kind), self._runtime.random_bytes)
        self._nat.start()
        self._advance()

    async def _plan(self, own: NatProfile, other: NatProfile) -> None:
        try:
            method = await self._signaling.method(own.kind, other.kind)
            self._owner.signal({"method": method})
            self._punch(method)
        except RelayError:  # The node is unreachable, or the other client's key is invalid.
            self._timers.after("tick", 0, self._fail)

    def _punch(self, method: Method) -> None:
        own, other, calling = self._own, self._other, self._signaling.calling
        if own is None or other is None or self._nat is None:
            raise RemoteProtocolError("a punching method arrived before the offers")
        if method != "dial" and method not in methods_for(*self._kinds()):
            raise RemoteProtocolError(f"the method {method} does not work between these networks")
        secret = agree(self._private, other.key, own.key + other.key if calling else other.key + own.key)

        def side(offer: Offer) -> PeerCandidates:
            return PeerCandidates(
                offer.key[:4].hex(), expand(secret, b"probes" + offer.key, 20), offer.profile, offer.local
            )

        sending, receiving = (expand(secret, b"direct records" + each.key, KEY_BYTES) for each in (own, other))
        self._link = kcp_link.SecureKcpLink(sending, receiving, self._send, self._signaling.held_bytes_max)
        self._method = method
        plan = PunchPlan(calling, method, self._signaling.seen, self._nat.ttl)
        outlets = PunchSockets(self._sockets, self._owner)
        self._puncher = HolePuncher(side(own), side(other), plan, outlets, self._runtime.random_bytes)
        self._puncher.start()

    def _tick(self) -> None:
        self._ticks += 1
        self._timers.after("tick", TICK_S, self._tick)
        if self._link is not None and self._path is not None:
            if not self._ticks % ASK_TICKS:
                self._link.say(kcp_link.ASK)
        elif self._puncher is not None:
            self._puncher.tick()
        elif self._nat is not None and self._own is None:
            self._nat.tick()
        self._advance()

    def _advance(self) -> None:
        """Move to the next phase of the attempt if the current one has finished."""
        puncher = self._puncher
        if self._ticks > ATTEMPT_TICKS_MAX or (puncher is not None and puncher.missed and self._path is None):
            self._fail()
        elif self._own is None and self._nat is not None and self._nat.done:
            self._own = Offer(ephemeral_public(self._private), profile_of(self._nat.seen, self._local), self._local)
            self._owner.signal({"offer": self._own})
        elif puncher is not None and puncher.found is not None and self._signaling.calling and self._path is None:
            self._choose(puncher.found.socket, puncher.found.address)

    def _choose(self, socket: int, address: HostPort) -> None:
        assert self._link is not None
        self._path = socket, address
        self._sockets.keep(socket)
        self._link.say(kcp_link.ASK)

    # --- using it -------------------------------------------------------------------------------------------------

    def _send(self, datagram: bytes) -> None:
        if self._path is not None:
            self._sockets.send(self._path[0], datagram, self._path[1])

    def _receive(self, socket: int, datagram: bytes, source: HostPort) -> None:
        if self._link is None or not datagram.startswith(kcp_link.MARK):
            if self._puncher is not None and self._path is None:
                self._puncher.receive(socket, datagram, source)
            elif self._nat is not None and self._own is None:
                self._nat.receive(datagram, source)
            self._advance()
            return
        payload = self._link.open(datagram)
        if payload is None:
            return
        if self._path is None:
            self._choose(socket, source)
        try:
            lines = self._link.take(payload, int(self._runtime.now() * 1000))
        except RemoteProtocolError:
            self._fail()
            return
        if self._link.ended:
            self._fail()
            return
        if self._link.answered and not self._is_open:
            self._is_open = True
            self._timers.after("tick", BEAT_S, self._keepalive)
            self._report_result(True)
        self._owner.soon()
        if lines and not self._closed:
            self._owner.heard(lines)

    def _resend(self) -> None:
        self._resend_at = None
        self.flush()

    def _keepalive(self) -> None:
        assert self._link is not None
        self._silent = 0 if self._link.answered else self._silent + 1
        self._link.answered = False
        if self._silent >= SILENT_BEATS:
            self._fail()
        else:
            self._link.say(kcp_link.ASK)
            self._timers.after("tick", BEAT_S, self._keepalive)

    def _fail(self) -> None:
        if not self._closed:
            self.close()
            if self._is_open:
                self._owner.broken()
            else:
                self._report_result(False)

    def _kinds(self) -> tuple[Kind, Kind]:
        """Return the NAT kinds of the caller and the callee."""
        own, other = (NatProfile().kind if each is None else each.profile.kind for each in (self._own, self._other))
        return (own, other) if self._signaling.calling else (other, own)

    def _report_result(self, opened: bool) -> None:
        found = self._puncher.found if self._puncher is not None else None
        method = found.method if found is not None else (self._method or "dial").partition("-")[0]
        caller, callee = self._kinds()
        if self._signaling.calling and self._method is not None:
            self._signaling.result(caller, callee, self._method, opened)
        own, other = (caller, callee) if self._signaling.calling else (callee, caller)
        self._owner.tried(AttemptResult(opened, method, self._runtime.now() - self._started_at, own, other))
