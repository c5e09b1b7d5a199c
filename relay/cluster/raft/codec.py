"""Encodes Raft messages and membership changes as MessagePack arrays, in field order.

    message   [type, to, from, term, log_term, index, [entry…], commit, vote, reject, reject_hint, context,
              snapshot, []]
    entry     [type, term, index, data]
    snapshot  [data, index, term, [voters, learners, outgoing, next, auto_leave]]
    change    [type, node, context] or [transition, [[type, node]…], context]

A membership change that ends a joint configuration has no steps. It is called the empty change, and is encoded as an
empty payload so that it counts as zero bytes against size limits.

The format has no version number of its own. Nodes agree on a version when they open a connection (a "link"), so
changing a field requires a new version of the link protocol.

Decoding is strict, and the only exception that it raises is :class:`CodecError`. It rejects data with the wrong
structure, negative numbers, unknown types and non-consecutive entries. It also rejects local messages, which are the
types that are used only within a node. Declared lengths are checked against the available bytes, so a small input
cannot cause a large allocation.
"""

from __future__ import annotations

import msgspec

from relay.cluster.raft.errors import CodecError
from relay.cluster.raft.types import (
    CONF_CHANGE_NAMES,
    ENTRY_CONF_CHANGE,
    ENTRY_CONF_CHANGE_V2,
    ENTRY_NAMES,
    LOCAL_MESSAGES,
    MESSAGE_NAMES,
    MSG_APP,
    MSG_FORGET_LEADER,
    TRANSITION_NAMES,
    ConfChange,
    ConfChangeV2,
    Entry,
    Message,
)

_encode = msgspec.msgpack.Encoder().encode
_decode_message = msgspec.msgpack.Decoder(Message).decode
_decode_conf_change = msgspec.msgpack.Decoder(ConfChange).decode
_decode_conf_change_v2 = msgspec.msgpack.Decoder(ConfChangeV2).decode

_NEVER_ON_THE_WIRE = LOCAL_MESSAGES | {MSG_FORGET_LEADER}


def encode_message(message: Message) -> bytes:
    """Encode a message for another node. The message must not be of a type that is used only within a node."""
    assert message.type not in _NEVER_ON_THE_WIRE and not message.responses, "a local message has no encoding"
    return _encode(message)


def decode_message(data: bytes | memoryview) -> Message:
    """Decode a message from another node. Raises :class:`CodecError` if it is malformed or local-only."""
    try:
        message = _decode_message(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise CodecError(f"no raft message: {error}") from None

    kind = message.type
    if kind >= len(MESSAGE_NAMES) or kind in _NEVER_ON_THE_WIRE or message.responses:
        raise CodecError(f"no raft message: kind {kind} does not cross the network")

    entries = message.entries
    if entries:
        if kind == MSG_APP and (
            entries[0].index != message.index + 1 or entries[-1].index != message.index + len(entries)
        ):
            raise CodecError("no raft message: entries out of order")
        for entry in entries:
            if entry.type >= len(ENTRY_NAMES):
                raise CodecError(f"no raft message: entry kind {entry.type}")
    return message


def encode_conf_change(change: ConfChange | ConfChangeV2 | None) -> tuple[int, bytes]:
    """Return the entry type and payload for a membership change.

    Pass None for the empty change, which ends a joint configuration.
    """
    if change is None:
        return ENTRY_CONF_CHANGE_V2, b""
    if isinstance(change, ConfChange):
        return ENTRY_CONF_CHANGE, _encode(change)
    return ENTRY_CONF_CHANGE_V2, _encode(change)


def decode_conf_change(entry: Entry) -> ConfChange | ConfChangeV2:
    """Decode the membership change in ``entry``. Raises :class:`CodecError` if it is malformed."""
    is_v1 = entry.type == ENTRY_CONF_CHANGE
    if not entry.data:
        return ConfChange() if is_v1 else ConfChangeV2()
    try:
        change = _decode_conf_change(entry.data) if is_v1 else _decode_conf_change_v2(entry.data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise CodecError(f"no membership change: {error}") from None

    if isinstance(change, ConfChange):
        kinds = [change.type]
    else:
        kinds = [step.type for step in change.changes]
        if change.transition >= len(TRANSITION_NAMES):
            raise CodecError(f"no membership change: transition {change.transition}")
    if any(kind >= len(CONF_CHANGE_NAMES) for kind in kinds):
        raise CodecError("no membership change: unknown kind of step")
    return change
