"""Reads and writes the directory of stored files (``relay.nat.files.store``) as backup records.

Only complete files are read. They never change, so the directory may be in use. All functions raise ``OSError``.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from relay.config.file_store import UPLOAD_FILES, FileStore
from relay.interfaces.backup_records import FileRecord
from relay.store.backup_file import open_for_replacement
from relay.util.atomic_write import PRIVATE_MODE, atomic_write
from relay.util.file_owner import FileOwner

DIRECTORY: Final = "files"
"""The files' subdirectory of the data directory, unless ``files.directory`` names another place."""
POINTER: Final = "files.path"
"""A file in the data directory that holds ``files.directory``, for a backup that is made without the configuration."""
PART_BYTES: Final = 262_144


class _Progress(msgspec.Struct):
    """The part of a file's metadata that says whether its upload is complete."""

    whole: bool = False


def directory_of(data: str, settings: FileStore | None) -> Path:
    """Return the directory of the files of a node with the data directory ``data``."""
    configured = "" if settings is None else settings.directory
    return Path(configured or Path(data, DIRECTORY)).absolute()


def find_directories(data: str) -> list[Path]:
    """Return the directories in which the node with the data directory ``data`` has files."""
    own_directory = Path(data, DIRECTORY)
    directories = [own_directory] if own_directory.is_dir() else []
    pointer = Path(data, POINTER)
    if pointer.exists():
        directories.append(Path(os.fsdecode(pointer.read_bytes())))
    return directories


def use_directory(data: str, directory: Path) -> None:
    """Record where a node keeps its files, and move there those that a restore has put into its data directory."""
    own_directory = Path(data, DIRECTORY)
    pointer = Path(data, POINTER)
    if directory.resolve() == own_directory.resolve():
        if pointer.exists():
            pointer.unlink()
        return

    pointer.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    atomic_write(pointer, os.fsencode(directory), mode=PRIVATE_MODE)
    if own_directory.is_dir():
        for file_id in write_files(directory, read_files(own_directory)):
            (own_directory / file_id).unlink()
            (own_directory / f"{file_id}.json").unlink()


def count_own_files(data: str, settings: FileStore | None) -> int:
    """Return the number of files that a node serves from its data directory, which no other node can read."""
    if settings is None or settings.directory:
        return 0
    _, metadata_pattern = UPLOAD_FILES
    return len(list(Path(data, DIRECTORY).glob(metadata_pattern)))


def total_size(directory: Path) -> int:
    """Return the size of everything in ``directory``."""
    size = 0
    for path in directory.iterdir():
        with suppress(FileNotFoundError):
            size += path.stat().st_size
    return size


def read_files(directory: Path) -> Iterator[FileRecord]:
    """Yield the complete files in ``directory``, except those that are deleted meanwhile."""
    _, metadata_pattern = UPLOAD_FILES
    # Unlike ``glob``, this fails if the directory is missing or unreadable.
    for path in sorted(path for path in directory.iterdir() if path.match(metadata_pattern)):
        try:
            metadata = path.read_bytes()
            if not msgspec.json.decode(metadata, type=_Progress).whole:
                continue
            content = (directory / path.stem).open("rb")
        except FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError:
            continue  # The node reports damaged metadata, and does not serve its file.
        with content:
            while data := content.read(PART_BYTES):
                yield FileRecord(path.stem, data)
        yield FileRecord(path.stem, b"", metadata)


def write_files(directory: Path, records: Iterable[FileRecord]) -> list[str]:
    """Store files durably, and return their IDs. If root does this, they go to the owner of the directory."""
    owner = FileOwner(directory)
    file_ids = []
    for file_id, parts in groupby(records, attrgetter("id")):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open_for_replacement(str(directory / file_id)) as content:
            for part in parts:
                content.write(part.data)
                if part.metadata:
                    break  # Another node's copy of the same file may follow.
        # This comes last, because a node serves the file as soon as it finds the metadata.
        atomic_write(directory / f"{file_id}.json", part.metadata, mode=PRIVATE_MODE)
        owner.hand_over(directory / file_id)
        owner.hand_over(directory / f"{file_id}.json")
        file_ids.append(file_id)
    return file_ids
