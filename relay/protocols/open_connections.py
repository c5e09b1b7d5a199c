"""Tracks the stream connections of an embedded node, whose process does not end when the node stops."""

from __future__ import annotations

from typing import Any
from weakref import WeakSet


class OpenConnections:
    """The transports that the node's listeners have accepted, whichever protocol has taken them over since."""

    def __init__(self) -> None:
        self._transports: WeakSet[Any] = WeakSet()

    def add(self, transport: Any) -> None:
        """Track a transport for as long as it exists."""
        self._transports.add(transport)

    def abort(self) -> int:
        """Abort the connections that are still open, and return their number."""
        transports = [transport for transport in self._transports if transport.connected]
        self._transports.clear()
        for transport in transports:
            transport.abortConnection()
        return len(transports)
