"""The text formats of the Raft scenario files: entries, messages, states, quorums and membership changes.

The scenarios contain this text as expected output, so the formats must not change.

Node IDs are hexadecimal, except in the short notation for membership changes, such as ``v1 l2 r3 u4``. Payloads are
shown in quotes unless the caller supplies a formatter.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from relay.cluster.raft.codec import decode_conf_change
from relay.cluster.raft.describe import describe_conf_state, format_bool, format_ids, quote
from relay.cluster.raft.errors import BadConfChange, CodecError
from relay.cluster.raft.quorum import EVERY_INDEX, Acknowledged
from relay.cluster.raft.rawnode import Ready
from relay.cluster.raft.status import Status
from relay.cluster.raft.tracker import PROGRESS_NAMES, Progress
from relay.cluster.raft.types import (
    ADD_LEARNER_NODE,
    ADD_NODE,
    ENTRY_NAMES,
    ENTRY_NORMAL,
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    MESSAGE_NAMES,
    NONE,
    REMOVE_NODE,
    ROLE_NAMES,
    UPDATE_NODE,
    ConfChangeSingle,
    Entry,
    HardState,
    Message,
    ReadState,
    Snapshot,
    SoftState,
    as_v2,
)

EntryFormatter = Callable[[bytes], str]

VOTE_NAMES: Final = ("", "VotePending", "VoteLost", "VoteWon")
_LETTERS = {ADD_NODE: "v", ADD_LEARNER_NODE: "l", REMOVE_NODE: "r", UPDATE_NODE: "u"}
_KINDS = {letter: kind for kind, letter in _LETTERS.items()}


def describe_conf_changes(changes: Sequence[ConfChangeSingle]) -> str:
    """Format changes as ``v1 l2 r3 u4``."""
    return " ".join(f"{_LETTERS.get(change.type, 'unknown')}{change.node_id}" for change in changes)


def parse_conf_changes(text: str) -> tuple[ConfChangeSingle, ...]:
    """Parse changes written as ``v1 l2 r3 u4``. Raises :class:`BadConfChange`."""
    changes = []
    for token in text.split():
        kind = _KINDS.get(token[0])
        if len(token) < 2:
            raise BadConfChange(f"unknown token {token}")
        if kind is None:
            raise BadConfChange(f"unknown input: {token}")
        if not (token[1:].isascii() and token[1:].isdigit()):
            raise BadConfChange(f"no node id: {token}")
        changes.append(ConfChangeSingle(kind, int(token[1:])))
    return tuple(changes)


def describe_index(index: int) -> str:
    """Format an index in decimal, or as ∞."""
    return "∞" if index == EVERY_INDEX else str(index)


def describe_acknowledged(voters: Collection[int], acknowledged: Acknowledged) -> str:
    """Format a bar chart that ranks the voters by their acknowledged index. An unknown index is shown as ``?``."""
    if not voters:
        return "<empty majority quorum>"
    width = len(voters)
    ranked = sorted((acknowledged(voter) or 0, voter) for voter in voters)
    bars: dict[int, int] = {}
    for rank, (acknowledged_index, _voter) in enumerate(ranked):
        # Equal indexes get equal bars: that of the lowest rank among them.
        bars.setdefault(acknowledged_index, rank)

    lines = [" " * width + "    idx\n"]
    for voter in sorted(voters):
        index = acknowledged(voter)
        if index is None:
            lines.append("?" + " " * width + f" {0:5d}    (id={voter:x})\n")
        else:
            bar = bars[index]
            lines.append("x" * bar + ">" + " " * (width - bar) + f" {index:5d}    (id={voter:x})\n")
    return "".join(lines)


def describe_joint_acknowledged(
    incoming: Collection[int], outgoing: Collection[int], acknowledged: Acknowledged
) -> str:
    """Format the bar chart for the voters of both halves."""
    return describe_acknowledged(frozenset(incoming) | frozenset(outgoing), acknowledged)


def describe_progress(progress: dict[int, Progress]) -> str:
    """Format the progress of each node on its own line, in ascending order of decimal node ID."""
    return "".join(f"{node}: {progress[node]}\n" for node in sorted(progress))


def describe_hard_state(state: HardState) -> str:
    """Format as ``Term:1 Vote:2 Commit:3``, omitting an absent vote."""
    vote = f" Vote:{state.vote}" if state.vote != NONE else ""
    return f"Term:{state.term}{vote} Commit:{state.commit}"


def describe_soft_state(state: SoftState) -> str:
    """Format as ``Lead:1 State:StateLeader``."""
    return f"Lead:{state.lead} State:{ROLE_NAMES[state.role]}"


def describe_snapshot(snapshot: Snapshot) -> str:
    """Format as ``Index:4 Term:1 ConfState:…``."""
    return f"Index:{snapshot.index} Term:{snapshot.term} ConfState:{describe_conf_state(snapshot.conf_state)}"


def describe_read_states(states: Iterable[ReadState]) -> str:
    """Format as ``[{4 [97 98]}]``: the index of each read, followed by the bytes that identify it."""
    return "[" + " ".join(f"{{{state.index} {format_ids(state.request_ctx)}}}" for state in states) + "]"


def describe_entry(entry: Entry, formatter: EntryFormatter | None = None) -> str:
    """Format as ``1/4 EntryNormal "data"``: term, index, type, and the payload or changes."""
    if entry.type == ENTRY_NORMAL:
        text = (formatter or quote)(entry.data)
    else:
        try:
            text = describe_conf_changes(as_v2(decode_conf_change(entry)).changes)
        except CodecError as error:
            text = str(error)
    return f"{entry.term}/{entry.index} {ENTRY_NAMES[entry.type]}" + (f" {text}" if text else "")


def describe_entries(entries: Iterable[Entry], formatter: EntryFormatter | None = None) -> str:
    """Format entries, one per line."""
    return "".join(describe_entry(entry, formatter) + "\n" for entry in entries)


def describe_message(message: Message, formatter: EntryFormatter | None = None) -> str:
    """Format as ``1->2 MsgApp Term:1 Log:1/2 Commit:2 Entries:[1/3 EntryNormal ""]``, on several lines if long."""
    return _describe_message("", message, formatter)


def describe_ready(ready: Ready, formatter: EntryFormatter | None = None) -> str:
    """Format the contents of a Ready, in the order in which they must be handled."""
    parts = []
    if ready.soft_state is not None:
        parts.append(describe_soft_state(ready.soft_state) + "\n")
    if ready.hard_state is not None:
        parts.append(f"HardState {describe_hard_state(ready.hard_state)}\n")
    if ready.read_states:
        parts.append(f"ReadStates {describe_read_states(ready.read_states)}\n")
    if ready.entries:
        parts.append("Entries:\n" + describe_entries(ready.entries, formatter))
    if ready.snapshot is not None:
        parts.append(f"Snapshot {describe_snapshot(ready.snapshot)}\n")
    if ready.committed_entries:
        parts.append("CommittedEntries:\n" + describe_entries(ready.committed_entries, formatter))
    if ready.messages:
        parts.append("Messages:\n")
        parts += [describe_message(message, formatter) + "\n" for message in ready.messages]
    if not parts:
        return "<empty Ready>"
    return f"Ready MustSync={format_bool(ready.must_sync)}:\n" + "".join(parts)


def describe_status(status: Status) -> str:
    """Format the status as one line of JSON, with hexadecimal IDs."""
    value = {
        "id": f"{status.id:x}",
        "term": status.hard_state.term,
        "vote": f"{status.hard_state.vote:x}",
        "commit": status.hard_state.commit,
        "lead": f"{status.soft_state.lead:x}",
        "raftState": ROLE_NAMES[status.soft_state.role],
        "applied": status.applied,
        "progress": {
            f"{node:x}": {"match": progress.match, "next": progress.next, "state": PROGRESS_NAMES[progress.state]}
            for node, progress in status.progress.items()
        },
        "leadtransferee": f"{status.lead_transferee:x}",
    }
    return json.dumps(value, separators=(",", ":"))


def _describe_message(indent: str, message: Message, formatter: EntryFormatter | None) -> str:
    parts = [
        f"{indent}{_describe_node(message.from_)}->{_describe_node(message.to)} {MESSAGE_NAMES[message.type]} "
        f"Term:{message.term} Log:{message.log_term}/{message.index}"
    ]
    if message.reject:
        parts.append(f" Rejected (Hint: {message.reject_hint})")
    if message.commit:
        parts.append(f" Commit:{message.commit}")
    if message.vote != NONE:
        parts.append(f" Vote:{message.vote}")
    if len(message.entries) == 1:
        parts.append(f" Entries:[{describe_entry(message.entries[0], formatter)}]")
    elif message.entries:
        parts.append(" Entries:[")
        parts += [f"\n{indent}  {describe_entry(entry, formatter)}" for entry in message.entries]
        parts.append(f"\n{indent}]")
    if message.snapshot is not None and message.snapshot.index:
        parts.append(f"\n{indent}  Snapshot: {describe_snapshot(message.snapshot)}")
    if message.responses:
        parts.append(" Responses:[")
        parts += ["\n" + _describe_message(indent + "  ", response, formatter) for response in message.responses]
        parts.append(f"\n{indent}]")
    return "".join(parts)


def _describe_node(node: int) -> str:
    if node == NONE:
        return "None"
    if node == LOCAL_APPEND_THREAD:
        return "AppendThread"
    return "ApplyThread" if node == LOCAL_APPLY_THREAD else f"{node:x}"
