"""The client's connection state machine: connecting, handshake, heartbeats, resume and close. It does no I/O.

The states are:

- ``idle``: ``start`` has not been called yet.
- ``token``: Waiting for a token from the application. Next is ``connecting``.
- ``connecting``: Opening transports. Next is ``greeting`` if one reaches the server, or ``waiting`` if they all fail.
- ``greeting``: Waiting for the handshake response. Next is ``ready``, or ``waiting`` if the server rejects the client.
  If the transport is lost or times out, next is ``connecting`` if another one can be tried, and otherwise ``waiting``.
- ``ready``: The session is open. Next is ``waiting`` if the connection is lost, goes silent or is closed by the server.
- ``waiting``: Pausing before a reconnect. Next is ``token`` or ``connecting``.

The client's handshake request is called the *hello*, the server's response is the *welcome*, and a close frame is a
*goodbye*.

From any state, the connection moves to ``closed`` when ``finish`` is called, when a goodbye forbids reconnecting, or
when no attempts remain. The ``token`` state is entered only if the application has a token callback and there is no
valid token.

Attempts are numbered, and events from old attempts are ignored. In ``connecting``, one attempt per transport may be
running (``relay.client.protocol.connect_race``). Section numbers refer to ``docs/reference/protocol.md``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from relay.client.options import ClientOptions, Identity
from relay.client.protocol._probe_timeout import _ProbeTimeout
from relay.client.protocol.connect_race import ConnectRace
from relay.client.protocol.credentials import _SIGNED_OUT, Credentials
from relay.client.protocol.effects import Changed, Closed, Effect, Gap, Hangup, Send
from relay.client.protocol.heartbeat import HeartbeatMonitor
from relay.client.protocol.reconnect import Address, ReconnectPolicy
from relay.client.protocol.resume_buffer import ResumeBuffer
from relay.client.protocol.send_queue import SendQueue
from relay.errors import (
    BadBody,
    ConnectionClosed,
    Expired,
    FrameTooLarge,
    RelayError,
    RemoteProtocolError,
    Unauthenticated,
    Unavailable,
    Unsupported,
)
from relay.util.backoff import Backoff
from relay.util.cycles import weak_proxy
from relay.wire import handshake, kinds
from relay.wire.job_tracking import JOBS_FEATURE
from relay.wire.message import Fields, Message, is_loose
from relay.wire.size_limits import DATAGRAM_LIMIT, NODE_LIMIT

CLIENT_NAME = "relay-python/1"
IDLE_FACTOR = 2.5  # Section 7: close after this many heartbeat intervals of silence.
_FIRST_TOKEN_RETRY_S = 0.5
_INF = float("inf")
_ERROR_OF_REASON: dict[int, type[RelayError]] = {
    kinds.UNAUTHORIZED: Unauthenticated,
    kinds.EXPIRED: Expired,
    kinds.REVOKED: Expired,
    kinds.TOO_LARGE: FrameTooLarge,
    kinds.VERSION_MISMATCH: Unsupported,
}
_STAY_S_MIN = 1.0
_STAY_S_MAX = 30.0
"""The bounds of the time for which the client keeps a connection before it switches servers voluntarily."""
_TOKEN_REJECTED_REASONS = frozenset({kinds.UNAUTHORIZED, kinds.EXPIRED, kinds.REVOKED})


class CannotConnect(Unavailable):
    """No server address could be reached, or every server temporarily rejected the client."""


class _ResumeKey(NamedTuple):
    """Identifies the session to resume, and proves that it belongs to this client."""

    session: str
    secret: str

    def __repr__(self) -> str:
        return f"_ResumeKey(session={self.session!r})"


class ConnectionDelegate(Protocol):
    """Receives the session events of a ``ClientConnection``."""

    def fresh(self, welcome: handshake.Welcome, now: float) -> None:
        """Restore the client's state in a new session. Frames sent by this method precede those already queued."""

    def resumed(self, welcome: handshake.Welcome, now: float) -> None:
        """Called when the session has been resumed."""

    def frame(self, message: Message, now: float) -> None:
        """Handle a session frame. May raise ``RemoteProtocolError``."""

    def left_out(self, now: float) -> None:
        """Called when the server reports that it dropped frames."""

    def ended(self, error: RelayError | None) -> None:
        """Called when the client has closed permanently."""


class ClientConnection:
    """Keeps one client connected. ``state`` is one of the states that the module's docstring lists."""

    def __init__(
        self,
        policy: ReconnectPolicy,
        identity: Identity,
        options: ClientOptions,
        outbound: SendQueue,
        effects: list[Effect],
        delegate: ConnectionDelegate,
        instance: str = "",
    ) -> None:
        self.state = "idle"
        self.attempt = 0
        self.welcome: handshake.Welcome | None = None
        self._delegate = delegate
        self._policy = policy
        self._identity = identity
        self._instance = instance
        self._options = options
        self._outbound = outbound
        self._effects = effects
        self._deadline = _INF
        self._first_token_deadline = _INF
        self._race = ConnectRace(policy.address, options, effects)
        self._resume_key: _ResumeKey | None = None
        self.credentials = Credentials(identity, effects)
        self._heartbeat = HeartbeatMonitor()
        self._probe_timeout = _ProbeTimeout()
        self._is_ack_requested = False
        self._ping_seq = 0
        self._welcomed_at = 0.0
        self._lost_at: float | None = None
        self._stay = Backoff(_STAY_S_MIN, _STAY_S_MAX)
        self._suspects_outage = False
        """Whether the last connection fell silent, and no server has responded since."""

    # --- events from the I/O layer ----------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Start connecting."""
        assert self.state == "idle"
        self._first_token_deadline = now + self._options.connect_timeout_s
        self._open(now)

    def connected(self, attempt: int, now: float, reached: bool = True) -> None:
        """Handle an opened transport by sending the hello.

        ``reached`` says whether the server has responded on this transport. If it is False, call this method a second
        time, with True, when the server responds. The hello is sent only once.
        """
        race = self._race
        address = race.running.get(attempt)
        hello_sent = attempt in race.greeted
        if address is None or (hello_sent and not reached):
            return

        if reached:
            race.win(attempt)
            self._suspects_outage = False
            self.attempt = attempt
            self.state = "greeting"
            self._outbound.form = address.form
            self._outbound.apart = address.apart
        else:
            race.greeted.add(attempt)
        if not hello_sent:
            hello = self._build_hello(address)
            self._effects.append(Send(hello, 0 if reached else attempt))

    def _build_hello(self, address: Address) -> Message:
        identity = self._identity
        options = self._options
        resume_buffer = self._outbound.ledger
        resume = None
        if self._resume_key is not None and resume_buffer is not None:
            resume = handshake.Resume(*self._resume_key, resume_buffer.received)

        supported = (
            ("resume", options.resume),
            ("renew", True),
            (JOBS_FEATURE, True),
            ("operate", options.operates),
            (handshake.STOP_NOTICE_FEATURE, options.stop_notice),
            (handshake.BIND_FEATURE, True),
            (handshake.AWAIT_BIND_FEATURE, self.welcome is not None),
        )
        hello = handshake.Hello(
            # An operator's tool must also reach the node that it is about to upgrade.
            version=kinds.VERSION if options.operates else kinds.LATEST_VERSION,
            realm=identity.realm,
            user=identity.user,
            device=identity.device,
            password=identity.password,
            token=self.credentials.token,
            resume=resume,
            features=tuple(name for name, enabled in supported if enabled),
            filters=options.filters,
            heartbeat_ms=int((options.heartbeat_s or address.heartbeat_s) * 1000),
            client=CLIENT_NAME,
            info=identity.info,
            instance=self._instance,
        )
        return handshake.write(kinds.HELLO, hello)

    def told(self, attempt: int, places: Sequence[str], now: float) -> None:
        """Handle the IP addresses found for an attempt, or a "port unreachable" error.

        ``places`` lists the host's IP addresses, the first of which is being tried. An empty list means that the
        network reported the port as unreachable.
        """
        if places:
            self._race.spread(attempt, places, now)
        elif attempt == self.attempt and self.state == "ready" and self._heartbeat.doubt(now):
            self.ping()

    def received(self, attempt: int, messages: list[Message], now: float) -> None:
        """Handle data from a transport. ``messages`` is empty if the data did not complete a frame."""
        if attempt in self._race.greeted:
            self.connected(attempt, now)
        if attempt != self.attempt or self.state not in ("greeting", "ready"):
            return

        self._heartbeat.heard(now)
        is_ack_due = False
        try:
            for message in messages:
                if message.kind < kinds.SESSION_KIND_MIN:
                    self._handle_control_frame(message, now)
                elif self.state == "ready":
                    self._heartbeat.reset_ping_interval()
                    resume_buffer = self._outbound.ledger
                    out_of_band = self._outbound.apart
                    if resume_buffer is not None and not (out_of_band and is_loose(message, out_of_band)):
                        is_ack_due |= resume_buffer.heard(message)
                    self._delegate.frame(message, now)
                else:
                    raise RemoteProtocolError(f"{message.describe()} before the welcome")
                if self.state not in ("greeting", "ready"):
                    return
        except (RemoteProtocolError, BadBody) as error:
            self.failed(attempt, error, now)
            return

        if is_ack_due:
            self._send_heartbeat(kinds.PONG)

    def failed(self, attempt: int, error: RelayError, now: float) -> None:
        """Handle a protocol violation by the server.

        The session is discarded, because the server might send the invalid frame again if the session were resumed.
        """
        if attempt != self.attempt or self.state not in ("greeting", "ready"):
            return

        goodbye = handshake.Goodbye(kinds.PROTOCOL, "protocol", text=str(error))
        self._effects.append(Send(handshake.write(kinds.GOODBYE, goodbye)))
        self._resume_key = None
        self._effects.append(Hangup(attempt, abort=False))
        self._retry(f"the server broke the protocol: {error}", now)

    def lost(self, attempt: int, reason: str, now: float) -> None:
        """Handle a transport that was lost or could not be opened."""
        was_racing = attempt in self._race.running
        if was_racing:
            self._race.out(attempt, reason)
        if was_racing or (attempt == self.attempt and self.state in ("greeting", "ready")):
            self._retry(reason, now)

    def token(self, token: str, now: float) -> None:
        """Accept a new token from the application."""
        self.credentials.made(token)
        if self.state == "token":
            self._open(now)

    def token_failed(self, error: RelayError, now: float) -> None:
        """Handle a failed token callback. ``Unauthenticated`` and ``Denied`` close the client; others are retried."""
        self.credentials.not_made()
        if isinstance(error, _SIGNED_OUT) and self.state != "closed":
            self.finish(error)
        elif self.state == "token":
            if self.welcome is None and now + _FIRST_TOKEN_RETRY_S < self._first_token_deadline:
                # No address has been tried yet, so this does not count towards connect_rounds_max.
                self.state = "waiting"
                self._deadline = now + _FIRST_TOKEN_RETRY_S
            else:
                self._retry(f"no token: {error}", now)

    # --- time -----------------------------------------------------------------------------------------------------

    def next_wake(self) -> float:
        """Return when ``wake`` should next be called."""
        if self.state == "ready":
            return self._heartbeat.next()
        if self.state in ("connecting", "greeting"):
            return min(self._race.deadline, self._race.next_at)
        return self._deadline

    def wake(self, now: float) -> None:
        """Handle any expired timeout."""
        if now < self.next_wake():
            return

        if self.state == "waiting":
            self._open(now)
        elif self.state == "token":
            self._retry("the token callback returned nothing in time", now)
        elif self.state == "connecting" and now < self._race.deadline:
            self._race.begin(now)
            self.attempt = self._race.attempt
        elif self.state in ("connecting", "greeting"):
            problem = "no connection" if self.state == "connecting" else "no welcome"
            reason = f"{problem} within {self._options.connect_timeout_s:g} s"
            if self.state == "greeting":
                self._effects.append(Hangup(self.attempt, abort=True))
            self._race.give_up(reason)
            self._retry(reason, now)
        elif self.state == "ready":
            self._handle_silence(now)

    def _handle_silence(self, now: float) -> None:
        """Send a ping, or reconnect if the previous one has timed out."""
        heartbeat = self._heartbeat
        if heartbeat.is_probe_wanted:
            assert self._outbound.ledger is not None
            heartbeat.start_probe(now, self._probe_timeout.seconds(self._outbound.ledger.kept_bytes, now))
            self.ping()
        elif heartbeat.ask(now):
            self.ping()
        elif not heartbeat.extend_after_stall(now):
            self._probe_timeout.record_failure(now)
            self._suspects_outage = True
            goodbye = handshake.Goodbye(kinds.IDLE, "idle", reconnect=True)
            self._effects.append(Send(handshake.write(kinds.GOODBYE, goodbye)))
            self._effects.append(Hangup(self.attempt, abort=True))
            self._retry(f"the server sent nothing for {now - heartbeat.heard_at:.1f} s", now)

    # --- called by the session layer --------------------------------------------------------------------------------

    def ping(self) -> None:
        """Send a ping. The server's pong also acknowledges the frames that it has received."""
        self._ping_seq = self._ping_seq % 0xFFFF_FFFF + 1
        self._send_heartbeat(kinds.PING, self._ping_seq)

    def probe(self) -> None:
        """Request an acknowledgement from the server, unless such a request is already pending."""
        if self.state == "ready" and not self._is_ack_requested:
            self._is_ack_requested = True
            self.ping()

    def expect_traffic(self) -> bool:
        """Request a probe at the next silence, and return whether that changes ``next_wake``.

        A session that cannot be resumed is not probed, because a false alarm would end it.
        """
        if self.state != "ready" or self._outbound.ledger is None:
            return False
        return self._heartbeat.expect_traffic()

    def switch_server(self, reason: str, now: float) -> None:
        """Reconnect to the next address, if there is one, because this server cannot do what the client needs.

        All servers may have the same problem, so the client stays longer with each one that it tries.
        """
        if self.state != "ready" or len(self._policy.addresses) < 2:
            return
        connected_s = now - self._welcomed_at
        if connected_s < self._stay.delay_s:
            return
        if connected_s > 2 * _STAY_S_MAX:
            self._stay.reset()
        else:
            self._stay.increase()

        self._policy.skip_address()
        self._effects.append(Hangup(self.attempt, abort=True))
        self._retry(reason, now)

    def restart_session(self, reason: str, now: float) -> None:
        """End the session, ignore its remaining frames, and reconnect."""
        self._effects.append(Send(handshake.write(kinds.GOODBYE, handshake.Goodbye(kinds.NORMAL, "normal"))))
        self._effects.append(Hangup(self.attempt, abort=False))
        self._resume_key = None
        self._retry(reason, now)

    def finish(self, error: RelayError | None = None) -> None:
        """Send a goodbye and close permanently."""
        # A hello may have opened a session already, which would wait for a resume if it got no goodbye.
        goodbye = handshake.write(kinds.GOODBYE, handshake.Goodbye(kinds.NORMAL, "normal"))
        self._effects.extend(Send(goodbye, attempt) for attempt in self._race.greeted)
        if self.state in ("greeting", "ready"):
            self._effects.append(Send(goodbye))
            self._effects.append(Hangup(self.attempt, abort=False))
        self._close(error)

    # --- internals --------------------------------------------------------------------------------------------------

    def _open(self, now: float) -> None:
        self._deadline = now + self._options.connect_timeout_s
        if self.credentials.missing(now):
            self.state = "token"
            self.credentials.want()
            return

        self.state = "connecting"
        self._race.open(self._policy.ways(now), now, again=self._suspects_outage)
        self.attempt = self._race.attempt

    def _handle_control_frame(self, message: Message, now: float) -> None:
        kind = message.kind
        if kind == kinds.PING:
            self._send_heartbeat(kinds.PONG, message.seq)
        if kind in (kinds.PING, kinds.PONG):
            self._handle_frame_counts(message, now)
        elif kind == kinds.WELCOME and self.state == "greeting":
            self._handle_welcome(handshake.read(message, handshake.Welcome), now)
        elif kind == kinds.GOODBYE:
            self._handle_goodbye(handshake.read(message, handshake.Goodbye), now)
        elif kind in kinds.KINDS:
            raise RemoteProtocolError(f"{message.describe()} in the state {self.state}")

    def _handle_frame_counts(self, message: Message, now: float) -> None:
        """Apply the numbers of skipped and received frames that a ping or pong carries."""
        if self.state != "ready":
            return

        resume_buffer = self._outbound.ledger
        skipped = message.get(kinds.SKIPPED)
        if skipped is not None:
            if resume_buffer is not None:
                resume_buffer.skip(skipped)
            self._effects.append(Gap(skipped))
            self._delegate.left_out(now)

        received = message.get(kinds.RECEIVED)
        if received is not None and resume_buffer is not None:
            self._is_ack_requested = False
            bytes_before = resume_buffer.kept_bytes
            if resume_buffer.acknowledge(received):
                self._probe_timeout.record_acknowledgement(bytes_before - resume_buffer.kept_bytes, now)
                self._outbound.flush(now)

    def _handle_welcome(self, welcome: handshake.Welcome, now: float) -> None:
        address = self._race.way
        outbound = self._outbound
        is_same_session = self._resume_key is not None and welcome.session == self._resume_key.session
        if welcome.resumed and (not is_same_session or outbound.ledger is None):
            raise RemoteProtocolError("the server resumed a session that the client did not ask for")

        self._lost_at = None
        self._welcomed_at = now
        expires_in_ms = welcome.expires_in_ms
        self.credentials.accepted(None if expires_in_ms is None else now + expires_in_ms / 1000)
        heartbeat_s = welcome.heartbeat_ms / 1000 or _INF
        self._heartbeat = HeartbeatMonitor(now, heartbeat_s, IDLE_FACTOR, datagrams=address.heartbeat_s > 0)
        self._is_ack_requested = False

        self._policy.answered(address, now)
        self._policy.learn(welcome.addresses)
        limits = (
            (welcome.limits.frame_bytes_max, welcome.limits.frame_limit_name or NODE_LIMIT),
            (address.frame_bytes_max, DATAGRAM_LIMIT),
        )
        outbound.frame_bytes_max, outbound.limit_name = min(
            ((size, name) for size, name in limits if size), default=(0, "")
        )

        self.state = "ready"
        if welcome.resumed:
            assert self._resume_key is not None
            self._effects.append(Changed("ready", address, resumed=True))
            self.welcome = welcome
            self._resume_key = _ResumeKey(welcome.session, welcome.secret or self._resume_key.secret)
            outbound.resume(welcome.received, now)
            self._delegate.resumed(welcome, now)
            return

        resumable = self._options.resume and "resume" in welcome.features and welcome.secret != ""
        lost = outbound.renew(ResumeBuffer(welcome.resume_ack_bytes // 2) if resumable else None)
        self.welcome = welcome
        self._resume_key = _ResumeKey(welcome.session, welcome.secret) if resumable else None
        self._effects.append(Changed("ready", address, resumed=False, lost=lost))
        self._delegate.fresh(welcome, now)
        outbound.restore(now)

    def _handle_goodbye(self, goodbye: handshake.Goodbye, now: float) -> None:
        name, _ = kinds.CLOSE_REASONS.get(goodbye.reason, (goodbye.name or str(goodbye.reason), False))
        reason = f"the server closed the connection ({name})"
        if goodbye.text:
            reason += f": {goodbye.text}"
        if goodbye.reason == kinds.VERSION_MISMATCH:
            reason += "; this client needs a node of relay 2"
        if goodbye.received is not None and self.state == "ready" and self._outbound.ledger is not None:
            self._outbound.ledger.acknowledge_last(goodbye.received)
        self._effects.append(Hangup(self.attempt, abort=False))

        reconnect = goodbye.reconnect
        if goodbye.reason == kinds.UNAUTHORIZED and reconnect:
            # The user was revoked a moment ago. A later token can work, but this one never will.
            if self.credentials.discard() and (self.welcome is not None or now < self._first_token_deadline):
                self._retry_with_later_token(reason, now, goodbye)
                return
            reconnect = False
        if self.state == "ready":
            self.credentials.fresh = False  # The goodbye is about the session's token, not one that is replacing it.
        if goodbye.reason in _TOKEN_REJECTED_REASONS and self.credentials.refused(is_login=self.state != "ready"):
            self._resume_key = None
            reconnect = True
        if reconnect:
            self._retry(reason, now, goodbye)
        else:
            self._close(_ERROR_OF_REASON.get(goodbye.reason, ConnectionClosed)(reason))

    def _retry_with_later_token(self, reason: str, now: float, goodbye: handshake.Goodbye) -> None:
        """Try the same address again after the server's delay. This is no failed round, and causes no backoff."""
        delay = max(goodbye.reconnect_after_ms / 1000, _FIRST_TOKEN_RETRY_S)
        self._resume_key = None
        self._outbound.detach()
        self.state = "waiting"
        self._deadline = now + delay
        self._effects.append(Changed("waiting", self._race.way, reason=reason, wait_s=delay))

    def _retry(self, reason: str, now: float, goodbye: handshake.Goodbye | None = None) -> None:
        options = self._options
        address = self._race.way
        if self.state in ("connecting", "greeting") and goodbye is None:
            if self.state == "greeting":
                self._race.out(self.attempt, reason)
            reason = self._race.proceed(now)
            self.attempt = self._race.attempt
            if not reason:
                self.state = "connecting"
                return

        self.credentials.fresh = False  # The token may expire before the next attempt, so its rejection is not final.
        self._outbound.detach()
        if self._lost_at is None:
            self._lost_at = now
        delay = self._plan_reconnect(goodbye, now)

        if self.welcome is None and 0 < options.connect_rounds_max <= self._policy.rounds:
            self._close(CannotConnect(f"cannot connect to {address}: {reason}"))
        elif self.welcome is not None and 0 < options.reconnect_timeout_s <= now + delay - self._lost_at:
            self._close(
                ConnectionClosed(
                    f"connection lost; no new one within {options.reconnect_timeout_s:g} s (reconnect_timeout_s): "
                    f"{reason}"
                )
            )
        else:
            self.state = "waiting"
            self._deadline = now + delay
            self._effects.append(Changed("waiting", address, reason=reason, wait_s=delay))
            if delay <= 0:
                self._open(now)

    def _plan_reconnect(self, goodbye: handshake.Goodbye | None, now: float) -> float:
        """Report the failure to the reconnect policy, and return the delay in seconds before the next attempt."""
        wait_s = goodbye.reconnect_after_ms / 1000 if goodbye else 0.0
        redirect_url = goodbye.reconnect_to if goodbye else ""
        if self.state == "ready":
            return self._policy.dropped(now - self._welcomed_at, wait_s, redirect_url)
        if wait_s or redirect_url:
            return self._policy.redirected(wait_s, redirect_url)
        return self._policy.failed()

    def _close(self, error: RelayError | None) -> None:
        self._race.give_up("closed")
        self.state = "closed"
        self._deadline = _INF
        self._outbound.detach()
        self._delegate.ended(error)
        self._delegate = weak_proxy(self._delegate)  # It owns this connection.
        self._effects.append(Closed(error))

    def _send_heartbeat(self, kind: int, seq: int = 0) -> None:
        """Send a ping or pong that acknowledges the frames received so far."""
        resume_buffer = self._outbound.ledger
        fields: Fields | None = None
        if resume_buffer is not None and self.state == "ready":
            fields = resume_buffer.report()
        self._effects.append(Send(Message(kind, seq=seq, fields=fields)))
