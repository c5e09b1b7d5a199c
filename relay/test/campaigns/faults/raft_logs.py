"""Checks Raft's log matching property (section 5.3) by comparing the nodes' committed entries."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from itertools import combinations
from pathlib import Path
from typing import Final

from relay.store.filesystem import OsFileSystem
from relay.store.wal.format import Record, RecordType
from relay.store.wal.recovery import scan
from relay.store.wal.segment import Segment

GROUP: Final = 1
ENTRIES: Final = (RecordType.ENTRY, RecordType.ENTRY_CONF_CHANGE, RecordType.ENTRY_CONF_CHANGE_V2)
COPIES: Final = (RecordType.COPY, RecordType.COPY_CONF_CHANGE, RecordType.COPY_CONF_CHANGE_V2)


class LogContent:
    """Reads one Raft group from a log: the term and checksum of each entry, and the highest known commit index."""

    def __init__(self, directory: Path) -> None:
        self.entries: dict[int, tuple[int, int]] = {}
        self.committed = 0
        scanned = scan(OsFileSystem(), str(directory), self._visit, repair=False)
        for segment in scanned.segments + scanned.spares:
            segment.file.close()

    def _visit(self, _: Segment, record: Record) -> None:
        if record.group != GROUP:
            return
        entries = self.entries
        if record.kind in ENTRIES:
            at = record.index
            while at in entries:  # the new entry replaces this one and all later ones
                del entries[at]
                at += 1
            entries[record.index] = (record.term, zlib.crc32(record.payload))
        elif record.kind in COPIES:
            entries.setdefault(record.index, (record.term, zlib.crc32(record.payload)))
        elif record.kind == RecordType.HARD_STATE:
            self.committed = max(self.committed, record.index)
        elif record.kind == RecordType.RESTORE:
            entries.clear()
            self.committed = max(self.committed, record.index)


def log_differences(directories: Mapping[int, Path]) -> list[str]:
    """Describe where the nodes' logs contradict each other."""
    logs = {node: LogContent(directory) for node, directory in directories.items()}
    problems = []
    for (one, first), (other, second) in combinations(logs.items(), 2):
        committed = min(first.committed, second.committed)
        both = sorted(index for index in first.entries.keys() & second.entries.keys() if index <= committed)
        different = [index for index in both if first.entries[index] != second.entries[index]]
        if different:
            problems.append(f"the logs of nodes {one} and {other} differ at {different[:5]}, all committed")
        # Entries with the same index and term must be equal, committed or not, or the term had two leaders.
        for index in first.entries.keys() & second.entries.keys():
            term, content = first.entries[index]
            other_term, other_content = second.entries[index]
            if term == other_term and content != other_content:
                problems.append(f"term {term} had two leaders: the logs of {one} and {other} differ at {index}")
                break
    return problems
