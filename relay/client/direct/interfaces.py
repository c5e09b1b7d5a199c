"""The interfaces between a peer-to-peer conversation and an attempt to open a direct network path for it.

A path carries *records*. Each record holds one message of the conversation, or just an acknowledgement.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

import msgspec

from relay.client.direct.sequencing import Line

BEAT_S: Final = 0.5
"""The interval between keepalive probes, which also keep NAT mappings open."""
SILENT_BEATS: Final = 8
"""A path is considered broken after this many unanswered probes."""
_DOUBTFUL_BEATS: Final = 2
"""After this many unanswered probes, the connection to the node is checked too."""


class AttemptResult(msgspec.Struct, frozen=True):
    """The outcome of an attempt to open a direct path.

    Attributes:
        opened: Whether the attempt succeeded.
        method: The method that succeeded or was tried: ``dial``, ``predict``, ``birthday`` or ``webrtc``.
        seconds: How long the attempt took.
        own: This client's NAT kind, if known.
        other: The other client's NAT kind, if known.
    """

    opened: bool
    method: str
    seconds: float
    own: str = ""
    other: str = ""


class DirectPath(Protocol):
    """A direct connection to the other client, including the attempt to open it.

    After ``close``, it makes no more calls to its ``PathOwner``.
    """

    def start(self) -> None:
        """Start the attempt."""

    def signalled(self, signal: dict[str, Any]) -> None:
        """Handle a signal from the other client. Raises ``RemoteProtocolError``."""

    def write(self, line: Line) -> bool:
        """Buffer a record until the next ``flush``. Return False if it must go through the node instead."""

    def flush(self) -> None:
        """Send the buffered records."""

    def close(self) -> None:
        """Close the path, notifying the other client if possible."""


class PathOwner(Protocol):
    """Receives the events of a ``DirectPath``."""

    def signal(self, signal: dict[str, Any]) -> None:
        """Send a signal to the other client's ``DirectPath`` through the node."""

    def tried(self, attempt: AttemptResult) -> None:
        """Called when the attempt has succeeded or failed."""

    def broken(self) -> None:
        """Called when an open path stops working."""

    def probe_node(self) -> None:
        """Check the connection to the node, because the path is silent and the network may have changed."""

    def heard(self, lines: list[Line]) -> None:
        """Called with the records that arrived on the path."""

    def soon(self) -> None:
        """Schedule a call to ``flush`` for the next event loop iteration."""
