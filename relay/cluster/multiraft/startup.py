"""Recovers a Raft group from its log and snapshots at start-up, and refuses to start if they are inconsistent.

The founders are the voters with which a group is first created. A "restore record" is a log record which states that
the log starts at a given snapshot. The action at start-up depends on the state of the log:

    Empty, and this node is a founder
        Write a restore record at index 1, term 1, that lists the founders. All founders write the same record.
        No entries lead up to this record, so a node that joins later must start from a snapshot.
    Empty otherwise
        Wait for a leader to send a snapshot.
    Starts with the founders' restore record at index 1
        Apply entries from index 2 to an empty state machine.
    Starts at or contains the newest snapshot's index
        Restore the snapshot, and apply the entries after it.
    Ends before the newest snapshot, or has an uncommitted entry of another term at its index
        The snapshot was received but its restore record was not written, so write it now. The discarded tail
        came from a former leader and was never committed.
    Starts after the newest intact snapshot
        Refuse, because entries are missing.
    Has a committed entry of another term at the snapshot's index
        Refuse, because the snapshot belongs to another log.

The membership recorded in the log takes precedence over the configuration file. The file only defines the founders.
After the first start, it must agree with the log, which :func:`check_configured_voters` checks.

A node that has lost its log has also forgotten its votes, and must not vote again under the same ID. To detect a
deleted or swapped log, the log contains the ID of its data directory, in a record under the reserved group number
:data:`MARKER_GROUP`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

import attrs

from relay.cluster.multiraft.interfaces import GroupStorage, RaftStores
from relay.cluster.multiraft.snapshots.builder import ReplicaStorage
from relay.cluster.raft.codec import decode_conf_change
from relay.cluster.raft.errors import StorageError
from relay.cluster.raft.types import (
    ADD_LEARNER_NODE,
    ADD_NODE,
    ENTRY_NORMAL,
    NO_LIMIT,
    REMOVE_NODE,
    ConfState,
    HardState,
    Snapshot,
    as_v2,
)
from relay.errors import ConfigError
from relay.interfaces import IStateMachine
from relay.util.node_ids import NodeId

FOUNDING_INDEX: Final = 1
FOUNDING_TERM: Final = 1
MARKER_GROUP: Final = 2**32 - 1
"""A reserved group number. Its only record identifies the node and the data directory to which the log belongs."""
AUDIT_ENTRIES: Final = 1024
"""The number of entries read at a time when scanning for membership changes."""


@attrs.frozen
class GroupStartState:
    """The recovered state from which a Raft group resumes."""

    storage: ReplicaStorage
    conf_state: ConfState
    applied: int
    available: Snapshot | None  # the snapshot that was restored


def mark_log(stores: RaftStores, node: NodeId, incarnation: int, *, used: bool) -> list[Any]:
    """Return the write that records the data directory's ID in the log, unless the log already contains it.

    Args:
        incarnation: The directory's 128-bit ID.
        used: Whether this data directory is known to have contained a log before.

    Raises:
        ConfigError: The log belongs to another directory, or has been deleted.
    """
    log = stores.log.group(MARKER_GROUP)
    _, recorded = log.initial_state()
    expected = ConfState(voters=(node,), learners=divmod(incarnation, 1 << 64))  # the ID's high and low halves
    if recorded == expected:
        return []
    if recorded != ConfState():
        raise ConfigError(f"the log belongs to node {recorded.voters[0]}, or to another data directory of node {node}")
    if used:
        raise ConfigError(
            "the log is empty, but this data directory had one: the node cannot return under its id; add it under a "
            "new one"
        )
    return [stores.write(MARKER_GROUP, snapshot=Snapshot(data=b"", index=0, term=0, conf_state=expected))]


def prepare_log(stores: RaftStores, number: int, founders: Sequence[int], term: int = FOUNDING_TERM) -> list[Any]:
    """Return the log write that a group needs before it can start, if any. Raises ConfigError.

    The write must be durable before :func:`restore_group` is called. A new group starts in ``term``.
    """
    log = stores.log.group(number)
    hard_state, _ = log.initial_state()
    first = log.first_index()
    last = log.last_index()
    info, damaged = stores.snapshots.newest(number)
    if info is None:
        if damaged and first > FOUNDING_INDEX + 1:
            raise ConfigError(f"group {number}: {damaged[0]}, and there is no other snapshot")
        if first > FOUNDING_INDEX + 1:
            raise ConfigError(f"group {number}: the log begins at {first}, and there is no snapshot")
        if last or hard_state != HardState() or not founders:
            return []
        founded = Snapshot(b"", FOUNDING_INDEX, FOUNDING_TERM, ConfState(tuple(sorted(founders))))
        return [stores.write(number, restore=founded, hard_state=HardState(term, 0, FOUNDING_INDEX))]

    snapshot = info.as_raft()
    if snapshot.index < first - 1:
        detail = f" ({damaged[0]})" if damaged else ""
        raise ConfigError(
            f"group {number}: the log begins at {first}, the newest whole snapshot ends at {snapshot.index}{detail}"
        )

    replaced = snapshot.index > last or (
        snapshot.index > hard_state.commit and log.term(snapshot.index) != snapshot.term
    )
    if replaced:
        term = max(hard_state.term, snapshot.term)
        vote = hard_state.vote if term == hard_state.term else 0
        return [stores.write(number, restore=snapshot, hard_state=HardState(term, vote, snapshot.index))]
    if log.term(snapshot.index) != snapshot.term:
        raise ConfigError(
            f"group {number}: entry {snapshot.index} of the log has term {log.term(snapshot.index)}, the snapshot "
            f"{snapshot.term}"
        )
    return []


def restore_group(stores: RaftStores, number: int, machine: IStateMachine) -> GroupStartState:
    """Restore ``machine`` from the newest snapshot, blocking while it is read. Call this after :func:`prepare_log`."""
    log = stores.log.group(number)
    info, _ = stores.snapshots.newest(number)
    if info is None:
        _, state = log.initial_state()
        return GroupStartState(ReplicaStorage(log, state), state, log.first_index() - 1, None)

    snapshot = info.as_raft()
    reader = stores.snapshots.read(stores.find_snapshot(number, snapshot.index, snapshot.term))
    try:
        machine.restore(iter(reader))
    finally:
        reader.close()
    return GroupStartState(ReplicaStorage(log, snapshot.conf_state), snapshot.conf_state, snapshot.index, snapshot)


def check_configured_voters(
    number: int, log: GroupStorage, conf_state: ConfState, applied: int, *, file: Iterable[int]
) -> None:
    """Raise ConfigError if the configured voters disagree with the membership in the log.

    ``file`` holds the IDs of the voters that the configuration file lists. The check passes if they match the voters of
    the restored snapshot, or the voters after any later membership change. Uncommitted changes count too, because a
    node that was down does not know what the others decided in the meantime.
    """
    expected = set(file)
    voters = set(conf_state.voters)
    has_matched = not expected or not voters or expected == voters

    last = log.last_index()
    index = max(applied + 1, log.first_index())
    while index <= last:
        try:
            entries = log.entries(index, min(last, index + AUDIT_ENTRIES) + 1, NO_LIMIT)
        except StorageError as error:
            raise ConfigError(f"group {number}: the log cannot be read: {error}") from None
        for entry in entries:
            if entry.type == ENTRY_NORMAL:
                continue
            for change in as_v2(decode_conf_change(entry)).changes:
                if change.type == ADD_NODE:
                    voters.add(change.node_id)
                elif change.type in (REMOVE_NODE, ADD_LEARNER_NODE):
                    voters.discard(change.node_id)
            has_matched = has_matched or expected == voters
        index += len(entries)

    if not has_matched:
        raise ConfigError(
            f"cluster.peers: the file names the voters {_format_nodes(expected)}, the log of group {number} has "
            f"{_format_nodes(voters)}; the log decides: correct the file"
        )


def _format_nodes(nodes: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(nodes))) or "none"
