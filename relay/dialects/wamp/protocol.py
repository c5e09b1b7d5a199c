"""The state machine of a WAMP client connection.

waiting ──HELLO──▶ challenged ──AUTHENTICATE──▶ checking ──welcome──▶ open ──GOODBYE──▶ closed
            └────────── anonymous ────────────────▲          (ABORT is allowed before open)
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Final

import msgspec

from relay.dialects.base import (
    DialectProtocol,
    DialectScheduler,
    ListenerSettings,
    OversizeHandler,
    SessionState,
    SharedEncoding,
)
from relay.dialects.challenge_auth import AuthChallenge
from relay.dialects.wamp import codes, errors, originals, serializers
from relay.dialects.wamp import messages as m
from relay.dialects.wamp.autobahn_python import find_decoding_error, find_map_key_error
from relay.dialects.wamp.broker import NOTHING, Broker, Requested
from relay.dialects.wamp.dealer import Dealer
from relay.dialects.wamp.encoded_message import FOR_AUTOBAHN_PYTHON, MESSAGE, STRICT_MAP_KEYS, EncodedMessage
from relay.dialects.wamp.handshake import ENCRYPTED, PASSED_THROUGH, Handshake, HandshakeAborted
from relay.dialects.wamp.oversized import answered_invocation
from relay.dialects.wamp.passthru import BARE, passthru_options_of
from relay.dialects.wamp.requests import CODES, PendingRequests
from relay.dialects.wamp.session_procedures import EventHistoryResult, SessionProcedures
from relay.dialects.wamp.session_state import WampSessionState
from relay.dialects.wamp.uris import ESCAPED, SPELLINGS, wamp_id_of
from relay.errors import BadBody, FrameTooLarge, RemoteProtocolError, Unauthenticated, Unavailable
from relay.util.cycles import weak_proxy
from relay.wire import kinds
from relay.wire.contracts import LOGOUT
from relay.wire.handshake import Goodbye, Login, Welcome, read, write
from relay.wire.message import Fields, Message
from relay.wire.size_limits import describe_excess
from relay.wire.websocket import MESSAGE_TOO_BIG

WAITING: Final = 0
CHALLENGED: Final = 1
CHECKING: Final = 2
OPEN: Final = 3
CLOSED: Final = 4

CLOSE_URIS: Final[dict[int, str]] = {
    kinds.NORMAL: "wamp.close.normal",
    kinds.PROTOCOL: errors.PROTOCOL_VIOLATION,
    kinds.TOO_LARGE: errors.PROTOCOL_VIOLATION,
    kinds.UNAUTHORIZED: errors.AUTHENTICATION_FAILED,
    kinds.EXPIRED: errors.AUTHENTICATION_FAILED,
}
KILLED: Final = "wamp.close.killed"
NO_GOODBYE: Final = "-"
NORMAL_CLOSURE: Final = 1000
GOING_AWAY: Final = 1001


class WampProtocol(DialectProtocol, OversizeHandler):
    """The state machine of one WAMP connection. Subclasses set ``serializer``.

    Attributes:
        session_state: The session state, if the client can resume its session.
        spelling: How the client writes names as URIs. Neither a reload nor resuming the session changes that.
        shared_event_form: The form in which this client can receive events that were encoded once for all clients
            (``MESSAGE`` or ``FRAME``), or 0 if it cannot.
    """

    declines = True
    wills_change = True
    implies_no_count = True
    shared_event_form = MESSAGE

    serializer: ClassVar[serializers.Serializer]
    own_pings: ClassVar[bool] = False
    """Whether pings are WAMP messages instead of the transport's."""

    def __init_subclass__(cls) -> None:
        """Give a subclass the same ``encoding`` number as its parent, unless the subclass overrides ``encode``.

        Protocols with the same number share encoded messages.
        """
        inherited = cls.encoding
        super().__init_subclass__()
        if "encode" not in cls.__dict__:
            cls.encoding = inherited

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self.session_state: WampSessionState | None = None
        self.passthru_schemes: frozenset[str] = frozenset()
        """The features that the client announced for receiving payloads that the router does not decode.

        WAMP calls this payload passthru. The features determine which kinds of opaque payload the client accepts.
        """
        self.state = WAITING
        self.spelling = SPELLINGS[setting.listener.wamp.uris]
        self.pings = True
        """Whether the client answers pings. If it does not, it has no idle timeout."""
        self.broker = Broker(self)
        self.dealer = Dealer(self)
        self.session_procedures = SessionProcedures(self)
        self._handshake = Handshake(setting.listener)
        self._abort_uri = ""
        self.requests = PendingRequests()
        self._resumable = False
        self._is_autobahn_python = False
        self._has_strict_map_keys = False
        self._scheduler: DialectScheduler | None = None

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """Keep the scheduler for ``tell_core``."""
        self._scheduler = turns
        return NOTHING

    def tell_core(self, message: Message) -> None:
        """Pass a request to the core in the next reactor iteration, unless the connection has closed."""
        if self._scheduler is not None:
            self._scheduler.tell(message)

    def tell_core_in_turn(self, message: Message) -> None:
        """Pass a costly request to the core, once the earlier ones of all clients have had their turn."""
        if self._scheduler is not None:
            self._scheduler.tell_in_turn(message)

    def closed(self) -> None:
        """Break the reference cycles with the connection and the parts."""
        self._scheduler = None
        self.broker.wamp = self.dealer.wamp = self.session_procedures.wamp = weak_proxy(self)

    # --- from the client ------------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> Iterable[Message]:
        """Handle one serialized message."""
        try:
            if len(data) > self.frame_bytes_max:
                text = describe_excess("message", len(data), self.frame_bytes_max, self.limit_name)
                if not self.may_skip_oversized():
                    raise FrameTooLarge(text)
                return self.receive_oversized(data, FrameTooLarge(text))
            message = self.serializer.read(data)
            if self.state == OPEN:
                handle = _HANDLERS.get(type(message))
                if handle is None:
                    raise RemoteProtocolError(f"{type(message).__name__.upper()} is not expected in a session")
                try:
                    return handle(self, message)
                except BadBody as error:
                    return self._reject(message, error)
            return self._handle_handshake(message)
        except RemoteProtocolError as error:
            self.failed = error
            return NOTHING

    def may_skip_oversized(self) -> bool:
        """Return whether the client is a callee, whose disconnection would fail the calls of other users."""
        is_callee = bool(self.dealer.procedures.exact or self.dealer.procedures.patterns)
        return self.state == OPEN and is_callee and not self.setting.listener.wamp.is_crossbar_exact

    def receive_oversized(self, start: bytes, error: RemoteProtocolError) -> Requested:
        """Fail the one call that an oversized message answers. Any other such message ends the connection."""
        invocation = answered_invocation(self.serializer.name, start)
        if not invocation or self.state != OPEN:
            self.failed = error
            return NOTHING
        text = f"a WAMP callee's answer was dropped: {error}"
        self.setting.warn("wamp answer", text)
        return self.dealer.drop_answer(invocation, text)

    def _reject(self, message: m.Publish | m.Call | m.Yield | m.Error, error: BadBody) -> Requested:
        """Fail the one request whose payload cannot be converted."""
        if not isinstance(message, m.Publish):
            return self.dealer.reject(message, error)
        if message.options is not None and message.options.acknowledge:
            self.refuse(m.Publish, message.request, errors.uri_for(error.code), str(error))
        else:
            self.setting.warn("wamp payload", f"a WAMP publication to {message.topic!r} was dropped: {error}")
        return NOTHING

    def with_original(self, fields: Fields | None, original: bytes) -> Fields:
        """Return ``fields`` with the client's original payload added, for receivers that use the same serializer."""
        return originals.attached(fields, self.serializer, original, self.setting.limits.metadata_bytes_max)

    def _handle_handshake(self, message: object) -> Requested:
        """Handle a message that arrives while no session is open."""
        if self.state == CLOSED:
            return NOTHING

        try:
            if self.state == WAITING and isinstance(message, m.Hello):
                self._claimed_names = message.details.authid or "", ""
                login = self._handshake.begin(message)
                if login is None:
                    self.state = CHALLENGED
                    self.write_message(codes.CHALLENGE, self._handshake.method, {})
                    return NOTHING
                return self._start_login(login)
            if self.state == CHALLENGED and isinstance(message, m.Authenticate):
                return self._start_login(self._handshake.answer(message))
            if self.state == CHECKING and isinstance(message, m.Authenticate) and self.line.answered(message.signature):
                return NOTHING
        except HandshakeAborted as refused:
            self._abort_uri = refused.uri
            raise RemoteProtocolError(str(refused)) from None

        if isinstance(message, m.Abort):
            self.suppress_goodbye()
            raise RemoteProtocolError(f"the client gave up: {message.reason}")
        raise RemoteProtocolError(f"{type(message).__name__.upper()} is not expected now")

    def _start_login(self, login: Login) -> Requested:
        self.state = CHECKING
        client = self._handshake.client
        self.answers_cancel = self.dealer.interruptible = client.interruptible
        self.dealer.revocable = client.revocable
        self.broker.revocable = client.revocable_topics
        self.dealer.progressive_calls = client.progressive_calls
        self._is_autobahn_python = client.autobahn_python
        if client.autobahn_python and self.shared_event_form:
            self.shared_event_form |= FOR_AUTOBAHN_PYTHON
        if client.autobahn_python and self.serializer is serializers.MSGPACK:
            self._has_strict_map_keys = self.setting.listener.wamp.strict_map_keys
        if self._has_strict_map_keys and self.shared_event_form:
            self.shared_event_form |= STRICT_MAP_KEYS
        self.passthru_schemes = client.passthru_schemes
        cancel_error = self.setting.listener.wamp.cancel_error
        self.dealer.discards_cancelled = cancel_error == "never" or (cancel_error == "auto" and client.autobahn_js)

        self._resumable = bool(login.features)
        if self.own_pings and client.autobahn_python:
            self.pings = self._resumable = False
            login = msgspec.structs.replace(login, silence_s=0.0)
        return (write(kinds.HELLO, login),)

    def _handle_goodbye(self, message: m.Goodbye) -> Requested:
        self.state = CLOSED
        is_standard = not self.setting.listener.wamp.follows_crossbar
        self.write_message(codes.GOODBYE, {}, "wamp.close.goodbye_and_out" if is_standard else CLOSE_URIS[kinds.NORMAL])
        if message.reason == LOGOUT:
            return (write(kinds.GOODBYE, Goodbye(kinds.NORMAL, text=LOGOUT)),)
        return (write(kinds.GOODBYE, {"reason": kinds.NORMAL}),)

    # --- to the client --------------------------------------------------------------------------------------------

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedMessage)
        message = shared.message
        kind = message.kind
        session_state = self.session_state if kind >= kinds.SESSION_KIND_MIN else None
        if session_state is not None:
            session_state.count_frame(message)

        if kind == kinds.EVENT:
            self.broker.event(shared, key, flags)
        elif kind == kinds.REPLY or kind == kinds.ERROR:
            self._send_response(shared)
            self._confirm_soon()
        elif kind == kinds.PULL or kind == kinds.PUSH:
            self.dealer.send_invocation(shared)
            self._confirm_soon()
        elif kind == kinds.CANCEL:
            self.dealer.interrupt(message.seq)
        elif kind == kinds.UNREGISTER:
            self.dealer.revoked(message)
        elif kind == kinds.UNSUBSCRIBE:
            self.broker.revoked(message)
        elif kind == kinds.WELCOME:
            self._send_welcome(read(message, Welcome))
        elif kind == kinds.PING:
            self.ping()
        elif kind == kinds.PONG and self.session_state is not None:
            self.session_state.skip(message.get(kinds.SKIPPED, 0))
        elif kind == kinds.GOODBYE:
            self._send_close(read(message, Goodbye))

        if session_state is not None:
            self.ping()

    def can_receive(self, message: Message) -> bool:
        return self.dealer.provides(message.name)

    def wait_for_reply(self, message_id: bytes) -> None:
        """Acknowledge this publication only when the core replies. Implements ``AcknowledgesOnEcho``."""
        self.broker.cancel_early_ack(int.from_bytes(message_id))

    def _send_welcome(self, welcome: Welcome) -> None:
        """Send WELCOME for a new or resumed session."""
        self.state = OPEN
        self.gives_receipts = True
        address = getattr(self.line, "address", "")  # A plugin's transport need not have one.
        details = self._handshake.details(welcome, self.identity, address)
        if self.session_state is not None:
            self.session_state.token = self.session_state.token or f"{welcome.session}:{welcome.secret}"
            details |= {"resumable": True, "resumed": welcome.resumed, "resume_token": self.session_state.token}
        self.write_message(codes.WELCOME, wamp_id_of(welcome.session), details)

    def recall(self, memory: SessionState | None) -> SessionState | None:
        if isinstance(memory, WampSessionState):
            self.session_state = memory
            self.broker = memory.broker
            self.dealer = memory.dealer
            self.session_procedures = memory.session_procedures
            self.requests = memory.requests
            self.spelling = memory.spelling
            for part in (self.broker, self.dealer, self.session_procedures):
                part.wamp = self
            memory.resumed()
        elif self._resumable:
            self.session_state = WampSessionState(
                self.broker, self.dealer, self.session_procedures, self.requests, self.spelling
            )
        return self.session_state

    def knows(self, memory: SessionState) -> bool:
        return self._resumable and isinstance(memory, WampSessionState)

    def _send_close(self, goodbye: Goodbye) -> None:
        """Send GOODBYE or ABORT before closing the connection.

        A client that receives either message does not reconnect. If the client should reconnect, the connection is
        therefore closed without sending one.
        """
        if goodbye.reconnect or self._abort_uri == NO_GOODBYE or self.state == CLOSED:
            return
        if self._closes_without_abort(goodbye.reason):
            self.state = CLOSED
            return

        text = goodbye.text
        uri = self._abort_uri or CLOSE_URIS.get(goodbye.reason, "")
        if not uri:
            uri, text = errors.split(text, KILLED)
        aborted = self.state != OPEN or uri == errors.PROTOCOL_VIOLATION
        self.state = CLOSED
        details = {"message": text or goodbye.name}
        if self.setting.listener.wamp.is_crossbar_exact:
            details = {"message": text} if text else {}
            if isinstance(self.refused, Unauthenticated):
                uri = self.refused.reason if isinstance(self.refused, errors.LoginRefused) else errors.NOT_AUTHORIZED
        self.write_message(codes.ABORT if aborted else codes.GOODBYE, details, uri)

    def _closes_without_abort(self, reason: int) -> bool:
        """Return whether only the transport reports ``reason``, as Crossbar.io does for an oversized message.

        autobahn-python takes an ABORT in a session for a protocol error, and drops the connection before it has read
        the close frame that names the limit.
        """
        return reason == kinds.TOO_LARGE and self.setting.listener.wamp.is_crossbar_exact

    def _send_response(self, encoded: EncodedMessage) -> None:
        """Send the core's response to one of the client's requests."""
        message = encoded.message
        more = message.flags & kinds.MORE
        pending = self.requests.get(message.seq) if more else self.requests.pop(message.seq)
        if pending is None:
            return

        request_type, request, detail = pending
        if message.kind == kinds.ERROR:
            self._send_error(request_type, request, detail, encoded)
        elif request_type is m.Call:
            self.dealer.send_result(request, encoded, detail)
        elif request_type is m.Publish:
            self.broker.published(request, detail, message)
        elif request_type is EventHistoryResult:
            self.session_procedures.event(detail, encoded)
        elif request_type is m.Subscribe:
            self.broker.subscribed(request, detail)
        elif request_type is m.Register:
            self.dealer.registered(request, detail)
        else:
            code = codes.UNSUBSCRIBED if request_type is m.Unsubscribe else codes.UNREGISTERED
            self.write_message(code, request)

    def _send_error(self, request_type: type, request: int, detail: Any, encoded: EncodedMessage) -> None:
        """Discard the state of a request that has failed in the core, and send ERROR."""
        if request_type is m.Call:
            self.dealer.calls.pop(request, None)
        elif request_type is m.Publish:
            self.broker.cancel_early_ack(detail)
        elif request_type is m.Subscribe:
            self.broker.refused(detail)
        elif request_type is m.Register:
            self.dealer.procedures.remove_pending(detail)

        uri, (args, kwargs) = errors.unpack(encoded.message, self.spelling is ESCAPED)
        # An outage keeps its own URI, because a client gives up its position when it gets HISTORY_UNAVAILABLE.
        if request_type is EventHistoryResult and uri != errors.uri_for(Unavailable.code):
            uri = errors.HISTORY_UNAVAILABLE
        try:
            parts = (args[1:-1], b"") if BARE in encoded.passthru_options else (args, kwargs)
            tail = originals.tail_of(self.serializer, encoded.message, parts) or self.serializer.tail(parts)
        except BadBody as error:
            # The caller must still learn that its request failed.
            tail = self.serializer.tail((msgspec.json.encode([str(error)]), b""))

        elements = (codes.ERROR, CODES[request_type], request, dict(encoded.passthru_options), uri)
        data = self.serializer.write(elements, tail)
        reason = self._find_decoding_error(data)
        if reason:
            self.refuse(request_type, request, uri, f"the caller would be unable to decode the error: {reason}")
        elif not self.write(data):
            self.refuse_oversized(request_type, request)

    def suppress_goodbye(self) -> None:
        """Suppress the GOODBYE or ABORT when the connection closes."""
        self._abort_uri = NO_GOODBYE

    def challenge(self, question: AuthChallenge) -> None:
        """Send CHALLENGE on behalf of an authenticator that has the client's secret or public key."""
        self._handshake.challenge = question
        self.write_message(codes.CHALLENGE, question.method, question.extra)

    def unable(self, message: Message) -> str:
        if message.flags & kinds.MORE and not self.dealer.progressive_calls:
            return "takes no streamed calls"
        return (
            ""
            if self.supports_passthru(passthru_options_of(message))
            else "does not support this payload passthru mode"
        )

    def will_messages(self) -> Iterable[tuple[float, Message]]:
        """Return the messages to publish when the session ends, even after a GOODBYE. WAMP calls them testaments."""
        return self.session_procedures.will_messages()

    def close_code(self, reason: int) -> int:
        """Return the WebSocket close code: 1001 if the client should reconnect, and usually 1000 otherwise.

        Clients reconnect automatically after code 1001.
        """
        if self._closes_without_abort(reason):
            return MESSAGE_TOO_BIG
        _, should_reconnect = kinds.CLOSE_REASONS[reason]
        return GOING_AWAY if should_reconnect else NORMAL_CLOSURE

    # --- writing ----------------------------------------------------------------------------------------------------

    def write_message(self, *elements: object) -> None:
        """Write a message that has no arguments."""
        self.write(self.serializer.write(elements))

    def write_with_payload(
        self, elements: tuple[object, ...], encoded: EncodedMessage, key: str | None = None, flags: int = 0
    ) -> bool:
        """Write a message with the arguments of ``encoded``. Return False if it is too large for the client."""
        return self.write(self.serializer.write(elements, encoded.tail), key, flags)

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """Write a serialized message. Return False if it is too large for the client."""
        self.line.write(data, b"", key, flags)
        return True

    def refuse(self, request_type: type, request: int, uri: str, text: str) -> None:
        """Reject a request with an ERROR message, without passing it to the core."""
        self.write_message(codes.ERROR, CODES[request_type], request, {}, uri, [text])

    def refuse_oversized(self, request_type: type, request: int) -> None:
        """Send an ERROR in place of a response that is too large for the client."""
        text = "the result exceeds the client's maximum message size"
        self.refuse(request_type, request, errors.PAYLOAD_SIZE_EXCEEDED, text)

    def supports_passthru(self, seal: Mapping[str, str]) -> bool:
        """Return whether the client announced support for this kind of opaque payload."""
        if not seal:
            return True
        feature = ENCRYPTED if BARE in seal else PASSED_THROUGH
        return feature in self.passthru_schemes

    def decoding_error(self, encoded: EncodedMessage) -> str:
        """Return why the payload of ``encoded`` would make this client disconnect, or ""."""
        if self._has_strict_map_keys and encoded.map_key_error:
            return encoded.map_key_error
        return encoded.autobahn_python_error if self._is_autobahn_python else ""

    def result_decoding_error(self, result: object) -> str:
        """Return why a RESULT with the argument ``result`` would disconnect the client, or ""."""
        if not self._is_autobahn_python:
            return ""
        return self._find_decoding_error(self.serializer.write((codes.RESULT, 1, {}, [result])))

    def _find_decoding_error(self, data: bytes) -> str:
        reason = find_decoding_error(self.serializer, data) if self._is_autobahn_python else ""
        if self._has_strict_map_keys and not reason:
            reason = find_map_key_error(data)
        return reason

    def ping(self) -> None:
        """Send a ping. The reply also confirms that everything before it has arrived."""
        if self.session_state is None or self.session_state.should_ping():
            self.write_ping()

    def _confirm_soon(self) -> None:
        """Ask for a pong at once, because the session cannot be resumed until one confirms the last frame."""
        if self.session_state is not None:
            self.ping()

    def write_ping(self) -> None:
        """Send a transport-level ping."""
        self.line.ping()

    def ponged(self) -> None:
        """Handle the reply to a ping. If frames were sent after that ping, send another to confirm them."""
        if self.session_state is not None and self.session_state.record_pong():
            self.ping()


_HANDLERS: Final[dict[type, Callable[[WampProtocol, Any], Requested]]] = {
    m.Publish: lambda wamp, message: wamp.broker.publish(message),
    m.Subscribe: lambda wamp, message: wamp.broker.subscribe(message),
    m.Unsubscribe: lambda wamp, message: wamp.broker.unsubscribe(message),
    m.Call: lambda wamp, message: wamp.dealer.call(message),
    m.Cancel: lambda wamp, message: wamp.dealer.cancel(message),
    m.Register: lambda wamp, message: wamp.dealer.register(message),
    m.Unregister: lambda wamp, message: wamp.dealer.unregister(message),
    m.Yield: lambda wamp, message: wamp.dealer.handle_yield(message),
    m.Error: lambda wamp, message: wamp.dealer.handle_error(message),
    m.Goodbye: WampProtocol._handle_goodbye,
}
