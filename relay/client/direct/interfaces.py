"""The border between a conversation and one attempt at a direct way."""

from __future__ import annotations

from typing import Any, Final, Protocol

import msgspec

from relay.client.direct.sequencing import Line

BEAT_S: Final = 0.5
"""Between two questions whether a way stands; they also keep the NATs open."""
SILENT_BEATS: Final = 8
"""So many without an answer: it does not."""


class AttemptResult(msgspec.Struct, frozen=True):
    """How an attempt ended. ``method``: what opened the way, or what was planned when it was not ``opened``: dial,
    predict, birthday, or webrtc. ``own`` and ``other``: the kinds of NAT, where they are known."""

    opened: bool
    method: str
    seconds: float
    own: str = ""
    other: str = ""


class DirectPath(Protocol):
    """One attempt, and the way that it has opened. After ``close`` its owner hears nothing more."""

    def start(self) -> None:
        """Begin."""

    def signalled(self, signal: dict[str, Any]) -> None:
        """The other side says so. Raises ``RemoteProtocolError``."""

    def write(self, line: Line) -> bool:
        """Send it with the next ``flush``; False when it has to go through the node."""

    def flush(self) -> None:
        """Send what waits."""

    def close(self) -> None:
        """End it, and let the other side know if that is possible."""


class PathOwner(Protocol):
    """Whom a way tells."""

    def signal(self, signal: dict[str, Any]) -> None:
        """Tell the other side's way, through the node."""

    def tried(self, attempt: AttemptResult) -> None:
        """The way stands, or will not."""

    def broken(self) -> None:
        """It stood, and does no more."""

    def heard(self, lines: list[Line]) -> None:
        """They came by it."""

    def soon(self) -> None:
        """Call ``flush`` when what runs now has returned."""
