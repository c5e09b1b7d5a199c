"""A connection to a neighbouring Majula node, inbound or outbound.

Majula is a third-party system whose nodes form a network that relay can join. This module reassembles fragmented
messages and handles the registration, the signed message that opens a link.

    bytes ─▶ fragments ─▶ Frame ─▶ Network.check (first message) or Network.receive (all others)

The core treats a link as a session that has no permissions, so the usual connection limits, send buffer and timeouts
apply to it. The link's messages are interpreted by the ``LinkHost``, which all links in a process share.

Anyone who obtains a recent registration can replay it to a node that has not seen it yet, and so pose as its sender. A
stranger must not be able to obtain relay's registration just by connecting. On an inbound link, relay therefore sends
its registration only after it has received a valid one from the peer.

An admitted link carries the traffic of many clients, so an unusable message is dropped without closing the link.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.

A KCP listener with the protocol ``majula`` ignores ``kcp.smux``, and does not multiplex.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, Protocol

from relay.compat.majula.protocol import frames
from relay.compat.majula.protocol.frames import HEAD_BYTES, LAST, MORE, Frame
from relay.dialects.base import DialectOutput, DialectScheduler, ListenerSettings, SharedEncoding
from relay.dialects.length_prefixed import NO_MESSAGES, LengthPrefixedProtocol, hello
from relay.dialects.registry import MAJULA
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire import kinds
from relay.wire.handshake import Login
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.config.majula import Majula

NO_TOKEN: Final = "this node does not accept Majula links: majula.token is not set"


class LinkHost(Protocol):
    """The local Majula node, shared by all links in a process."""

    options: Majula
    identity: Any

    def registration(self) -> Frame:
        """Build a fresh registration for this node."""

    def check(self, link: MajulaLinkProtocol, register: Frame) -> None:
        """Validate a peer's registration. Raises ``RemoteProtocolError`` to reject the link."""

    def joined(self, link: MajulaLinkProtocol) -> None:
        """Add a link that the core has also admitted."""

    def receive(self, link: MajulaLinkProtocol, frame: Frame) -> None:
        """Handle a message from an admitted link."""

    def lost(self, link: MajulaLinkProtocol) -> None:
        """Remove an admitted link that has closed."""


class LinkOutput(DialectOutput, Protocol):
    """The connection that a link writes to, with access to its outbox."""

    outbox: Any


class MajulaLinkProtocol(LengthPrefixedProtocol[None]):
    """The protocol state of one link.

    Attributes:
        peer: The neighbour's ID, once it has registered.
        registered: Whether the neighbour has accepted our registration.
    """

    name = MAJULA
    line: LinkOutput

    def __init__(self, setting: ListenerSettings, dialled: bool = False) -> None:
        super().__init__(setting)
        self._is_outbound = dialled
        self.peer = ""
        self._network: LinkHost | None = setting.common.get(MAJULA)
        self._fragments = bytearray()
        self._is_skipping_message = False
        self._is_admitted = False
        self.registered = False

    @property
    def backlog_bytes(self) -> int:
        """The number of bytes queued because the transport is congested."""
        outbox = self.line.outbox
        return int(outbox.queued_bytes) if outbox.paused else 0

    def write(self, frame: Frame) -> None:
        """Send a message."""
        assert self._network is not None
        self.line.write(b"", frames.write(frame, self._network.options.fragment_bytes))

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """Send our registration first if this is an outbound link."""
        if self._network is not None:
            self.identity = self._network.identity
            if self._is_outbound:
                self.write(self._network.registration())
        return super().opened(turns)

    def frame_size(self, data: bytes, at: int) -> int:
        if data[at] not in (LAST, MORE):
            raise RemoteProtocolError(f"a fragment of type {data[at]}; Majula has {LAST} and {MORE}")
        if len(data) < at + HEAD_BYTES:
            return 0

        size = int.from_bytes(data[at + 1 : at + HEAD_BYTES])
        if len(self._fragments) + size > self.frame_bytes_max:
            error = FrameTooLarge(f"a message of more than {self.frame_bytes_max} bytes ({self.limit_name})")
            if not self._is_admitted:
                raise error
            self._fragments = bytearray()
            self._is_skipping_message = True
            self._warn_dropped(error)
        return HEAD_BYTES + size

    def handle_frame(self, fragment: bytes) -> Iterable[Message]:
        network = self._network
        if network is None:
            raise RemoteProtocolError(NO_TOKEN)

        if self._is_skipping_message:
            self._is_skipping_message = fragment[0] == MORE
            return NO_MESSAGES
        self._fragments += fragment[HEAD_BYTES:]
        if fragment[0] == MORE or not self._fragments:
            return NO_MESSAGES

        data = bytes(self._fragments)
        self._fragments = bytearray()
        if self._is_admitted:
            self.registered = True
            try:
                frame = frames.read(data)
            except RemoteProtocolError as error:
                self._warn_dropped(error)
            else:
                network.receive(self, frame)
        elif not self.peer:
            frame = frames.read(data)
            network.check(self, frame)
            self.peer = frame.source
            if not self._is_outbound:
                self.write(network.registration())
            return (hello(Login(client=f"majula link {self.peer}", silence_s=network.options.idle_timeout_s)),)
        return NO_MESSAGES

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """Handle the core's welcome and goodbye, and ignore all other messages."""
        if shared.message.kind == kinds.WELCOME and self._network is not None:
            self._is_admitted = True
            self._network.joined(self)
        elif shared.message.kind == kinds.GOODBYE:
            self.closed()

    def can_receive(self, message: Message) -> bool:
        """Return False, because each node receives through a session of its own, and not through its link's."""
        return False

    def closed(self) -> None:
        if self._is_admitted and self._network is not None:
            self._is_admitted = False
            self._network.lost(self)

    def _warn_dropped(self, error: RemoteProtocolError) -> None:
        self.setting.warn("majula unreadable", f"majula: a message from {self.peer!r} is dropped: {error}")
