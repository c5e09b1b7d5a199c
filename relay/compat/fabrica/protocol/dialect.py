"""Translates between a Fabrica Net client's frames ("packs") and the core's messages.

Fabrica Net is a third-party framework. Each pack is preceded by its length, a big-endian i32 of at least 1. A *packet*
is the parsed content of a pack.

An anonymous session starts with the connection. The first pack is the application's login: a call whose handler may
bind the session to a user. The client must wait for the reply before sending more, and an error closes the connection.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from relay.compat.fabrica.protocol import packets
from relay.compat.fabrica.protocol.packets import Packet
from relay.config.fabrica import Fabrica as FabricaOptions
from relay.config.fabrica import Janus as JanusOptions
from relay.dialects.base import DialectScheduler, ListenerSettings, SharedEncoding
from relay.dialects.length_prefixed import ONE_WAY_KINDS, LengthPrefixedProtocol, hello
from relay.errors import FrameTooLarge, RemoteProtocolError, Unauthenticated, Unsupported
from relay.wire import kinds
from relay.wire.handshake import Goodbye, Login, write
from relay.wire.message import Fields, Message

LENGTH_BYTES: Final = 4
DEFAULT_OBJECT_TYPE: Final = "player"
AUTH_PROCEDURE: Final = "fabrica.auth"
PACK_PROCEDURE: Final = "fabrica.pack"
UNPARSED_PACKET: Final = Packet()
"""An empty packet that stands in for a request that was not parsed.

The protocol keeps each pending request's packet, to build the response from it. If a frame is forwarded to the core
without being parsed, there is no packet, so this one is kept instead.
"""


class PackProtocol(LengthPrefixedProtocol[Packet]):
    """Base class for the Fabrica and Janus protocols. Subclasses implement ``encode_pack``.

    For each pending request, the request's packet is kept with its data removed.
    """

    def __init__(self, setting: ListenerSettings, options: FabricaOptions | JanusOptions) -> None:
        super().__init__(setting)
        self.options = options

    def frame_size(self, data: bytes, at: int) -> int:
        if len(data) < at + LENGTH_BYTES:
            return 0
        length = int.from_bytes(data[at : at + LENGTH_BYTES])
        if length > self.options.pack_bytes_max:
            raise FrameTooLarge(
                f"a pack of {length} bytes; at most {self.options.pack_bytes_max} are allowed "
                f"({self.name}.pack_bytes_max)"
            )
        if not length:
            raise RemoteProtocolError("an empty pack")
        return LENGTH_BYTES + length

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        message = shared.message
        if message.kind in ONE_WAY_KINDS:
            if not self.write(self.encode_pack(message, None), key, flags):
                shared.discard()
        elif message.kind == kinds.REPLY:
            request = self.take_pending(message)
            if request is not None:
                self.write(self.encode_pack(message, request))
        elif message.kind == kinds.PULL:
            self.reject_call(message, Unsupported(f"{self.name} clients cannot answer calls"))

    def encode_pack(self, message: Message, request: Packet | None) -> bytes:
        """Encode ``message``, or return b"" to send nothing. ``request`` is the request that it answers, if any."""
        raise NotImplementedError

    def packet_of(self, message: Message, request: Packet | None) -> Packet | None:
        """Convert ``message`` to a packet, or log a warning and return None if that is not possible."""
        packet = packets.packet_of(self.name, message, request)
        if packet is None:
            reason = f"{message.name!r} is not a packet name; use {self.name}.MOD.SEQ, or the metadata mod and seq"
            self.setting.warn(f"{self.name} name", f"{self.name}: {reason}")
        return packet

    def to_call(self, packet: Packet) -> Message:
        """Convert a packet to a call.

        All calls for the same game object have the same ordering key, so that they reach the same provider.
        """
        body = packet.data or b""
        packet.data = b""
        object_type = next(
            (module.type for module in self.options.modules if module.mod == packet.mod), DEFAULT_OBJECT_TYPE
        )
        fields: Fields = {kinds.ORDERING_KEY: f"{object_type}:{packet.obj}", kinds.METADATA: packet.metadata()}
        name = packets.name_of(self.name, packet.mod, packet.seq)
        codec = kinds.CODEC_NUMBERS[self.options.codec]
        return Message(kinds.PULL, name, body, codec, seq=self.add_pending(packet), fields=fields)

    def write(self, pack: bytes, key: str | None = None, flags: int = 0) -> bool:
        """Send a pack to the client, and return whether it was sent.

        It is dropped if it is empty, or if it is so large that the client would close the connection.
        """
        if len(pack) > self.options.pack_bytes_max:
            reason = f"a pack of {len(pack)} bytes was dropped; clients accept at most {self.options.pack_bytes_max}"
            self.setting.warn(f"{self.name} large", f"{self.name}: {reason} ({self.name}.pack_bytes_max)")
            return False
        if pack:
            self.line.write(len(pack).to_bytes(LENGTH_BYTES), pack, key, flags)
        return bool(pack)


class FabricaProtocol(PackProtocol):
    """The protocol state of one Fabrica connection."""

    name = "fabrica"

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting, setting.listener.fabrica)
        self._is_raw = setting.listener.fabrica.packets == "raw"
        self._is_logged_in = False

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """Start an anonymous session."""
        super().opened(turns)
        return (hello(Login(client=self.name, silence_s=self.options.idle_timeout_s)),)

    def handle_frame(self, frame: bytes) -> Iterable[Message]:
        if self._seq and not self._is_logged_in:
            raise RemoteProtocolError("a pack arrived before the first one was answered")
        if not self._is_raw:
            return (self.to_call(packets.from_json(frame[LENGTH_BYTES:])),)
        name = PACK_PROCEDURE if self._is_logged_in else AUTH_PROCEDURE
        codec = kinds.CODEC_NUMBERS[self.options.codec]
        return (Message(kinds.PULL, name, frame[LENGTH_BYTES:], codec, 0, self.add_pending(UNPARSED_PACKET)),)

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """Write a message to the client. Pushes and events are dropped until the client's login has been answered."""
        message = shared.message
        if message.kind == kinds.ERROR:
            self.take_pending(message)
            self.log_error(message, "a pack is not answered" if self._is_logged_in else "a login is refused")
            if not self._is_logged_in:
                self.scheduler.tell(write(kinds.GOODBYE, Goodbye(kinds.NORMAL, text="as its login was refused")))
            return

        if not self._is_logged_in and message.kind == kinds.REPLY and message.seq in self.pending:
            self._is_logged_in = True
        if self._is_logged_in or message.kind == kinds.PULL:
            super().send(shared, key, flags)
        elif message.kind in (kinds.EVENT, kinds.PUSH):
            error = Unauthenticated("a message was dropped, because the client's login has not been answered")
            self.line.rejected(error, message.kind, message.name)
            shared.discard()

    def encode_pack(self, message: Message, request: Packet | None) -> bytes:
        if self._is_raw:
            return message.body
        packet = self.packet_of(message, request)
        return b"" if packet is None else msgspec.json.encode(packet)
