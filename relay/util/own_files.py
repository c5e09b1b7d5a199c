"""Recognizes a node's own data, configuration, keys and secrets, so that no published directory exposes them.

Links and files can appear at any time, so each question is answered from the file system as it is then. A file is
recognized in two ways. Its identity (device and inode) finds it under any name. Its location finds it before it exists,
and finds companions such as a write-ahead log or a rotated copy.

Ask before opening a file: closing any descriptor of a SQLite database drops the process's locks on it.
"""

from __future__ import annotations

import functools
import glob
import os
import re
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, NamedTuple

from relay.util.bounded_table import BoundedTable

SEARCHES_CACHED_MAX: Final = 10_000
FORMER_FILES_MAX: Final = 10_000

_COMPANION_SUFFIX: Final = re.compile(
    r"(?:-wal|-shm|-journal|~|[-.][0-9][-0-9_]*"
    r"|\.(?:lock|mark|part|damaged|repaired|restored|replaced|moved|new|old|bak|orig|tmp|gz|xz|zst))$",
    re.IGNORECASE,
)
"""Matches what SQLite, relay's tools, editors and log rotation append to the name of a file."""

_Identity = tuple[int, int]


class PrivatePath(NamedTuple):
    """A file or directory that clients must not read or replace. It need not exist.

    Attributes:
        setting: What names it, for messages.
        pattern: If not empty, only the entries of the directory ``path`` that match this glob pattern are private.
        is_input: Whether others maintain it, so that those entries may be symbolic links.
    """

    setting: str
    path: str
    pattern: str = ""
    is_input: bool = True


class OwnFiles:
    """The private files of one node. ``includes`` may be called from any thread.

    Attributes:
        paths: Those of every configuration so far, because a key stays secret after a reload has replaced it.
    """

    def __init__(self) -> None:
        self.paths: tuple[PrivatePath, ...] = ()
        self._former_files: BoundedTable[tuple[_Identity, int], None] = BoundedTable(FORMER_FILES_MAX)
        """The identity and modification time of each input file, to recognize it after it has been replaced."""
        self._has_private_link = functools.lru_cache(SEARCHES_CACHED_MAX)(_search_for_link)

    def add(self, added: Iterable[PrivatePath]) -> None:
        """Add the private paths of a configuration."""
        self.paths = tuple(dict.fromkeys((*self.paths, *map(_shorten_pattern, added))))

        for private in self.paths:
            if private.is_input:
                self._former_files.update(dict.fromkeys(_version(status) for status in _statuses(private)))

    def includes(self, path: Path, status: os.stat_result | None = None) -> bool:
        """Return whether ``path`` leads to a private file, or would if it were created.

        Args:
            status: The result of ``stat``, if the caller has it already.
        """
        status = status or _stat(path)
        target = Path(os.path.realpath(path))
        names = [target, *_originals(target)]
        related = [status, *map(_stat, names[1:]), *map(_stat, target.parents)]
        identities = {_identity(each) for each in related if each is not None}

        for private in self.paths:
            if any(_is_at(private, name) for name in names):
                return True
            # There may be thousands of uploads. They are never symbolic links, and hard links are handled below.
            if private.is_input or not private.pattern:
                if any(_identity(each) in identities for each in _statuses(private)):
                    return True

        if status is None:
            return False
        if _version(status) in self._former_files:
            return True
        if status.st_nlink <= 1:
            return False
        return self._has_private_link(self.paths, _identity(status), (status.st_nlink, status.st_ctime_ns))


def _shorten_pattern(private: PrivatePath) -> PrivatePath:
    """Move the leading parts of a pattern that have no wildcard to the path."""
    while private.pattern:
        first, _, rest = private.pattern.partition("/")
        if re.search(r"[*?[]", first):
            break
        private = private._replace(path=os.path.join(private.path, first), pattern=rest)
    return private


def _originals(path: Path) -> Iterator[Path]:
    """Yield the files that ``path`` may be a companion of, such as ``relay.db`` for ``relay.db-wal``."""
    name = path.name
    if name.startswith("#") and name.strip("#."):  # Emacs saves a modified buffer as #NAME#.
        name = name.strip("#")
        yield path.with_name(name)
    while (suffix := _COMPANION_SUFFIX.search(name)) and name[: suffix.start()].strip("."):
        name = name[: suffix.start()]
        yield path.with_name(name)


def _is_at(private: PrivatePath, path: Path) -> bool:
    """Return whether ``path`` has the name and directory of ``private``. Some file systems ignore case."""
    name = path.name.lower()
    if private.pattern:
        directory = private.path
        has_name = fnmatchcase(name, private.pattern.lower())
    else:
        directory, private_name = os.path.split(private.path)
        has_name = name == private_name.lower()
    if not has_name:
        return False
    expected, actual = _stat(directory or os.curdir), _stat(path.parent)
    return expected is not None and actual is not None and os.path.samestat(expected, actual)


def _search_for_link(paths: Iterable[PrivatePath], identity: _Identity, link_state: tuple[int, int]) -> bool:
    """Return whether any private file has this identity.

    Args:
        link_state: Only part of the cache's key. It changes whenever the file is linked or renamed.
    """
    for private in paths:
        for file in _all_files(private):
            status = _stat(file)
            if status is not None and _identity(status) == identity:
                return True
    return False


def _all_files(private: PrivatePath) -> Iterator[str]:
    """Yield the files of ``private``, with their companions and the contents of its directories."""
    if "\0" in private.path:
        return
    if private.pattern:
        patterns = [os.path.join(glob.escape(private.path), private.pattern)]
    else:
        patterns = [glob.escape(private.path), glob.escape(os.path.realpath(private.path))]
    for pattern in patterns:
        for match in map(Path, glob.iglob(f"{pattern}*")):
            if any(name.match(pattern) for name in (match, *_originals(match))):
                yield str(match)
                for directory, _, names in os.walk(match):
                    yield from (os.path.join(directory, name) for name in names)


def _statuses(private: PrivatePath) -> list[os.stat_result]:
    """Return the status of each existing file or directory that ``private`` names."""
    paths = [private.path]
    if private.pattern and "\0" not in private.path:
        paths = glob.glob(os.path.join(glob.escape(private.path), private.pattern))
    return [status for status in map(_stat, paths) if status is not None]


def _stat(path: str | Path) -> os.stat_result | None:
    """Return the status of ``path``, or None if the process cannot reach such a file."""
    try:
        return os.stat(path)
    except OSError, ValueError:
        return None


def _identity(status: os.stat_result) -> _Identity:
    return status.st_dev, status.st_ino


def _version(status: os.stat_result) -> tuple[_Identity, int]:
    """Return what tells a file from a later one that reuses its inode."""
    return _identity(status), status.st_mtime_ns
