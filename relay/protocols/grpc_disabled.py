"""A client of gRPC on a port that cannot serve it: its first call is answered with how to change that.

Nothing of gRPC need be installed for this: the answer is one HEADERS frame (RFC 9113 section 6.2), with literals only.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from relay.config.grpc import INSTALLED
from relay.protocols.listener_context import PendingConnection, SetupProtocol

NEEDS_TLS: Final = "this port needs TLS"
NO_GRPC: Final = "this port does not speak gRPC: add grpc to the protocols of its listener"
NOT_INSTALLED: Final = ", and install relay-messaging[grpc] on the node"

PREFACE_BYTES: Final = 24
READ_BYTES_MAX: Final = 65_536
"""A call comes earlier."""
HEADERS, SETTINGS = 1, 4
ENDS: Final = 0x5
"""Flags: the last frame of the answer, with all of its headers."""
FRAME: Final = Struct(">BHBBI")
"""A frame's length in three bytes, its type, flags, and stream."""
FRAME_BYTES: Final = 9
STATUS_200: Final = b"\x88"
UNIMPLEMENTED: Final = b"12"


def _literal(name: bytes, value: bytes) -> bytes:
    """A header as it is written without any table (RFC 7541 section 6.2.2)."""
    assert max(len(name), len(value)) < 127
    return b"\0%c%b%c%b" % (len(name), name, len(value), value)


def frame(kind: int, flags: int, stream: int, content: bytes = b"") -> bytes:
    """One frame."""
    return FRAME.pack(0, len(content), kind, flags, stream) + content


class GrpcDisabledProtocol(SetupProtocol):
    """Serves such a connection until its first call."""

    __slots__ = ()

    def connectionMade(self) -> None:
        """Clients wait for this before they call."""
        self.transport.write(frame(SETTINGS, 0, 0))

    def step(self) -> None:
        """Look for the head of a call."""
        data, at = self.data, PREFACE_BYTES
        while at + FRAME_BYTES <= len(data):
            high, size, kind, _, stream = FRAME.unpack_from(data, at)
            if kind == HEADERS:
                self._answer(stream)
                return
            at += FRAME_BYTES + (high << 16 | size)
        if len(data) > READ_BYTES_MAX:
            self.drop()

    def _answer(self, stream: int) -> None:
        said = {b"content-type": b"application/grpc", b"grpc-status": UNIMPLEMENTED}
        said[b"grpc-message"] = why(self.arrival).encode()
        head = STATUS_200 + b"".join(_literal(*each) for each in said.items())
        self.transport.write(frame(HEADERS, ENDS, stream, head))
        self.drop()


def why(arrival: PendingConnection) -> str:
    """What is in the way on this connection."""
    if arrival.entrance.tls is not None and not arrival.secure:
        return NEEDS_TLS
    return NO_GRPC if INSTALLED else NO_GRPC + NOT_INSTALLED
