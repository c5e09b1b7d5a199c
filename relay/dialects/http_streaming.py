"""Machines whose clients hear by an HTTP response that goes on, and speak by further requests or not at all.

``relay.protocols.http.streaming`` carries them. Each thing that is written to the client stands between ``before`` and
``after``, so that it is an event of its own, or a line.
"""

from __future__ import annotations

from typing import Protocol

from relay.dialects.base import DialectOutput, DialectProtocol


class HttpStreamOutput(DialectOutput, Protocol):
    """What such a machine writes to."""

    def hear(self, data: bytes) -> None:
        """The client has said ``data`` by another request: it comes to ``DialectProtocol.receive``, after this turn."""

    def leave(self) -> None:
        """There is nothing for the client to hear: the session ends, after this turn."""


class HttpStreamProtocol(DialectProtocol):
    """``head``: the response's, which is written before all else; b'' for one that writes it itself, when it knows
    whether there is anything to hear. ``beat``: a sign of life for ``DialectOutput.ping``, which the client need not
    answer."""

    line: HttpStreamOutput
    head = b""
    before = b""
    after = b""
    beat = b""

    def last(self, reason: int, text: str) -> bytes:
        """The last bytes of the response, for a close reason of relay's."""
        return b""
