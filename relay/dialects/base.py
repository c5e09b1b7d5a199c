"""Base classes and interfaces for adapters of third-party client protocols ("dialects").

Each connection has its own ``DialectProtocol``, a state machine that performs no I/O::

    bytes ─▶ DialectProtocol.receive ─▶ Messages ─▶ the core
    the core ─▶ SharedEncoding (once for all recipients) ─▶ DialectProtocol.send (per client) ─▶ DialectOutput

Whatever protocol a client speaks, the core sees only relay's own messages. The *hello* is the request to start a
session, the *welcome* is the response, and the *goodbye* closes the connection. All other messages to a client, apart
from pings and pongs, are *session frames*. The core counts them, so that it can replay the missing ones when the client
resumes its session.

The contract is described in ``docs/internals/dialects.md``. ``relay.dialects.registry`` lists the protocols.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import count
from typing import Any, ClassVar, Final, Protocol, runtime_checkable

from relay.config import Limits, Listener, Timing
from relay.dialects.shared_encoding import SharedEncoding as SharedEncoding
from relay.errors import RelayError, RemoteProtocolError, Unsupported
from relay.wire import kinds
from relay.wire.binary import FRAME_BYTES_MAX_AT_FIRST
from relay.wire.loss_reasons import LossReason
from relay.wire.message import Message
from relay.wire.runs import Run
from relay.wire.size_limits import FIRST_FRAME_LIMIT

ENCODINGS_FROM: Final = 8
"""The first encoding number for dialects. Lower numbers belong to relay's own protocol (``relay.wire.contracts``)."""

PACED: Final = 0x80
"""A flag for ``DialectOutput.write``, which marks data whose sender waits for the client to catch up.

Such data cannot accumulate without limit, so it never causes the client to be treated as a slow consumer.
"""

_encodings = count(ENCODINGS_FROM)


class ListenerSettings(Protocol):
    """The configuration and services that a listener provides to its protocol instances."""

    listener: Listener
    limits: Limits
    timing: Timing
    common: dict[str, Any]
    """State shared by all connections of a protocol, across listeners, keyed by protocol name."""
    protocol_settings: dict[str, Any]
    """The current settings of each protocol plugin, as its ``Integration.settings_type``, keyed by protocol name."""

    def random_bytes(self, size: int) -> bytes:
        """Return ``size`` cryptographically random bytes."""

    def wall(self) -> float:
        """Return the Unix time in seconds."""

    def clock_lag_s(self) -> float:
        """Return how far the clock of a token's issuer may be behind ``wall``."""

    def warn(self, cause: str, sentence: str, *, is_recorded: bool = False) -> None:
        """Log a warning, rate-limited per ``cause``. Unless ``is_recorded``, add it to the node's rejections too."""


class DialectOutput(Protocol):
    """The connection that a protocol writes to. On a framed transport, each write is a separate frame.

    Attributes:
        gate: Set by the core to hold back writes.
        session: The session that the writes belong to, also set by the core.
    """

    gate: Any
    session: Any

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        """Send ``head`` and ``body`` together. A large ``body`` is not copied, so connections may share it.

        If the data may be dropped when the client is too slow, pass on the ``key`` and ``flags`` that
        ``DialectProtocol.send`` received. Without them, the data is never dropped: it is delivered unless the
        connection closes.
        """

    def ping(self) -> None:
        """Send a transport-level ping, if the transport has one (WebSocket)."""

    def changed(self) -> None:
        """Report that input from the client changed the session state."""

    def answered(self, answer: object) -> bool:
        """Pass on the client's response to ``DialectProtocol.challenge``. Return False if none was expected."""

    def overflow(self) -> None:
        """Disconnect the client as a slow consumer, because it does not read or acknowledge its messages.

        The session remains resumable.
        """

    def disconnect(self, reason: int, text: str) -> None:
        """Close the connection in the next reactor iteration, with one of ``kinds.CLOSE_REASONS``."""

    def rejected(self, error: RelayError, kind: int, name: str = "") -> None:
        """Report that the protocol rejected or dropped a message.

        The error is logged and added to the node's list of rejections.

        Errors that come from the core have already been recorded.

        Args:
            kind: The frame kind that corresponds to the message.
            name: Its channel or other target, as the client wrote it.
        """

    def lost(self, reason: LossReason, name: str = "") -> None:
        """Tell the application that the protocol has dropped a message whose sender takes it for delivered."""


class DialectScheduler(Protocol):
    """Schedules work for a protocol instance. Pending work is discarded when the connection closes."""

    def tell(self, message: Message) -> None:
        """Pass ``message`` to the core in the next reactor iteration, as if the client had sent it."""

    def tell_in_turn(self, message: Message) -> None:
        """Like ``tell``, for a costly request. Those of all clients share a slice of each reactor iteration."""

    def after(self, delay_s: float, function: Callable[[], object]) -> None:
        """Call ``function`` after ``delay_s`` seconds."""


class SessionState(Protocol):
    """Protocol state that belongs to a session and survives reconnects."""

    @property
    def received(self) -> int:
        """The number of frames at the start of the session that need not be replayed when the client resumes.

        The client has either received these frames or does not need them.
        """


@runtime_checkable
class PersistentSessionState(SessionState, Protocol):
    """Session state that can be stored, so that the session survives a node restart.

    ``DialectSpec.restored`` loads it again. A change always reaches the disk before the client learns of it: the
    protocol calls ``DialectOutput.changed``, and later writes are buffered until the change is stored.
    """

    def dump(self) -> Mapping[str, bytes]:
        """Serialize the state as a mapping of named parts. Only changed parts are written to the store."""

    def hand_over(self) -> Mapping[str, bytes]:
        """Serialize the state for migration to another node. That node will answer any pending requests."""

    def expect(self, frames: int) -> None:
        """Allow ``frames`` extra frames to be queued regardless of limits.

        They are the backlog that the client missed while it was disconnected.
        """

    @property
    def seen(self) -> int:
        """The number of session frames that were passed to this state, including those that are not stored."""

    def skip(self, position: int) -> None:
        """Give up on the session frames up to ``position``, and count them as received. Called after an overflow."""


class _OpenEncoding(SharedEncoding):
    """The default encoding. Unlike its compiled base class, it accepts attributes that a protocol adds."""


class OversizeHandler:
    """A mixin for a ``DialectProtocol`` whose connection can outlive some WebSocket messages that are too large."""

    def may_skip_oversized(self) -> bool:
        """Return whether to call ``receive_oversized`` for such a message, instead of closing the connection."""
        raise NotImplementedError

    def receive_oversized(self, start: bytes, error: RemoteProtocolError) -> Iterable[Message]:
        """Handle a message of which only the first bytes are known, or set ``failed`` to ``error``."""
        raise NotImplementedError


class LoginSubscriber:
    """A mixin for a ``DialectProtocol`` that chooses options for the channels in ``Identity.subscription_details``."""

    def take_login_subscriptions(self) -> list[Message]:
        """Return subscribe requests for those channels. The core calls this once, right after the welcome."""
        raise NotImplementedError


class BirthReporter:
    """A mixin for a ``DialectProtocol`` whose client has one will, which it supplies at login."""

    __slots__ = ()

    def watch_birth(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once the client has published on the channel of its will."""
        raise NotImplementedError


class RunReader:
    """A mixin for a ``DialectProtocol`` whose messages can form runs, if ``receive`` has returned a generator."""

    __slots__ = ()

    def extend_run(self, run: Run) -> None:
        """Append the next messages that have the same header to ``run``, which holds the one last yielded."""
        raise NotImplementedError

    def has_stopped_reading(self) -> bool:
        """Return whether the rest of the input is ignored, so that the core must not get the rest of a run either."""
        raise NotImplementedError


class TokenClaims(Protocol):
    """The claims that a protocol has read from a token without verifying it."""

    @property
    def channel(self) -> str:
        """The channel of a subscription token, or "" for any other token."""


class DialectProtocol:
    """Translates between one client's wire protocol and the core's messages.

    Subclasses set ``name`` to the name of their ``DialectSpec``, and implement ``receive`` and ``send``.

    Attributes:
        failed: The protocol error that ends the connection. Once it is set, ``receive`` is not called again.
    """

    name: str = ""
    text = False
    """Whether WebSocket messages are sent as text instead of binary."""
    window_s: float | None = None
    """How long the session stays resumable, or None for the default.

    The core reads this when the connection is lost.
    """
    busy = False
    """Whether the client has a backlog. If so, shared subscriptions prefer other subscribers."""
    in_flight_max = 65_535
    """How many unacknowledged messages the client accepts. A shared subscription's queue gives it no more."""
    own_queue_bytes = 0
    """The size of the messages that the protocol has queued for the client.

    A replay of earlier messages pauses until this backlog is small.
    """
    implies_no_count = False
    """Whether the acknowledgement of a publication says nothing about its receivers.

    If so, the listener's ``early_ack`` has the effect of the flag ``no_count``, except that the client is not told of
    nodes that miss a message.
    """
    password_optional = False
    """Whether to ignore the client's password on a node that has no credentials to check it against."""
    pending_close: tuple[int, str] | None = None
    """The close reason and text that were passed to ``DialectOutput.disconnect``."""
    declines = False
    """Whether the client may decline a call so that another provider gets it (``kinds.DECLINED``)."""
    yields_procedures = False
    """Whether the client's registrations are revoked if another client registers the name with another policy."""
    registers_per_connection = False
    """Whether the client's registrations and the calls to it end with each connection. It may then register twice."""
    wills_change = False
    """Whether the client's will messages (``will_messages``) can change during a connection.

    If so, the protocol calls ``DialectOutput.changed`` after each change.
    """
    _check_will: Callable[[Message], None] | None = None
    """Set by the core if the client has a budget. It raises ``Denied`` for a new will that may not be retained."""
    answers_cancel = False
    """Whether the client responds even to a cancelled call. The response may merely confirm the cancellation."""
    promises_pings = False
    """Whether the client expects a ping every 1.5 heartbeat intervals, even while it is active."""
    gives_receipts = False
    """Whether ``send`` now writes or discards each direct message at once, so that a WebSocket pong can confirm it."""
    uses_expire_at = False
    """Whether tokens may set the expiry of a connection or subscription with the ``expire_at`` claim."""
    verifies_publisher_info = False
    """Whether the metadata ``PUBLISHER_INFO`` of a publication comes from a token, instead of from the client."""
    aligned_records = False
    """Whether TLS records must end between frames, because the client reads each frame with a single call."""
    reads_partial_messages = False
    """Whether ``receive`` gets binary WebSocket messages in pieces as they arrive, and limits sizes by itself."""
    certificate = ""
    """The common name of the client's verified certificate."""
    _claimed_names: tuple[str, str] | None = None
    """The user name and client ID as the client sent them, if a login can fail without a hello that has them."""
    encoding: int = 0
    encode: ClassVar[type[SharedEncoding]] = _OpenEncoding

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.encoding = next(_encodings)

    def __init__(self, setting: ListenerSettings) -> None:
        self.setting = setting
        self.ready: dict[str, int] = {}
        """The channels whose events the core writes directly to the connection, without calling ``send``.

        This maps each channel name to the argument for ``SharedEncoding.frame``, which returns a frame that is shared
        with other clients. Such events are delivered at most once.
        """
        self.line: DialectOutput
        self.failed: RemoteProtocolError | None = None
        self.identity: Any = None
        """The client's identity, which is available before the welcome is sent.

        If the protocol sets it before sending the hello, the core does not authenticate the client.
        """
        self.login_id = ""
        """The ``login_id`` for the client's identity, if its token has come through a login to the HTTP API."""
        self.refused: RelayError | None = None
        """The reason the core rejected the client, set just before the goodbye."""
        self.frame_bytes_max = FRAME_BYTES_MAX_AT_FIRST
        """The frame size limit, which increases after the first message."""
        self.limit_name = FIRST_FRAME_LIMIT
        """What an error should call that limit."""

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """Handle a new connection, and return any messages that the core should get before the client's input.

        A protocol that has no handshake returns its hello (the request to start a session) here.
        """
        return ()

    def receive(self, data: bytes) -> Iterable[Message]:
        """Parse a chunk of a stream, or one WebSocket message, and return the messages that it completes.

        The first message must be a hello whose body is a ``Login``. If this method is a generator, it can write its own
        replies to the client between the messages that it yields. All replies then stay in request order.
        """
        raise NotImplementedError

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """Write a message to this client, or ignore it if the protocol has no equivalent. Must not raise.

        Every session frame (``kind`` of at least ``SESSION_KIND_MIN``) is passed here once and in order, and is
        replayed after a resume. The other kinds concern the connection: welcome, ping, pong and goodbye.

        Call ``shared.discard`` if the client does not get an event or a direct message.
        """
        raise NotImplementedError

    def can_receive(self, message: Message) -> bool:
        """Return whether the protocol has a way to pass a direct message or a call to this client.

        If not, the core leaves the session out, as if it were not connected. While the client is disconnected, the core
        asks the session's ``SessionState`` instead, if that has this method.
        """
        return True

    def report_gap(self) -> bool:
        """Tell the client that it may have missed events. Return False if only the end of its session can do that."""
        return False

    def recall(self, memory: SessionState | None) -> SessionState | None:
        """Start or resume a session. Called before the welcome.

        Args:
            memory: The state that this method returned on the previous connection, or None for a new session.

        Returns:
            The state to keep with the session, or None if the session ends with its connection.
        """
        return None

    def claims_in_use(self, token: str) -> TokenClaims | None:
        """Return the claims of ``token`` if the protocol itself acts on any. The core then demands a genuine token."""
        return None

    def challenge(self, question: Any) -> None:
        """Send an authentication challenge after the hello. Pass the response to ``DialectOutput.answered``.

        Raises:
            Unsupported: The protocol has no challenges.
        """
        raise Unsupported(f"{self.name} has no challenges")

    def closed(self) -> None:
        """Handle the loss of the transport."""

    def ponged(self) -> None:
        """Handle a transport-level pong, which proves that the client received everything sent before the ping."""

    def knows(self, memory: SessionState) -> bool:
        """Return whether ``recall`` can resume a session that has this state."""
        return False

    def unable(self, message: Message) -> str:
        """Explain why the client cannot handle the call ``message``, or return "" if it can.

        The result completes an error message that starts with "the provider of NAME". An example is "takes no streamed
        calls". This method is used only for calls that have metadata or are sent in several parts.
        """
        return "takes no streamed calls" if message.flags & kinds.MORE else ""

    def will_messages(self) -> Iterable[tuple[float, Message]]:
        """Return the will messages to publish when the connection is lost, closed or replaced.

        Each is paired with a delay in seconds. Unless the client reconnects, the message is published after that delay
        or at the end of the session, whichever comes first. A delay of ``math.inf`` means the end of the session.
        """
        return ()

    def _queued_messages(self) -> Iterable[SharedEncoding]:
        """Iterate over the messages that ``own_queue_bytes`` counts, for the node's memory budget."""
        return ()

    def unfinished(self) -> Iterable[Message]:
        """Return the undelivered messages of shared subscriptions.

        When the session ends, they go to another subscriber.
        """
        return ()

    def joined(self, name: str) -> None:
        """Handle a server-side subscription to a channel or pattern that was added after the welcome."""

    def parted(self, name: str) -> None:
        """Handle the removal of a subscription by the server."""

    def commanded(self, proof: str, data: bytes) -> bool:
        """Accept ``data`` that the client sent in a separate request, as clients of HTTP-based protocols do.

        Returns:
            False if ``proof`` is not the secret that the client was given, or if the protocol has no such requests.
        """
        return False

    def dismiss(self, code: int) -> None:
        """Record the close ``code`` with which the application is about to disconnect the client.

        The code is used only if the protocol can send one.
        """

    def close_code(self, reason: int) -> int:
        """Return the WebSocket close code for one of relay's close reasons."""
        return 1000 if reason == kinds.NORMAL else kinds.WEBSOCKET_CLOSE_BASE + reason
