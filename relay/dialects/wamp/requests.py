"""Tracks a WAMP client's requests until the core answers them.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from relay.dialects.wamp import codes
from relay.dialects.wamp import messages as m

PendingRequest = tuple[type, int, Any]
"""The message type, the client's request ID, and type-specific data for building the response."""

CODES: defaultdict[type, int] = defaultdict(
    lambda: codes.CALL,
    {
        m.Publish: codes.PUBLISH,
        m.Subscribe: codes.SUBSCRIBE,
        m.Unsubscribe: codes.UNSUBSCRIBE,
        m.Call: codes.CALL,
        m.Register: codes.REGISTER,
        m.Unregister: codes.UNREGISTER,
    },
)
"""The WAMP type code of each request. Any other request to the core is reported as a CALL."""


class PendingRequests:
    """The pending requests of one client.

    They are keyed by sequence numbers that this class assigns, because clients may reuse their request IDs.
    """

    __slots__ = ("_pending", "_seq")

    def __init__(self) -> None:
        self._seq = 0
        self._pending: dict[int, PendingRequest] = {}

    def add(self, request_type: type, request: int, detail: Any = None) -> int:
        """Record a request and return its sequence number for the core."""
        self._seq += 1
        self._pending[self._seq] = (request_type, request, detail)
        return self._seq

    def get(self, seq: int) -> PendingRequest | None:
        """Return a pending request without removing it, or None."""
        return self._pending.get(seq)

    def pop(self, seq: int) -> PendingRequest | None:
        """Remove and return a pending request, or return None."""
        return self._pending.pop(seq, None)
