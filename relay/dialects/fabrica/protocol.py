"""One client of Fabrica Net.

    i32 big-endian length, from 1 on │ pack

The session begins with the connection and speaks for nobody. The first pack is the application's login: a call, whose
handler may bind the session to a user. An error ends the connection; until its answer no other pack may come.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from relay.config.fabrica import Fabrica as FabricaOptions
from relay.config.fabrica import Janus as JanusOptions
from relay.dialects.base import DialectScheduler, ListenerSettings, SharedEncoding
from relay.dialects.fabrica import packets
from relay.dialects.fabrica.packets import Packet
from relay.dialects.length_prefixed import TOLD, LengthPrefixedProtocol, hello
from relay.errors import FrameTooLarge, RemoteProtocolError, Unsupported
from relay.wire import kinds
from relay.wire.handshake import Goodbye, Login, write
from relay.wire.message import Fields, Message

LENGTH_BYTES: Final = 4
PLAYER: Final = "player"
AUTH: Final = "fabrica.auth"
PACK: Final = "fabrica.pack"
RAW: Final = Packet()
"""Stands for a pack that is not looked into."""


class PackProtocol(LengthPrefixedProtocol[Packet]):
    """What Fabrica and Janus have in common. A request is noted by its packet, less the data. Subclasses give
    ``pack_of``."""

    def __init__(self, setting: ListenerSettings, options: FabricaOptions | JanusOptions) -> None:
        super().__init__(setting)
        self.options = options

    def size_of(self, data: bytes, at: int) -> int:
        """As ``LengthPrefixedProtocol``."""
        if len(data) < at + LENGTH_BYTES:
            return 0
        length = int.from_bytes(data[at : at + LENGTH_BYTES])
        if length > self.options.pack_bytes_max:
            raise FrameTooLarge(f"a pack of {length} bytes; at most {self.options.pack_bytes_max} are allowed "
                                f"({self.name}.pack_bytes_max)")  # fmt: skip
        if not length:
            raise RemoteProtocolError("an empty pack")
        return LENGTH_BYTES + length

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """As ``Machine``."""
        message = shared.message
        if message.kind in TOLD:
            self.write(self.pack_of(message, None), key, flags)
        elif message.kind == kinds.REPLY:
            asked = self.answered(message)
            if asked is not None:
                self.write(self.pack_of(message, asked))
        elif message.kind == kinds.PULL:
            self.refuse(message, Unsupported(f"clients of {self.name} answer no calls"))

    def pack_of(self, message: Message, asked: Packet | None) -> bytes:
        """What the client gets of ``message``, which answers ``asked`` or nothing; b'' for nothing."""
        raise NotImplementedError

    def packet_of(self, message: Message, asked: Packet | None) -> Packet | None:
        """As ``packets.packet_of``; the log hears of a message that cannot be one."""
        found = packets.packet_of(self.name, message, asked)
        if found is None:
            sentence = f"{message.name!r} is no packet; name it {self.name}.MOD.SEQ, or give the metadata mod and seq"
            self.setting.warn(f"{self.name} name", f"{self.name}: {sentence}")
        return found

    def call(self, packet: Packet) -> Message:
        """For the core. The calls for one object have one key, by which they find one provider."""
        body, packet.data = packet.data or b"", b""
        type_ = next((each.type for each in self.options.modules if each.mod == packet.mod), PLAYER)
        fields: Fields = {kinds.ORDERING_KEY: f"{type_}:{packet.obj}", kinds.METADATA: packet.metadata()}
        name = packets.name_of(self.name, packet.mod, packet.seq)
        return Message(kinds.PULL, name, body, kinds.CODEC_NUMBERS[self.options.codec], 0, self.ask(packet), fields)

    def write(self, pack: bytes, key: str | None = None, flags: int = 0) -> None:
        """Send a pack, unless it is empty or would make the client close the connection."""
        if len(pack) > self.options.pack_bytes_max:
            sentence = f"a pack of {len(pack)} bytes is not sent; clients take {self.options.pack_bytes_max}"
            self.setting.warn(f"{self.name} large", f"{self.name}: {sentence} ({self.name}.pack_bytes_max)")
        elif pack:
            self.line.write(len(pack).to_bytes(LENGTH_BYTES), pack, key, flags)


class FabricaProtocol(PackProtocol):
    """See the module."""

    name = "fabrica"

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting, setting.listener.fabrica)
        self._raw = setting.listener.fabrica.packets == "raw"
        self._admitted = False

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """The session begins."""
        super().opened(turns)
        return (hello(Login(client=self.name, silence_s=self.options.idle_timeout_s)),)

    def take(self, frame: bytes) -> Iterable[Message]:
        """As ``LengthPrefixedProtocol``."""
        if self._seq and not self._admitted:
            raise RemoteProtocolError("a pack before the answer to the first one")
        if not self._raw:
            return (self.call(packets.from_json(frame[LENGTH_BYTES:])),)
        name, codec = PACK if self._admitted else AUTH, kinds.CODEC_NUMBERS[self.options.codec]
        return (Message(kinds.PULL, name, frame[LENGTH_BYTES:], codec, 0, self.ask(RAW)),)

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """As ``Machine``; before its login is answered a client is told nothing else."""
        message = shared.message
        if message.kind == kinds.ERROR:
            self.answered(message)
            self.unheard(message, "a pack is not answered" if self._admitted else "a login is refused")
            if not self._admitted:
                self.turns.tell(write(kinds.GOODBYE, Goodbye(kinds.NORMAL, text="as its login was refused")))
            return
        self._admitted = self._admitted or (message.kind == kinds.REPLY and message.seq in self.asked)
        if self._admitted or message.kind == kinds.PULL:
            super().send(shared, key, flags)

    def pack_of(self, message: Message, asked: Packet | None) -> bytes:
        """As ``PackProtocol``."""
        if self._raw:
            return message.body
        packet = self.packet_of(message, asked)
        return b"" if packet is None else msgspec.json.encode(packet)
