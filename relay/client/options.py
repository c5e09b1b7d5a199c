"""The client's configuration: identity, limits, timeouts and transport settings.

The name of an option includes its unit, such as ``_s`` for seconds or ``_bytes``.
"""

from __future__ import annotations

from collections.abc import Callable, MutableMapping
from typing import Any, Protocol

import msgspec

from relay.errors import ConfigError
from relay.util.retired_arguments import check_retired_argument
from relay.wire._masked_repr import masked_repr
from relay.wire.message import Message
from relay.wire.server_urls import ENCODING_HINT, parse_http_url, scheme_of

DATAGRAM_BUFFER_BYTES = 4_194_304
"""The requested kernel buffer size for UDP sockets, because a whole window of datagrams can arrive at once."""


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The identity that the client presents in the handshake. Every field is optional.

    Attributes:
        token: A bearer token.
        token_wanted: Whether the application has a token callback. The callback is called when the client is about to
            connect and has no token, and when the server requests a new token.
        info: A small JSON value for the server's hooks.
    """

    realm: str = ""
    user: str = ""
    device: str = ""
    password: str = ""
    token: str = ""
    token_wanted: bool = False
    info: Any = None

    def __repr__(self) -> str:
        return masked_repr(self, "password", "token")


class TlsFiles(msgspec.Struct, frozen=True, kw_only=True):
    """TLS settings for ``tls:``, ``wss:`` and ``quic:`` addresses. The files are in PEM format.

    Attributes:
        ca: The certificate authorities to trust, instead of the system's.
        certificate: A client certificate, for servers that request one.
        key: The private key of the client certificate.
        server_name: The name to verify, instead of the URL's host.
    """

    ca: str = ""
    certificate: str = ""
    key: str = ""
    server_name: str = ""


class SecureChannel(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for the secure channel, which is relay's own encryption for connections without TLS.

    It is used if the server's URL has a ``key`` parameter.

    Attributes:
        private: The client's 32-byte private key, if it authenticates with one.
        known: Server fingerprints by host and port, for trust on first use. Pass a persistent mapping to keep them
            across restarts.
    """

    private: bytes = b""
    known: MutableMapping[str, str] = msgspec.field(default_factory=dict)

    def __repr__(self) -> str:
        return masked_repr(self, "private")


class KcpSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for ``kcp:`` addresses. ``cipher`` and ``key`` must match the server's.

    Attributes:
        key: A passphrase, or ``hex:`` followed by 64 hexadecimal digits.
        profile: ``default``, ``game`` or ``bulk``.
        mtu: The size of the largest datagram to send, in bytes. Larger ones are accepted.
    """

    cipher: str = "aes-256-gcm"
    key: str = ""
    profile: str = "default"
    error_correction: str = "profile"
    """The amount of forward error correction.

    ``10/3`` adds 3 parity packets to every 10 data packets. ``off`` disables error correction, and ``profile`` uses the
    profile's default.
    """
    mtu: int = 1200

    def __repr__(self) -> str:
        return f"<KcpSettings {self.cipher} {self.profile}>"  # Omits the key.


class DirectSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for each peer-to-peer conversation (``docs/guides/peer-to-peer.md``)."""

    attempts: bool = True
    """Whether to try to open a direct path. If False, the node relays everything and no socket is opened."""
    window_bytes: int = 4_194_304
    """The limit on bytes in flight on a direct path."""
    queue_bytes_max: int = 16_777_216
    """The limit on unacknowledged bytes. Beyond it, sending raises ``Full``."""
    held_bytes_max: int = 67_108_864
    """The limit on received bytes that are buffered because delivery is paused or an earlier message is missing.

    The conversation ends if the limit is exceeded.
    """
    rejoin_timeout_s: float = 60.0
    """How long a conversation without a working path waits for the clients to reconnect, before it fails."""
    _loopback_only: bool = False  # For relay demo, which must not be reachable from other machines.


def check_proxy_url(text: str) -> None:
    """Raise ``ConfigError``, which does not quote ``text``, unless it is a valid ``ClientOptions.proxy``."""
    if scheme_of(text) != "http":
        raise ConfigError("proxy: expected http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")
    try:
        url = parse_http_url(text)
    except ValueError as error:
        raise ConfigError(f"proxy: {error}") from None
    if url.path not in ("", "/") or url.query:
        raise ConfigError(f"proxy: a proxy's URL ends after the port; remove the rest, or {ENCODING_HINT}")


class Traced(Protocol):
    """The tracing hooks, which ``relay.client.tracing.Tracing`` implements."""

    def send(self, message: Message) -> None:
        """Add the current trace context to an outgoing message."""

    def handler(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Wrap a handler so that each call is recorded as part of the trace of the message that it handles."""


class ClientOptions(msgspec.Struct, frozen=True, kw_only=True):
    """A client's limits and timeouts, which bound all of its queues and waits. Invalid values raise ``ConfigError``."""

    connect_timeout_s: float = 10.0
    """The timeout for one connection attempt, including the handshake."""
    fallback_delay_s: float = 0.25
    """How long to wait for a response on one transport before also trying the next (RFC 8305 section 5)."""
    connect_rounds_max: int = 1
    """How many times to try every address for the first connection; 0 means forever."""
    reconnect_timeout_s: float = 0.0
    """How long to keep reconnecting before the client closes; 0 means forever."""
    backoff_s_min: float = 0.1
    """The base of the reconnect backoff. Round n waits a random fraction of ``backoff_s_min * 2**n``."""
    backoff_s_max: float = 5.0
    """The maximum reconnect backoff."""
    stable_s: float = 5.0
    """A connection that lasts this long resets the backoff."""
    request_timeout_s: float = 30.0
    """The default timeout for requests."""
    close_timeout_s: float = 5.0
    """How long a graceful close waits for responses and acknowledgements."""
    heartbeat_s: float = 0.0
    """The heartbeat interval to request; 0 uses the server's default."""
    resume: bool = True
    """Whether to request session resumption after a lost connection."""
    operates: bool = False
    """Whether this client is an operator's tool. A node admits such a client even while the node is draining."""
    stop_notice: bool = False
    """Whether to ask for the push ``$node.stopping``, which a node sends when it begins to stop."""
    unacked_bytes_max: int = 1_048_576
    """The size of the resume buffer, which holds sent frames until the server acknowledges them.

    Those frames are needed to resume the session, so they are never discarded. When the buffer is full, further frames
    wait in the send queue.
    """
    queue_frames_max: int = 10_000
    """The limit on frames waiting in the send queue. Beyond it, sending raises ``Full``."""
    queue_bytes_max: int = 8_388_608
    """The limit on the total size of the frames in the send queue."""
    pending_max: int = 10_000
    """The limit on requests awaiting a response. Beyond it, a request raises ``Full``."""
    calls_max: int = 1_000
    """The limit on concurrent incoming calls. Further calls are rejected with a temporary ``limit`` error."""
    events_max: int = 10_000
    """The limit on events or replies that one iterator buffers. Beyond it, the iterator ends with ``Full``."""
    held_s_max: float = 3600.0
    """How long to keep renewing the lease of a queue message that is being handled or buffered; 0 disables renewal."""
    positions_max: int = 10_000
    """The number of channels whose history position is tracked for recovering missed events."""
    position_check_s: float = 60.0
    """Check for missed events after a channel with history has been idle this long; 0 disables the check."""
    frame_bytes_max: int = 16_777_216
    """The largest frame or line accepted from the server."""
    addresses_max: int = 32
    """The limit on known server addresses, including those that the server advertises."""
    filters: tuple[str, ...] = ()
    """The transfer filters (body compression and checksums, such as ``gzip``) that this client can decode.

    If a body uses only these filters, the server can forward it to this client without decoding it first.
    """
    tls: TlsFiles = TlsFiles()
    secure: SecureChannel = msgspec.field(default_factory=SecureChannel)
    kcp: KcpSettings = KcpSettings()
    direct: DirectSettings = DirectSettings()
    tracing: Traced | None = None
    """Set this to ``relay.client.tracing.Tracing()`` to propagate OpenTelemetry traces through messages."""
    strict_waits: bool = True
    """Has no effect, because a lock's ``wait_s`` and a watch's ``retry_for_s`` always end an unanswered request."""
    strict_access: bool = True
    """Has no effect, because access is always strict: ``accept`` must return true, and an empty ``to`` is refused."""
    proxy: str = ""
    """The HTTP proxy for all connections to nodes, as ``http://[USER:PASSWORD@]HOST:PORT``.

    It carries ``tcp``, ``tls``, ``ws`` and ``wss``. Peer-to-peer conversations then stay on the path through the node.
    """

    def __repr__(self) -> str:
        return masked_repr(self, "proxy")

    def traced[Function: Callable[..., Any] | None](self, handler: Function) -> Function:
        """Wrap ``handler`` for tracing, if tracing is enabled."""
        if handler is None or self.tracing is None:
            return handler
        return self.tracing.handler(handler)  # type: ignore[return-value]  # The wrapper has the same signature.

    def _has_own_close_timeout(self) -> bool:
        # Comparing identities tells the default from an equal value that the application has chosen.
        return self.close_timeout_s is not ClientOptions().close_timeout_s

    def __post_init__(self) -> None:
        check_retired_argument("strict_waits", self.strict_waits)
        check_retired_argument("strict_access", self.strict_access)
        if self.proxy:
            check_proxy_url(self.proxy)
        for name in ("connect_timeout_s", "fallback_delay_s", "backoff_s_min", "backoff_s_max", "request_timeout_s"):
            if not getattr(self, name) > 0:
                raise ConfigError(f"{name} must be more than 0, it is {getattr(self, name)!r}")
        for name in (
            "unacked_bytes_max",
            "queue_frames_max",
            "queue_bytes_max",
            "pending_max",
            "calls_max",
            "events_max",
            "positions_max",
            "frame_bytes_max",
            "addresses_max",
        ):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be at least 1, it is {getattr(self, name)!r}")
