"""Interfaces between the transports and the core. ``relay.interfaces`` re-exports them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from zope.interface import Attribute, Interface

if TYPE_CHECKING:

    from relay.dialects.base import DialectProtocol
    from relay.errors import RelayError
    from relay.wire.contracts import Frame
    from relay.wire.message import Message


class IPeer(Interface):
    """One live connection as the core sees it: an object beside the Twisted protocol.

    Promise: frames leave in the order of ``send``; what is sent in one reactor turn leaves in one write where that is
    possible; nothing is sent after ``close``.

    One that has ``fresh``, which is False, and ``freshen()`` is called before the first frame that has a ``key``, a
    time after which it is worth nothing, or may be dropped: from then on it lets little wait where nothing can be left
    out.
    """

    transport: str = Attribute("tcp, tls, unix, ws, wss …: the label of the transport.")
    dialect: str = Attribute("The dialect's name.")
    encoding: int = Attribute("A number that peers share whose ``encode`` makes the same frames.")
    encode: Callable[[Message], Frame] = Attribute("Makes a message a frame, the same for all peers of the encoding.")
    machine: DialectProtocol | None = Attribute(
        "The dialect's machine where frames differ from peer to peer, else None."
    )
    address: str = Attribute("The client's address, without port, also behind a trusted proxy; '' for a Unix socket.")
    listener: str = Attribute("The listener's name in the configuration.")
    certificate: str = Attribute("Common name of a verified client certificate, or ''.")
    key: str = Attribute("Public key that the client proved in the secure channel, base64, or ''.")
    local: bool = Attribute("True for clients on this machine: ``relay.http.client_address`` says who is.")

    loose: Callable[[bytes, str | None], bool | None] | None = Attribute(
        "Where the transport carries frames apart from the session's: sends one that is neither counted nor sent again "
        "after a resume; of those with the same key only the newest is handed over. False: it is too large to be "
        "carried so. None: all frames go by send."
    )
    apart: int = Attribute("Flags of the messages without seq that go by loose and come so; 0 where loose is None.")

    def send(frame: Frame, key: str | None = None, flags: int = 0) -> None:
        """Queue ``frame``, which ``encode`` has made. ``key``: of those with the same only the newest counts when the
        peer is slow. ``flags``: those of ``relay.core.sessions.outbox``."""

    def queued_bytes() -> int:
        """What waits to be handed to the transport."""

    def unsent() -> int:
        """Session frames certainly never handed to the transport; 0 while it is there, they may still be written."""

    def watch(overflowed: Callable[[], None], skip_frame: Callable[[int], Frame]) -> None:
        """The core's part in the slow-consumer policy: ``overflowed`` is called, once, when the peer must go (in the
        middle of a ``send``: the core closes it afterwards); ``skip_frame(n)`` makes the frame that stands for ``n``
        frames left out."""

    def challenge(question: Any) -> Awaitable[Any]:
        """For an authenticator whose proof takes more than the hello: asks the client, gives its answer. Raises
        ``Unsupported`` where the dialect has no challenges."""

    def pause(why: str) -> None:
        """Stop reading from the peer until ``resume`` was called for every ``why`` given."""

    def resume(why: str) -> None:
        """Take one reason for pausing back."""

    def close(reason: int, text: str = "") -> None:
        """Flush, then close the transport; abort it when the peer does not take what is left within a few seconds.

        ``reason`` is a close reason of ``relay.wire.kinds``. The goodbye frame, where the dialect has one, was sent
        before by the core. ``IConnection.lost`` follows, later, once.
        """


class IConnection(Interface):
    """What the transport calls, for one peer."""

    heard: bool = Attribute("Set to True for a sign of life that is no message; reset by the core.")

    def receive(message: Message) -> None:
        """One decoded message, in the order of arrival. Never raises for what the peer did."""

    def failed(error: RelayError) -> None:
        """The dialect met broken input: the core says goodbye and closes the peer."""

    def lost(text: str, clean: bool) -> None:
        """The transport is gone. ``text`` for the log; ``clean``: the peer closed it in an orderly way."""


class IAdmission(Interface):
    """The core's door."""

    def admit(address: str, listener: str) -> int:
        """Before a protocol is built: 0 when a connection from ``address`` may come in, else a close reason."""

    def connected(peer: IPeer) -> IConnection:
        """A peer is there: everything it says goes to the returned object. The handshake time-out starts."""
