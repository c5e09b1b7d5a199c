"""Keeps a node's files readable by the node when root runs a command that replaces them."""

from __future__ import annotations

from pathlib import Path

from relay.util import platforms


class FileOwner:
    """Remembers who owns ``path``, or else the nearest directory above it that exists."""

    def __init__(self, path: str | Path) -> None:
        path = Path(path).absolute()
        self._existing = next(each for each in (path, *path.parents) if each.exists())
        self._status = self._existing.stat()

    def hand_over(self, path: str | Path) -> None:
        """Give that owner ``path`` if root owns it, and also the directories that were created for it."""
        path = Path(path).absolute()
        new_directories = [parent for parent in path.parents if self._existing in parent.parents]
        for each in (path, *new_directories):
            platforms.give_away_from_root(each, self._status)
