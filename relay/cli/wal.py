"""``relay wal``: inspects a write-ahead log without modifying it, even while a node is writing to it."""

from __future__ import annotations

import base64
import json
import os
import sys
from collections import Counter

import attrs
import click

from relay.cli.terminal import echo, echo_json
from relay.errors import ConfigError
from relay.store.filesystem import OsFileSystem
from relay.store.wal.format import LogDamaged, Record, RecordType, decode_vote
from relay.store.wal.groups import GroupTable
from relay.store.wal.recovery import SYNCED_NAME, Replay, list_segments, scan
from relay.store.wal.segment import Segment
from relay.store.wal.writer import LogOptions

ATTEMPTS = 5  # A running node may add or remove segments during a scan.
PREVIEW_BYTES = 24  # How much of a payload the text output shows.


@click.group()
def wal() -> None:
    """Inspect a cluster node's write-ahead log. This is safe while the node runs.

    The exit status is 0 if the log is intact or only its last write is incomplete. It is 1 if the log is too damaged
    for a node to start, and 2 if the directory contains no log.
    """


@wal.command()
@click.argument("directory", metavar="DIR", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def check(directory: str, as_json: bool) -> int:
    """Verify the whole log in DIR, as a node does when it starts.

    If it is damaged, print the file, offset and reason, and exit with 1.
    """
    try:
        report = _scan_with_retries(directory)
    except LogDamaged as error:
        if as_json:
            fault = {"file": error.path, "offset": error.offset, "reason": error.reason}
            echo_json({"sound": False, "damage": fault})
        else:
            echo(str(error), err=True)
        return 1

    if as_json:
        echo_json({"sound": True, **attrs.asdict(report)})
        return 0

    echo(
        f"{directory}: sound: segments {report.first_segment} to {report.last_segment}, {report.spare_segments} spare; "
        f"{report.records} records; ends at offset {report.end} of segment {report.last_segment}"
    )
    if report.torn_bytes:
        echo(f"a torn tail of {report.torn_bytes} bytes follows; a starting node will cut it")
    for group in report.groups:
        echo(
            f"group {group.group}: entries {group.first_index} to {group.last_index}, snapshot {group.snapshot_index}, "
            f"term {group.term}, vote {group.vote}, commit {group.commit}"
        )
    return 0


@wal.command()
@click.argument("directory", metavar="DIR", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per record, with the payload in base64.")
@click.option("--group", type=int, help="Only the records of this group.")
def dump(directory: str, as_json: bool, group: int | None) -> int:
    """Print the records of the log in DIR in order, stopping at any damage."""

    def show(segment: Segment, record: Record) -> None:
        if group is None or record.group == group:
            echo(_as_json(segment, record) if as_json else _as_line(segment, record), as_json=as_json)

    _list_segments(directory)
    try:
        result = scan(OsFileSystem(), directory, show, repair=False)
    except LogDamaged as error:
        echo(str(error), err=True)
        return 1
    for segment in result.segments + result.spares:
        segment.file.close()
    return 0


@attrs.frozen
class GroupReport:
    """The log's state for one Raft group."""

    group: int
    first_index: int
    last_index: int
    snapshot_index: int
    term: int
    vote: int
    commit: int


@attrs.frozen
class Report:
    """The result of checking an intact log."""

    first_segment: int
    last_segment: int
    spare_segments: int
    records: int
    end: int
    torn_bytes: int
    kinds: dict[str, int]
    groups: list[GroupReport]


def _list_segments(directory: str) -> list[int]:
    """List the log's segment files in ``directory``.

    Raises ``ConfigError`` if there is no log, or ``LogDamaged`` if a segment is missing.
    """
    try:
        sequences, _ = list_segments(OsFileSystem(), directory)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise ConfigError(f"{directory}: {error.strerror}") from None
    if not sequences and not os.path.exists(os.path.join(directory, SYNCED_NAME)):
        raise ConfigError(f"{directory}: no write-ahead log found")
    return sequences


def _scan_with_retries(directory: str) -> Report:
    """Scan the log. If the scan fails because a running node added or removed segments, try again."""
    for _ in range(ATTEMPTS):
        before = _list_segments(directory)
        try:
            return _scan(directory)
        except LogDamaged, FileNotFoundError:
            if _list_segments(directory) == before:
                raise
    raise ConfigError(f"{directory}: the segments are changing too fast; try again when the node is less busy")


def _scan(directory: str) -> Report:
    table = GroupTable(LogOptions(cache_bytes_max=0, cache_group_bytes_max=0), _never_read)
    replay = Replay(table)
    kinds: Counter[str] = Counter()

    def visit(segment: Segment, record: Record) -> None:
        kinds[_kind_name(record)] += 1
        replay.visit(segment, record)

    result = scan(OsFileSystem(), directory, visit, repair=False)
    for segment in result.segments + result.spares:
        segment.file.close()
    replay.finish(result)

    groups = [
        GroupReport(
            group=log.group,
            first_index=log.first_index(),
            last_index=log.last_index(),
            snapshot_index=log.known_snapshot.index,
            term=log.hard_state.term,
            vote=log.hard_state.vote,
            commit=log.hard_state.commit,
        )
        for log in sorted(table.logs(), key=lambda log: log.group)
    ]

    last = result.segments[-1]
    return Report(
        first_segment=result.segments[0].sequence,
        last_segment=last.sequence,
        spare_segments=len(result.spares),
        records=result.records,
        end=last.end,
        torn_bytes=result.torn_bytes,
        kinds=dict(kinds),
        groups=groups,
    )


def _never_read(offset: int, payload_bytes: int) -> Record:
    raise AssertionError("a check reads no entry twice")


def _kind_name(record: Record) -> str:
    try:
        return RecordType(record.kind).name.lower()
    except ValueError:
        return f"type_{record.kind}"


def _as_json(segment: Segment, record: Record) -> str:
    return json.dumps(
        {
            "segment": segment.sequence,
            "offset": record.offset,
            "kind": _kind_name(record),
            "group": record.group,
            "index": record.index,
            "term": record.term,
            "payload": base64.b64encode(record.payload).decode("ascii"),
        }
    )


def _as_line(segment: Segment, record: Record) -> str:
    position = f"{segment.sequence}:{record.offset}"
    line = f"{position} {_kind_name(record)} group={record.group} index={record.index} term={record.term}"
    if record.kind == RecordType.HARD_STATE and len(record.payload) == 8:
        return f"{line} vote={decode_vote(record.payload)}"
    if record.kind == RecordType.MARK or not record.payload:
        return line
    preview = record.payload[:PREVIEW_BYTES].hex()
    return f"{line} bytes={len(record.payload)} {preview}{'…' if len(record.payload) > PREVIEW_BYTES else ''}"


if __name__ == "__main__":
    from relay.cli.main import run

    sys.exit(run(["wal", *sys.argv[1:]]))
