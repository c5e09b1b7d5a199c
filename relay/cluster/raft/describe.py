"""Formats Raft configurations and membership changes for log messages.

The test scenarios contain this text as expected output, so the formats must not change.
"""

from __future__ import annotations

from collections.abc import Iterable

from relay.cluster.raft.types import (
    CONF_CHANGE_NAMES,
    TRANSITION_NAMES,
    ConfChange,
    ConfChangeV2,
    ConfState,
    as_v2,
)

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


def describe_conf_state(state: ConfState) -> str:
    """Format as ``Voters:[1 2] VotersOutgoing:[] Learners:[] LearnersNext:[] AutoLeave:false``."""
    return (
        f"Voters:{format_ids(state.voters)} VotersOutgoing:{format_ids(state.voters_outgoing)} "
        f"Learners:{format_ids(state.learners)} LearnersNext:{format_ids(state.learners_next)} "
        f"AutoLeave:{format_bool(state.auto_leave)}"
    )


def describe_conf_change(change: ConfChange | ConfChangeV2) -> str:
    """Format as ``transition:ConfChangeTransitionAuto changes:{type:ConfChangeAddNode node_id:3}``."""
    change_v2 = as_v2(change)
    parts = [f"transition:{TRANSITION_NAMES[change_v2.transition]}"]
    parts += [f"changes:{{type:{CONF_CHANGE_NAMES[step.type]} node_id:{step.node_id}}}" for step in change_v2.changes]
    if change_v2.context:
        parts.append(f"context:{quote(change_v2.context)}")
    return " ".join(parts)


def format_ids(values: Iterable[int]) -> str:
    """Format as ``[1 2 3]``."""
    return "[" + " ".join(str(value) for value in values) + "]"


def format_bool(value: bool) -> str:
    """Format as ``true`` or ``false``."""
    return "true" if value else "false"
