"""A line protocol for relay. Clients send HELLO [token], SUB channel and PUB channel text."""

from collections.abc import Iterator

from relay.dialects.base import DialectProtocol, ListenerSettings, SharedEncoding
from relay.dialects.registry import DialectSpec
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire import kinds
from relay.wire.handshake import Login, write
from relay.wire.message import Message


class LineProtocol(DialectProtocol):
    """Translates between one client's lines and relay's messages."""

    name = "line"

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._buffer = b""

    def receive(self, data: bytes) -> Iterator[Message]:
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in lines:
            match line.decode("utf-8", "replace").strip().split(" ", 2):
                case ["HELLO", *token]:
                    yield write(kinds.HELLO, Login(token="".join(token), silence_s=0))
                case ["SUB", channel]:
                    yield Message(kinds.SUBSCRIBE, channel, seq=1)  # a seq requests a reply
                case ["PUB", channel, text]:
                    yield Message(kinds.PUBLISH, channel, text.encode(), kinds.TEXT, seq=1)
                case _:
                    self.failed = RemoteProtocolError("expected HELLO, SUB or PUB")
                    return
        if len(self._buffer) > self.frame_bytes_max:
            self.failed = FrameTooLarge(f"a line is longer than {self.frame_bytes_max} bytes")

    def can_receive(self, message: Message) -> bool:
        return False  # the protocol has no direct messages, and no calls to a client

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        message = shared.message
        text = b" ".join(message.body.splitlines())  # a body must not be able to start a line of its own
        if message.kind in (kinds.WELCOME, kinds.REPLY):
            self.line.write(b"OK\n")
        elif message.kind == kinds.ERROR:
            self.line.write(b"ERR %b\n" % text)
        elif message.kind == kinds.EVENT:
            self.line.write(b"MSG %b %b\n" % (message.name.encode(), text), key=key, flags=flags)


SPEC = DialectSpec(name="line", protocol="line", first=(b"HELLO",), stream=LineProtocol)
