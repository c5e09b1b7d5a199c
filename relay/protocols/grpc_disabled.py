"""Rejects gRPC clients on a port that does not serve gRPC. The error explains how to enable gRPC.

This module needs no gRPC packages, because the response is a single HEADERS frame (RFC 9113 section 6.2) that contains
only literal headers.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from relay.config.grpc import INSTALLED
from relay.protocols.listener_context import PendingConnection, SetupProtocol

NEEDS_TLS: Final = "this port needs TLS"
NO_GRPC: Final = "this port does not speak gRPC: add grpc to the protocols of its listener"
NOT_INSTALLED: Final = ", and install relay's grpc extra on the node"

PREFACE_BYTES: Final = 24
READ_BYTES_MAX: Final = 65_536
"""The connection is closed if the client sends this many bytes without starting a call."""
HEADERS = 1
SETTINGS = 4
END_FLAGS: Final = 0x5
"""The flags END_STREAM and END_HEADERS."""
FRAME: Final = Struct(">BHBBI")
"""An HTTP/2 frame header: a three-byte length, the type, the flags and the stream ID."""
FRAME_BYTES: Final = 9
STATUS_200: Final = b"\x88"
UNIMPLEMENTED: Final = b"12"


def _encode_literal_header(name: bytes, value: bytes) -> bytes:
    """Encode a literal header without indexing (RFC 7541 section 6.2.2)."""
    assert max(len(name), len(value)) < 127
    return b"\0%c%b%c%b" % (len(name), name, len(value), value)


def frame(kind: int, flags: int, stream: int, content: bytes = b"") -> bytes:
    """Encode an HTTP/2 frame."""
    return FRAME.pack(0, len(content), kind, flags, stream) + content


class GrpcDisabledProtocol(SetupProtocol):
    """Waits for a client's first gRPC call, rejects it and closes the connection."""

    __slots__ = ()

    def connectionMade(self) -> None:
        """Send the SETTINGS frame that clients wait for before they make a call."""
        self.transport.write(frame(SETTINGS, flags=0, stream=0))

    def process_buffer(self) -> None:
        """Respond once a HEADERS frame has arrived."""
        data = self.data
        offset = PREFACE_BYTES
        while offset + FRAME_BYTES <= len(data):
            length_high, length_low, frame_type, _, stream = FRAME.unpack_from(data, offset)
            if frame_type == HEADERS:
                self._reject_call(stream)
                return
            offset += FRAME_BYTES + (length_high << 16 | length_low)
        if len(data) > READ_BYTES_MAX:
            self.drop()

    def _reject_call(self, stream: int) -> None:
        fields = {b"content-type": b"application/grpc", b"grpc-status": UNIMPLEMENTED}
        fields[b"grpc-message"] = unavailable_reason(self.pending).encode()
        head = STATUS_200 + b"".join(_encode_literal_header(name, value) for name, value in fields.items())
        self.transport.write(frame(HEADERS, END_FLAGS, stream, head))
        self.drop()


def unavailable_reason(pending: PendingConnection) -> str:
    """Return the reason why gRPC is unavailable on this connection."""
    if pending.listener_context.tls is not None and not pending.secure:
        return NEEDS_TLS
    return NO_GRPC if INSTALLED else NO_GRPC + NOT_INSTALLED
