"""Base classes for protocols that deliver messages in a streaming HTTP response.

Clients send data in separate requests, or not at all. The transport, ``relay.protocols.http.streaming``, surrounds each
write with the protocol's ``frame_prefix`` and ``frame_suffix`` bytes. This turns the write into a server-sent event or
a line.
"""

from __future__ import annotations

from typing import Protocol

from relay.dialects.base import DialectOutput, DialectProtocol


class HttpStreamOutput(DialectOutput, Protocol):
    """The streaming response that an ``HttpStreamProtocol`` writes to."""

    def feed(self, data: bytes) -> None:
        """Pass ``data`` from a separate request to ``DialectProtocol.receive``, after this reactor iteration."""

    def leave(self) -> None:
        """End the session after this reactor iteration, because there is nothing to stream."""


class HttpStreamProtocol(DialectProtocol):
    """A protocol whose output is a streaming HTTP response.

    Attributes:
        head: The response headers, written first. This is empty if the protocol writes the headers itself, after it has
            learned whether the request succeeds.
        heartbeat: The keep-alive that ``DialectOutput.ping`` writes. The client need not answer it.
    """

    line: HttpStreamOutput
    head = b""
    frame_prefix = b""
    frame_suffix = b""
    heartbeat = b""

    def closing_bytes(self, reason: int, text: str) -> bytes:
        """Return the bytes that end the response, given one of relay's close reasons."""
        return b""
