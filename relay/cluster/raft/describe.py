"""Formats Raft entries, messages and states as text.

The test scenarios contain this text as expected output, so the formats must not change.

Node IDs are hexadecimal, except in the short notation for membership changes, such as ``v1 l2 r3 u4``. Payloads are
shown in quotes unless the caller supplies a formatter.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from relay.cluster.raft.codec import decode_conf_change
from relay.cluster.raft.confchange import describe_conf_changes
from relay.cluster.raft.errors import CodecError
from relay.cluster.raft.tracker import PROGRESS_NAMES
from relay.cluster.raft.types import (
    CONF_CHANGE_NAMES,
    ENTRY_NAMES,
    ENTRY_NORMAL,
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    MESSAGE_NAMES,
    NONE,
    ROLE_NAMES,
    TRANSITION_NAMES,
    ConfChange,
    ConfChangeV2,
    ConfState,
    Entry,
    HardState,
    Message,
    ReadState,
    Snapshot,
    SoftState,
    as_v2,
)

if TYPE_CHECKING:
    from relay.cluster.raft.rawnode import Ready
    from relay.cluster.raft.status import Status

EntryFormatter = Callable[[bytes], str]

_ESCAPES = {
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
    "\\": "\\\\",
    '"': '\\"',
}


def quote(data: bytes) -> str:
    """Return ``data`` in double quotes, escaping anything that is not printable UTF-8."""
    parts = ['"']
    for character in data.decode("utf-8", "surrogateescape"):
        code = ord(character)
        if character in _ESCAPES:
            parts.append(_ESCAPES[character])
        elif 0xDC80 <= code <= 0xDCFF:  # a byte that is not valid UTF-8
            parts.append(f"\\x{code - 0xDC00:02x}")
        elif character.isprintable():
            parts.append(character)
        elif code < 0x80:
            parts.append(f"\\x{code:02x}")
        else:
            parts.append(f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}")
    parts.append('"')
    return "".join(parts)


def describe_hard_state(state: HardState) -> str:
    """Format as ``Term:1 Vote:2 Commit:3``, omitting an absent vote."""
    vote = f" Vote:{state.vote}" if state.vote != NONE else ""
    return f"Term:{state.term}{vote} Commit:{state.commit}"


def describe_soft_state(state: SoftState) -> str:
    """Format as ``Lead:1 State:StateLeader``."""
    return f"Lead:{state.lead} State:{ROLE_NAMES[state.role]}"


def describe_conf_state(state: ConfState) -> str:
    """Format as ``Voters:[1 2] VotersOutgoing:[] Learners:[] LearnersNext:[] AutoLeave:false``."""
    return (
        f"Voters:{_format_ids(state.voters)} VotersOutgoing:{_format_ids(state.voters_outgoing)} "
        f"Learners:{_format_ids(state.learners)} LearnersNext:{_format_ids(state.learners_next)} "
        f"AutoLeave:{_format_bool(state.auto_leave)}"
    )


def describe_snapshot(snapshot: Snapshot) -> str:
    """Format as ``Index:4 Term:1 ConfState:…``."""
    return f"Index:{snapshot.index} Term:{snapshot.term} ConfState:{describe_conf_state(snapshot.conf_state)}"


def describe_conf_change(change: ConfChange | ConfChangeV2) -> str:
    """Format as ``transition:ConfChangeTransitionAuto changes:{type:ConfChangeAddNode node_id:3}``."""
    change_v2 = as_v2(change)
    parts = [f"transition:{TRANSITION_NAMES[change_v2.transition]}"]
    parts += [f"changes:{{type:{CONF_CHANGE_NAMES[step.type]} node_id:{step.node_id}}}" for step in change_v2.changes]
    if change_v2.context:
        parts.append(f"context:{quote(change_v2.context)}")
    return " ".join(parts)


def describe_read_states(states: Iterable[ReadState]) -> str:
    """Format as ``[{4 [97 98]}]``: the index of each read, followed by the bytes that identify it."""
    return "[" + " ".join(f"{{{state.index} {_format_ids(state.request_ctx)}}}" for state in states) + "]"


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
    return f"Ready MustSync={_format_bool(ready.must_sync)}:\n" + "".join(parts)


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


def _format_ids(values: Iterable[int]) -> str:
    return "[" + " ".join(str(value) for value in values) + "]"


def _format_bool(value: bool) -> str:
    return "true" if value else "false"
