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

from collections import Counter
from functools import partial
from typing import Annotated, Any, Final, Protocol

import msgspec
from msgspec import Meta

from relay.client.direct import kcp_link
from relay.client.direct.interfaces import _DOUBTFUL_BEATS, BEAT_S, SILENT_BEATS, AttemptResult, PathOwner
from relay.client.direct.sequencing import Line
from relay.client.direct.sockets import Sockets
from relay.client.direct.timers import Timers
from relay.client.runtime import Runtime
from relay.errors import RelayError, RemoteProtocolError
from relay.nat.ice.hole_punch import HolePuncher, PeerCandidates, PunchPlan, PunchSignal
from relay.nat.ice.nat_detection import TICK_S, Kind, NatDetector, NatProfile, classify_nat, ttl_for_retry
from relay.nat.ice.strategies import Method, methods_for
from relay.nat.ice.stun import HostPort
from relay.util.cycles import weak_callback
from relay.wire._masked_repr import masked_repr
from relay.wire.secure import KEY_BYTES, agree, ephemeral_public, expand

ATTEMPT_TICKS_MAX: Final = 1000
"""Limits an attempt to 25 seconds, because NATs drop an idle mapping after 30 seconds."""
ASK_TICKS: Final = 4
RESEND_S_MIN: Final = 0.005
_PROBE_KEY_BYTES: Final = 20


class Offer(msgspec.Struct, frozen=True):
    """One side's public key, NAT profile and local addresses.

    Attributes:
        proof: The address proof for the profile's public address, if a STUN server has provided one.
        may_guess: False if the callee could not verify the caller's address, and so will not guess its ports.
    """

    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    profile: NatProfile
    local: tuple[tuple[str, int], ...] = ()
    proof: bytes = b""
    may_guess: bool = True

    def __repr__(self) -> str:
        return masked_repr(self, "key")


class Signal(msgspec.Struct, frozen=True):
    """A signaling message: an offer, a word, or a method with the number of times that it has failed."""

    offer: Offer | None = None
    method: Method | None = None
    word: PunchSignal | None = None
    failures: int = 0


class PunchSignaling(Protocol):
    """The services that a hole punching attempt needs from the node.

    ``seen`` is the other client's address as the node sees it. If it is "", the attempt must not try to guess that
    client's ports.
    """

    calling: bool
    seen: str
    held_bytes_max: int
    call_id: str
    failures_by_method: Counter[Method]

    async def verify_peer_host(self, host: str, proof: bytes) -> bool:
        """Return whether the node vouches that ``host`` is the other client's, so that its ports may be guessed."""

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

    def __init__(
        self, runtime: Runtime, signaling: PunchSignaling, owner: PathOwner, *, _loopback_only: bool = False
    ) -> None:
        self._runtime = runtime
        self._signaling = signaling
        self._owner = owner
        self._private_key = runtime.random_bytes(KEY_BYTES)
        self._sockets = Sockets(runtime, self._receive, _loopback_only=_loopback_only)
        self._timers = Timers(runtime)
        self._started_at = runtime.now()
        self._ticks = 0
        self._local_addresses: tuple[HostPort, ...] = ()
        self._nat_detector: NatDetector | None = None
        self._own_offer: Offer | None = None
        self._peer_offer: Offer | None = None
        self._verified_peer_host: str | None = None
        """The host whose ports may be guessed, "" if there is none, or None until the peer's offer has been checked."""
        self._method: Method | None = None
        self._puncher: HolePuncher | None = None
        self._link: kcp_link.SecureKcpLink | None = None
        self._path: tuple[int, HostPort] | None = None
        self._is_open = False
        self._missed_keepalives = 0
        self._resend_at: int | None = None
        self._closed = False

    def start(self) -> None:
        """Start NAT detection."""
        self._timers.after("tick", TICK_S, self._tick)
        self._timers.keep("survey", self._runtime.spawn(self._start_nat_detection()))

    def signalled(self, signal: dict[str, Any]) -> None:
        """Handle a signal from the other client. Raises ``RemoteProtocolError``."""
        try:
            parsed = msgspec.convert(signal, Signal)
        except msgspec.ValidationError as error:
            raise RemoteProtocolError(str(error)) from None

        if parsed.offer is not None and self._peer_offer is None:
            self._peer_offer = parsed.offer
            self._timers.keep("plan", self._runtime.spawn(self._handle_offer(parsed.offer)))
        elif parsed.method is not None and not self._signaling.calling and self._puncher is None:
            self._start_punching(parsed.method, parsed.failures)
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

        now_ms = int(self._runtime.now() * 1000)
        try:
            resend_at = self._link.flush(now_ms)
        except RemoteProtocolError:
            self._fail()
            return

        if resend_at is not None and (self._resend_at is None or not now_ms < self._resend_at <= resend_at):
            self._resend_at = resend_at
            self._timers.after("resend", max(RESEND_S_MIN, (resend_at - now_ms) / 1000), self._resend)

    def close(self) -> None:
        """Notify the other client and close the sockets."""
        if not self._closed:
            self._closed = True
            if self._link is not None and self._path is not None:
                self._link.say(kcp_link.END)
            self._timers.stop()
            self._sockets.close()
            if self._link is not None:
                self._link.send = weak_callback(self._send)

    # --- finding the path -----------------------------------------------------------------------------------------

    async def _start_nat_detection(self) -> None:
        try:
            hosts, servers = await self._signaling.places()
            self._sockets.add(1)
        except RelayError, OSError:  # DNS or sockets are unavailable; the next attempt may succeed.
            self._timers.after("tick", 0, self._fail)
            return

        self._local_addresses = self._sockets.host_candidates(hosts)
        self._nat_detector = NatDetector(
            servers,
            partial(self._sockets.send, 0),
            self._runtime.random_bytes,
            self._signaling.call_id.encode(),
        )
        self._nat_detector.start()
        self._advance()

    async def _handle_offer(self, offer: Offer) -> None:
        external = offer.profile.outside
        if external is not None and await self._signaling.verify_peer_host(external[0], offer.proof):
            self._verified_peer_host = external[0]
        else:
            self._verified_peer_host = ""

        if self._signaling.calling and self._own_offer is not None:
            await self._choose_method(self._own_offer, offer)

    async def _choose_method(self, own: Offer, other: Offer) -> None:
        try:
            method = await self._signaling.method(own.profile.kind, other.profile.kind)
            both_may_guess = self._verified_peer_host and other.may_guess
            if method.startswith("birthday") and not both_may_guess:
                method = "dial"
            failures = self._signaling.failures_by_method[method]
            self._owner.signal({"method": method, "failures": failures})
            self._start_punching(method, failures)
        except RelayError:  # The node is unreachable, or the other client's key is invalid.
            self._timers.after("tick", 0, self._fail)

    def _start_punching(self, method: Method, failures: int) -> None:
        own = self._own_offer
        other = self._peer_offer
        is_caller = self._signaling.calling
        if own is None or other is None or self._nat_detector is None:
            raise RemoteProtocolError("a punching method arrived before the offers")
        if method != "dial" and method not in methods_for(*self._nat_kinds()):
            raise RemoteProtocolError(f"the method {method} does not work between these networks")

        public_keys = own.key + other.key if is_caller else other.key + own.key
        secret = agree(self._private_key, other.key, public_keys)

        def candidates_of(offer: Offer) -> PeerCandidates:
            username = offer.key[:4].hex()
            probe_key = expand(secret, b"probes" + offer.key, _PROBE_KEY_BYTES)
            return PeerCandidates(username, probe_key, offer.profile, offer.local)

        send_key = expand(secret, b"direct records" + own.key, KEY_BYTES)
        receive_key = expand(secret, b"direct records" + other.key, KEY_BYTES)
        self._link = kcp_link.SecureKcpLink(send_key, receive_key, self._send, self._signaling.held_bytes_max)

        self._method = method
        ttl = ttl_for_retry(self._nat_detector.ttl, failures)
        plan = PunchPlan(is_caller, method, self._verified_peer_host or "", ttl)
        sockets = PunchSockets(self._sockets, self._owner)
        self._puncher = HolePuncher(candidates_of(own), candidates_of(other), plan, sockets, self._runtime.random_bytes)
        self._puncher.start()

    def _tick(self) -> None:
        self._ticks += 1
        self._timers.after("tick", TICK_S, self._tick)
        if self._link is not None and self._path is not None:
            if not self._ticks % ASK_TICKS:
                self._link.say(kcp_link.ASK)
        elif self._puncher is not None:
            self._puncher.tick()
        elif self._nat_detector is not None and self._own_offer is None:
            self._nat_detector.tick()
        self._advance()

    def _advance(self) -> None:
        """Move to the next phase of the attempt if the current one has finished."""
        puncher = self._puncher
        has_punch_failed = puncher is not None and puncher.has_failed and self._path is None
        if self._ticks > ATTEMPT_TICKS_MAX or has_punch_failed:
            self._fail()
        elif self._own_offer is None and self._nat_detector is not None and self._nat_detector.done:
            if self._signaling.calling or self._verified_peer_host is not None:
                self._send_offer(self._nat_detector)
        elif puncher is not None and puncher.result is not None and self._signaling.calling and self._path is None:
            self._select_path(puncher.result.socket, puncher.result.address)

    def _send_offer(self, detector: NatDetector) -> None:
        profile = classify_nat(detector.mapped_addresses, self._local_addresses)
        public_host = "" if profile.outside is None else profile.outside[0]
        self._own_offer = Offer(
            key=ephemeral_public(self._private_key),
            profile=profile,
            local=self._local_addresses,
            proof=detector.proofs_by_host.get(public_host, b""),
            may_guess=self._verified_peer_host != "",
        )
        self._owner.signal({"offer": self._own_offer})

    def _select_path(self, socket: int, address: HostPort) -> None:
        assert self._link is not None
        self._path = socket, address
        self._sockets.keep(socket)
        self._link.say(kcp_link.ASK)

    # --- using it -------------------------------------------------------------------------------------------------

    def _send(self, datagram: bytes) -> None:
        if self._path is not None:
            socket, address = self._path
            self._sockets.send(socket, datagram, address)

    def _receive(self, socket: int, datagram: bytes, source: HostPort) -> None:
        if self._link is None or not datagram.startswith(kcp_link.MARK):
            if self._puncher is not None and self._path is None:
                self._puncher.receive(socket, datagram, source)
            elif self._nat_detector is not None and self._own_offer is None:
                self._nat_detector.receive(datagram, source)
            self._advance()
            return

        payload = self._link.open(datagram)
        if payload is None:
            return
        if self._path is None:
            self._select_path(socket, source)

        try:
            records = self._link.take(payload, int(self._runtime.now() * 1000))
        except RemoteProtocolError:
            self._fail()
            return
        if self._link.ended:
            self._fail()
            return

        if self._link.answered and not self._is_open:
            self._is_open = True
            self._timers.after("tick", BEAT_S, self._keepalive)
            self._report_result(opened=True)
        self._owner.soon()
        if records and not self._closed:
            self._owner.heard(records)

    def _resend(self) -> None:
        self._resend_at = None
        self.flush()

    def _keepalive(self) -> None:
        assert self._link is not None
        self._missed_keepalives = 0 if self._link.answered else self._missed_keepalives + 1
        self._link.answered = False
        if self._missed_keepalives == _DOUBTFUL_BEATS:
            self._owner.probe_node()
        if self._missed_keepalives >= SILENT_BEATS:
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
                self._report_result(opened=False)

    def _nat_kinds(self) -> tuple[Kind, Kind]:
        """Return the NAT kinds of the caller and the callee."""
        unknown = NatProfile().kind
        own = unknown if self._own_offer is None else self._own_offer.profile.kind
        other = unknown if self._peer_offer is None else self._peer_offer.profile.kind
        return (own, other) if self._signaling.calling else (other, own)

    def _report_result(self, opened: bool) -> None:
        method = (self._method or "dial").partition("-")[0]
        if self._puncher is not None and self._puncher.result is not None:
            method = self._puncher.result.method

        caller, callee = self._nat_kinds()
        if self._signaling.calling and self._method is not None:
            self._signaling.result(caller, callee, self._method, opened)
        own, other = (caller, callee) if self._signaling.calling else (callee, caller)
        self._owner.tried(AttemptResult(opened, method, self._runtime.now() - self._started_at, own, other))
