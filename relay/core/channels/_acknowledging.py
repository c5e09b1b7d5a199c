"""An interface that ``relay.core.channels.distribution`` tests for at run time, which mypyc cannot compile."""

from __future__ import annotations

from typing import Protocol, runtime_checkable


@runtime_checkable
class AcknowledgesOnEcho(Protocol):
    """A dialect, or its session state, that acknowledges a publication when the publisher receives its own event."""

    def wait_for_reply(self, message_id: bytes) -> None:
        """Acknowledge this publication only when the core replies."""
