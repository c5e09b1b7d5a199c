"""Interfaces between the transports and the core. ``relay.interfaces`` re-exports them."""

# mypy: disable-error-code="empty-body"

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from zope.interface import Interface

from relay.interfaces.typed import Attribute, TypedInterface, ZopeInterface
from relay.wire.runs import Run

if TYPE_CHECKING:
    from relay.core.sessions.base_peer import BasePeer
    from relay.dialects.base import DialectProtocol
    from relay.errors import RelayError
    from relay.wire.contracts import Frame
    from relay.wire.message import Message


class IPeer(TypedInterface, metaclass=ZopeInterface):
    """The core's handle on one live connection. It is a separate object from the Twisted protocol.

    Frames are written in the order of ``send``. Frames that are sent in the same reactor iteration are combined into a
    single write where possible. Nothing is sent after ``close``.
    """

    transport: str = Attribute("tcp, tls, unix, ws, wss …: the label of the transport.")
    dialect: str = Attribute("The dialect's name.")
    encoding: int = Attribute("Identifies the encoding. Peers with the same number can share encoded frames.")
    encode: Callable[[Message], Frame] = Attribute("Encodes a message as a frame for all peers with this encoding.")
    machine: DialectProtocol | None = Attribute(
        "The dialect's protocol state machine if frames must be encoded per peer, otherwise None."
    )
    address: str = Attribute("The client's IP address, as reported by a trusted proxy if any; '' for a Unix socket.")
    listener: str = Attribute("The listener's name in the configuration.")
    certificate: str = Attribute("Common name of a verified client certificate, or ''.")
    key: str = Attribute("The base64 public key with which the client authenticated the secure channel, or ''.")
    local: bool = Attribute("Whether the client is on this host, as determined by ``relay.http.client_address``.")

    loose: Callable[[bytes, str | None], bool | None] | None = Attribute(
        "Sends a frame unreliably, outside the session's stream: it is not counted or resent after a resume, and only "
        "the newest frame with a given key is delivered. Returns False if the frame is too large. None if the "
        "transport has no unreliable channel."
    )
    apart: int = Attribute("The flags that select unsequenced messages for ``loose``, both ways; 0 if it is None.")

    def send(self, frame: Frame, key: str | None = None, flags: int = 0) -> None:
        """Queue a frame produced by ``encode``.

        Some frames should be dropped if they wait too long for a slow client. These are frames that have a conflation
        ``key``, frames that have an expiry time, and frames that are marked as droppable. A frame can no longer be
        dropped once it has reached a lower-level buffer, such as the socket's.

        Args:
            key: Conflation key. If the peer is slow, only the newest frame with this key is sent.
            flags: Flags from ``relay.core.sessions.send_buffer``.
        """

    def queued_bytes(self) -> int:
        """Return the number of bytes waiting to be passed to the transport."""

    def unsent(self) -> int:
        """Return how many of the session's frames never reached the transport.

        The result is 0 while the connection is open, because the frames may still be written.
        """

    def hung_up(self) -> bool:
        """Return whether the client is known to have closed the connection, even if some of its data is unread."""

    def watch(self, overflowed: Callable[[], None], skip_frame: Callable[[int], Frame]) -> None:
        """Install the core's callbacks for the slow-consumer policy.

        Args:
            overflowed: Called once, during a ``send``, if the peer must be disconnected. The core closes it later.
            skip_frame: Builds the frame that tells the client how many frames were dropped.
        """

    def challenge(self, question: Any) -> Awaitable[Any]:
        """Send an authentication challenge to the client, and return its response.

        Raises ``Unsupported`` if the client's protocol does not support challenges.
        """

    def pause(self, why: str) -> None:
        """Stop reading from the peer.

        ``why`` names the reason. Several reasons can apply at once, and reading stays paused until ``resume`` has been
        called for each of them.
        """

    def resume(self, why: str) -> None:
        """Remove one reason for pausing. Reading resumes when none is left."""

    def close(self, reason: int, text: str = "") -> None:
        """Flush and close the transport. Abort it if the peer does not read the remaining data within a few seconds.

        ``reason`` is a close reason from ``relay.wire.kinds``. The core has already sent the goodbye frame, if the
        client's protocol has such a frame. ``IConnection.lost`` is called once, after this method has returned.
        """


class IConnection(Interface):
    """The core's side of one connection, to which the transport reports events."""

    heard: bool = Attribute("Set by the transport on activity other than a message, and reset by the core.")

    def run_length(run: Run) -> int:
        """Return how many of the first messages of ``run`` may be passed to ``receive_run`` together."""

    def receive_run(run: Run) -> None:
        """Handle decoded messages, in arrival order. Invalid input from the peer never makes this raise."""

    def failed(error: RelayError) -> None:
        """Report invalid input. The core sends a goodbye frame and closes the connection."""

    def lost(text: str, clean: bool) -> None:
        """Report that the connection closed. ``text`` is for the log; ``clean`` is True after an orderly close."""


class IAdmission(Interface):
    """Admission control: the entry point through which transports pass new connections to the core."""

    def admit(address: str, listener: str) -> int:
        """Decide whether to accept a connection from ``address``. This is called before a protocol object is created.

        Return 0 to accept the connection, or a close reason to refuse it.
        """

    def connected(peer: BasePeer) -> IConnection:
        """Register a new connection and start its handshake timeout. Return the object that receives its input."""
