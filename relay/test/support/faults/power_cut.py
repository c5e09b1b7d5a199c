"""Simulates a power cut in one directory by undoing the writes that a killed program never synced.

    shim = build(scratch)                       # compile power_cut.c with the host's C compiler
    env = environment(shim, directory, log)     # the environment for the program under test
    cut(log, directory, random)                 # after killing the program, undo its unsynced writes

Bytes that no later fsync or fdatasync covered are lost, either entirely or sector by sector as in a disk cache.
Creating, renaming or removing a file is lost unless the directory was synced; as on ext4 and XFS, syncing a new file
also persists its name. Creating and removing directories is not modelled, nor are disks that lie about syncing. Writes
through a shared memory mapping cannot be tracked, so ``cut`` raises an error if the program made one.
"""

from __future__ import annotations

import os
import random as randomness
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs

from relay.test.support.requirements import require

SOURCE: Final = Path(__file__).with_name("power_cut.c")
MAGIC: Final = 0x52504331
HEAD: Final = struct.Struct("=IIQQQQIIII")
SECTOR_BYTES: Final = 512


class CannotFollow(Exception):
    """The program did something that the shim library cannot track. The message says what."""


@attrs.frozen
class Change:
    """One record of the log; see ``power_cut.c``."""

    op: str
    number: int
    inode: int
    offset: int
    size: int
    before: bytes
    after: bytes
    name: str
    to: str


@attrs.define
class Report:
    """Counts for one power cut: logged ``changes``, those ``lost``, and the ``sectors`` of those that survived."""

    changes: int = 0
    syncs: int = 0
    lost: int = 0
    sectors: int = 0


def build(directory: Path) -> Path:
    """Compile the library into ``directory``. Skips the test if there is no C compiler."""
    library = directory / "power_cut.so"
    compiler = require("cc")
    command = [compiler, "-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o", str(library), str(SOURCE)]
    subprocess.run([*command, "-ldl", "-lpthread"], check=True, capture_output=True)
    return library


def environment(library: Path, directory: Path, log: Path) -> dict[str, str]:
    """Reset the log, and return the environment that tracks a program's writes to ``directory``."""
    forget(log)
    return {
        **os.environ,
        "LD_PRELOAD": str(library),
        "RELAY_POWER_DIR": str(directory.resolve()),
        "RELAY_POWER_LOG": str(log.resolve()),
    }


def forget(log: Path) -> None:
    """Delete a log and its companion files."""
    for path in [log, *log.parent.glob(f"{log.name}.*.kept")]:
        path.unlink(missing_ok=True)


def changes(log: Path) -> Iterator[Change]:
    """Yield the log's records. A truncated last record is skipped, because its operation never ran."""
    data = log.read_bytes() if log.exists() else b""
    at = 0
    while at + HEAD.size <= len(data):
        magic, op, number, inode, offset, size, *lengths = HEAD.unpack_from(data, at)
        assert magic == MAGIC, f"{log} is no log at {at}"
        parts = []
        at += HEAD.size
        for length in lengths:
            parts.append(data[at : at + length])
            at += length
        if at > len(data):
            return
        yield Change(chr(op), number, inode, offset, size, parts[0], parts[1], parts[2].decode(), parts[3].decode())


def cut(log: Path, directory: Path, random: randomness.Random | None = None) -> Report:
    """Put ``directory`` in a state that a power cut at the end of ``log`` could have left. This consumes the log.

    Without ``random``, everything unsynced is lost. With it, one probability is drawn and applied to each unsynced
    sector. Raises ``CannotFollow`` if the log is incomplete.
    """
    report = Report()
    synced: dict[int, int] = {}
    applied: list[Change] = []
    for change in changes(log):
        if change.op == "M":
            raise CannotFollow(change.name)
        if change.op in "SD":
            report.syncs += 1
            synced[change.inode] = max(synced.get(change.inode, 0), change.offset)
        else:
            report.changes += 1
            applied.append(change)
    lost = [change for change in applied if not _covered(change, synced)]
    for change in reversed(lost):
        report.lost += _take_back(change, log, directory)
    if random is not None:
        share = random.random()
        resized = {change.inode for change in lost if change.op == "T"}
        for change in lost:
            if change.op == "W" and change.inode not in resized:
                report.sectors += _write_some(change, directory, random, share)
    forget(log)
    return report


def _covered(change: Change, synced: dict[int, int]) -> bool:
    if change.op in "WT":
        return synced.get(change.inode, 0) >= change.number
    try:
        parent = os.stat(os.path.dirname(change.name)).st_ino
    except FileNotFoundError:
        return False
    covered = synced.get(parent, 0)
    if change.op == "C":
        covered = max(covered, synced.get(change.inode, 0))
    return covered >= change.number


def _take_back(change: Change, log: Path, directory: Path) -> bool:
    if change.op in "WT":
        path = _path(directory, change.inode)
        if path is None:
            return False  # the file has since been durably removed
        with path.open("r+b") as file:
            file.seek(change.offset)
            file.write(change.before)
            file.truncate(change.size)
        return True
    name = Path(change.name)
    saved_copy = log.with_name(f"{log.name}.{change.number}.kept")
    if change.op == "C":
        name.unlink(missing_ok=True)
    elif change.op == "U":
        if saved_copy.exists() and not name.exists():
            os.link(saved_copy, name)
    else:
        to = Path(change.to)
        if to.exists() and to.stat().st_ino == change.inode:
            to.rename(name)
            if saved_copy.exists():
                os.link(saved_copy, to)
    return True


def _write_some(change: Change, directory: Path, random: randomness.Random, share: float) -> int:
    path = _path(directory, change.inode)
    if path is None:
        return 0
    count = 0
    with path.open("r+b") as file:
        at = change.offset
        end = change.offset + len(change.after)
        while at < end:
            stop = min(end, (at // SECTOR_BYTES + 1) * SECTOR_BYTES)
            if random.random() < share:
                file.seek(at)
                file.write(change.after[at - change.offset : stop - change.offset])
                count += 1
            at = stop
    return count


def _path(directory: Path, inode: int) -> Path | None:
    for path in directory.rglob("*"):
        if path.is_file() and path.stat().st_ino == inode:
            return path
    return None
