"""One WAMP client's connection: the handshake, then each message to the part that it is for.

    waiting ──HELLO──▶ challenged ──AUTHENTICATE──▶ checking ──welcome──▶ open ──GOODBYE──▶ closed
                └────────── anonymous ────────────────▲          (ABORT from everywhere but open)
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Final

import msgspec

from relay.dialects.base import DialectProtocol, ListenerSettings, SessionState, SharedEncoding
from relay.dialects.challenge_auth import AuthChallenge
from relay.dialects.wamp import errors, serializers
from relay.dialects.wamp import messages as m
from relay.dialects.wamp.broker import NOTHING, Broker, Requested
from relay.dialects.wamp.dealer import Dealer
from relay.dialects.wamp.encoded_message import MESSAGE, EncodedMessage
from relay.dialects.wamp.handshake import ENCRYPTED, PASSED_THROUGH, Handshake, HandshakeAborted
from relay.dialects.wamp.passthru import BARE, seal_of
from relay.dialects.wamp.requests import CODES, PendingRequests
from relay.dialects.wamp.session_procedures import EventHistoryResult, SessionProcedures
from relay.dialects.wamp.session_state import WampSessionState
from relay.dialects.wamp.uris import number
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire import kinds
from relay.wire.handshake import Goodbye, Login, Welcome, read, write
from relay.wire.message import Message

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
SILENCE: Final = "-"
GOING_AWAY: Final = 1001


class WampProtocol(DialectProtocol):
    """The state machine of one WAMP connection. Subclasses set the serializer, ``form``.

    Attributes:
        kept: The session state, if the client can resume its session.
        common: The framing of events that this client shares with others (``MESSAGE`` or ``FRAME``), or 0.
    """

    declines = True
    changes_words = True
    common = MESSAGE

    form: ClassVar[serializers.Serializer]
    own_pings: ClassVar[bool] = False
    """Whether pings are WAMP messages instead of the transport's."""

    def __init_subclass__(cls) -> None:
        """Those with the same ``encode`` share what it makes."""
        inherited = cls.encoding
        super().__init_subclass__()
        if "encode" not in cls.__dict__:
            cls.encoding = inherited

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self.kept: WampSessionState | None = None
        self.opens: frozenset[str] = frozenset()
        """The features that the client announced, which determine the opaque payloads that it accepts."""
        self.state = WAITING
        self.pings = True
        """The client answers them; else it may be silent for ever."""
        self.broker = Broker(self)
        self.dealer = Dealer(self)
        self.own = SessionProcedures(self)
        self._handshake = Handshake(setting.listener)
        self._refusal = ""
        self.requests = PendingRequests()
        self._resumable = False

    # --- from the client ------------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> Iterable[Message]:
        """One message."""
        try:
            if len(data) > self.frame_bytes_max:
                raise FrameTooLarge(f"the message has {len(data)} bytes; at most {self.frame_bytes_max} are allowed")
            message = self.form.read(data)
            if self.state == OPEN:
                handle = _HANDLERS.get(type(message))
                if handle is None:
                    raise RemoteProtocolError(f"{type(message).__name__.upper()} is not expected in a session")
                return handle(self, message)
            return self._greet(message)
        except RemoteProtocolError as error:
            self.failed = error
            return NOTHING

    def _greet(self, message: object) -> Requested:
        """Before there is a session, or after it."""
        if self.state == CLOSED:
            return NOTHING
        try:
            if self.state == WAITING and isinstance(message, m.Hello):
                login = self._handshake.begin(message)
                if login is None:
                    self.state = CHALLENGED
                    self.say(4, self._handshake.method, {})
                    return NOTHING
                return self._login(login)
            if self.state == CHALLENGED and isinstance(message, m.Authenticate):
                return self._login(self._handshake.answer(message))
            if self.state == CHECKING and isinstance(message, m.Authenticate) and self.line.answered(message.signature):
                return NOTHING
        except HandshakeAborted as refused:
            self._refusal = refused.uri
            raise RemoteProtocolError(str(refused)) from None
        if isinstance(message, m.Abort):
            self.silenced()
            raise RemoteProtocolError(f"the client gave up: {message.reason}")
        raise RemoteProtocolError(f"{type(message).__name__.upper()} is not expected now")

    def _login(self, login: Login) -> Requested:
        self.state = CHECKING
        client = self._handshake.client
        self.answers_cancel = self.dealer.interruptible = client.interruptible
        self.dealer.revocable = client.revocable
        self.broker.revocable = client.revocable_topics
        self.dealer.takes_parts = client.takes_parts
        self.opens = client.opens
        answer = self.setting.listener.wamp.cancel_error
        self.dealer.forgetful = answer == "never" or (answer == "auto" and client.autobahn_js)
        self._resumable = bool(login.features)
        if self.own_pings and client.autobahn_python:
            self.pings = self._resumable = False
            login = msgspec.structs.replace(login, silence_s=0.0)
        return (write(kinds.HELLO, login),)

    def _goodbye(self, message: m.Goodbye) -> Requested:
        self.state = CLOSED
        self.say(6, {}, "wamp.close.goodbye_and_out")
        return (write(kinds.GOODBYE, {"reason": kinds.NORMAL}),)

    # --- to the client --------------------------------------------------------------------------------------------

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """As ``Machine``."""
        assert isinstance(shared, EncodedMessage)
        message = shared.message
        kind = message.kind
        kept = self.kept if kind >= kinds.SESSION_KIND_MIN else None
        if kept is not None and not kept.takes(message):
            return
        if kind == kinds.EVENT:
            self.broker.event(shared, key, flags)
        elif kind == kinds.REPLY or kind == kinds.ERROR:
            self._answer(shared)
        elif kind == kinds.PULL or kind == kinds.PUSH:
            self.dealer.invocation(shared)
        elif kind == kinds.CANCEL:
            self.dealer.interrupt(message.seq)
        elif kind == kinds.UNREGISTER:
            self.dealer.revoked(message)
        elif kind == kinds.UNSUBSCRIBE:
            self.broker.revoked(message)
        elif kind == kinds.WELCOME:
            self._welcome(read(message, Welcome))
        elif kind == kinds.PING:
            self.ping()
        elif kind == kinds.PONG and self.kept is not None:
            self.kept.skip(message.get(kinds.SKIPPED, 0))
        elif kind == kinds.GOODBYE:
            self._farewell(read(message, Goodbye))
        if kept is not None:
            self.ping()

    def _welcome(self, welcome: Welcome) -> None:
        """The session begins, or goes on."""
        self.state = OPEN
        details = self._handshake.details(welcome, self.identity)
        if self.kept is not None:
            self.kept.token = self.kept.token or f"{welcome.session}:{welcome.secret}"
            details |= {"resumable": True, "resumed": welcome.resumed, "resume_token": self.kept.token}
        self.say(2, number(welcome.session), details)

    def recall(self, memory: SessionState | None) -> SessionState | None:
        """As ``Machine``."""
        if isinstance(memory, WampSessionState):
            self.kept = memory
            self.broker, self.dealer, self.own, self.requests = (
                memory.broker, memory.dealer, memory.own, memory.requests,
            )  # fmt: skip
            for part in (self.broker, self.dealer, self.own):
                part.wamp = self
            memory.resumed()
        elif self._resumable:
            self.kept = WampSessionState(self.broker, self.dealer, self.own, self.requests)
        return self.kept

    def knows(self, memory: SessionState) -> bool:
        """As ``Machine``."""
        return self._resumable and isinstance(memory, WampSessionState)

    def _farewell(self, goodbye: Goodbye) -> None:
        """A client that is told so does not come back by itself: one that should is told nothing."""
        if goodbye.reconnect or self._refusal == SILENCE or self.state == CLOSED:
            return
        text = goodbye.text
        uri = self._refusal or CLOSE_URIS.get(goodbye.reason, "")
        if not uri:
            uri, text = errors.split(text, KILLED)
        aborted = self.state != OPEN or uri == errors.PROTOCOL_VIOLATION
        self.state = CLOSED
        self.say(3 if aborted else 6, {"message": text or goodbye.name}, uri)

    def _answer(self, parcel: EncodedMessage) -> None:
        """To a request of the client."""
        message = parcel.message
        more = message.flags & kinds.MORE
        asked = self.requests.look(message.seq) if more else self.requests.end(message.seq)
        if asked is None:
            return
        what, request, detail = asked
        if message.kind == kinds.ERROR:
            if what is m.Call:
                self.dealer.calls.pop(request, None)
            elif what is m.Subscribe:
                self.broker.topics.refused(detail)
            elif what is m.Register:
                self.dealer.procedures.refused(detail)
            uri, (args, kwargs) = errors.unpack(message)
            if what is EventHistoryResult:
                uri = errors.HISTORY_UNAVAILABLE
            tail = self.form.tail((args[1:-1], b"") if BARE in parcel.sealed else (args, kwargs))
            self.write(self.form.write((8, CODES[what], request, dict(parcel.sealed), uri), tail))
        elif what is m.Call:
            self.dealer.answered(request, parcel, detail)
        elif what is m.Publish:
            self.broker.published(request, detail, message)
        elif what is EventHistoryResult:
            self.own.event(detail, parcel)
        elif what is m.Subscribe:
            self.broker.subscribed(request, detail)
        elif what is m.Register:
            self.dealer.registered(request, detail)
        else:
            self.say(CODES[what] + 1, request)

    def silenced(self) -> None:
        """The client hears nothing any more."""
        self._refusal = SILENCE

    def challenge(self, question: AuthChallenge) -> None:
        """As ``Machine``: for an authenticator that has the client's secret, or its public key."""
        self._handshake.question = question
        self.say(4, question.method, question.extra)

    def unable(self, message: Message) -> str:
        """As ``Machine``."""
        if message.flags & kinds.MORE and not self.dealer.takes_parts:
            return "takes a call as a whole"
        return "" if self.takes(seal_of(message)) else "does not take payloads that are sealed so"

    def last_words(self) -> Iterable[tuple[float, Message]]:
        """As ``Machine``: also after a GOODBYE."""
        return self.own.last_words()

    def close_code(self, reason: int) -> int:
        """Clients come back by themselves after 1001."""
        return GOING_AWAY if kinds.CLOSE_REASONS[reason][1] else 1000

    # --- writing ----------------------------------------------------------------------------------------------------

    def say(self, *elements: object) -> None:
        """Write a message that has no arguments."""
        self.write(self.form.write(elements))

    def put(self, elements: tuple[object, ...], parcel: EncodedMessage, key: str | None = None, flags: int = 0) -> bool:
        """Write a message with the arguments of ``parcel``. Return False if it is too large for the client."""
        return self.write(self.form.write(elements, parcel.tail), key, flags)

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """Write a serialized message. Return False if it is too large for the client."""
        self.line.write(data, b"", key, flags)
        return True

    def refuse(self, what: type, request: int, uri: str, text: str) -> None:
        """Reject a request with an ERROR message, without passing it to the core."""
        self.say(8, CODES[what], request, {}, uri, [text])

    def takes(self, seal: Mapping[str, str]) -> bool:
        """Return whether the client announced support for this kind of opaque payload."""
        return not seal or (ENCRYPTED if BARE in seal else PASSED_THROUGH) in self.opens

    def ping(self) -> None:
        """Send a ping. The reply also confirms that everything before it has arrived."""
        if self.kept is None or self.kept.ask():
            self.write_ping()

    def write_ping(self) -> None:
        """Send a transport-level ping."""
        self.line.ping()

    def ponged(self) -> None:
        """Handle the reply to a ping, and send another if more needs confirming."""
        if self.kept is not None and self.kept.answered():
            self.ping()


_HANDLERS: Final[dict[type, Callable[[WampProtocol, Any], Requested]]] = {
    m.Publish: lambda wamp, message: wamp.broker.publish(message),
    m.Subscribe: lambda wamp, message: wamp.broker.subscribe(message),
    m.Unsubscribe: lambda wamp, message: wamp.broker.unsubscribe(message),
    m.Call: lambda wamp, message: wamp.dealer.call(message),
    m.Cancel: lambda wamp, message: wamp.dealer.cancel(message),
    m.Register: lambda wamp, message: wamp.dealer.register(message),
    m.Unregister: lambda wamp, message: wamp.dealer.unregister(message),
    m.Yield: lambda wamp, message: wamp.dealer.result(message),
    m.Error: lambda wamp, message: wamp.dealer.error(message),
    m.Goodbye: WampProtocol._goodbye,
}
