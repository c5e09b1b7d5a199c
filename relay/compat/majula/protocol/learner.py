"""Follows the log of a Raft group that Majula nodes run, without voting and without I/O.

Majula is a third-party messaging system that relay is compatible with. A non-voting follower is called a *learner*. The
leader sends two kinds of AppendEntries message to each learner. A heartbeat has no entries. The other kind carries the
tail of the leader's log, and is sent when an entry is proposed or when the learner has rejected a message.

Majula's leader uses the positions in a response as indexes into its log, and crashes if one is out of range. This
module therefore reports a position only if the leader's own message shows that the position exists.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Final

import msgspec

from relay.compat.majula.protocol.frames import Int64

APPEND: Final = 2
APPEND_RESPONSE: Final = 3
PUT: Final = 0
DELETE: Final = 1
NO_TERM: Final = -1
"""A term that matches no log entry, for the ``ConflictTerm`` field of a response that rejects entries.

It makes the leader resend its log from ``ConflictIndex``, instead of stepping back one entry at a time.
"""
NO_KEY: Final = "leveldb: not found"
"""Majula's error message for a key that does not exist."""
OVERHEAD_BYTES: Final = 128
"""The memory overhead of a key or an uncommitted entry, in addition to its data."""

Index = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class Command(msgspec.Struct, rename="pascal"):
    """An operation in the log. All operations except ``PUT`` and ``DELETE`` change the list of learners."""

    op: Int64
    key: str = ""
    value: msgspec.Raw = msgspec.Raw(b"null")


class Entry(msgspec.Struct, rename="pascal"):
    """An entry of the log."""

    command: Command


class RaftMessage(msgspec.Struct, rename="pascal"):
    """The fields of a Raft message that a learner reads."""

    type: int
    group: str = ""
    term: Index = 0
    prev_log_index: Index = 0
    entries: list[Entry] | None = None
    leader_commit: Index = 0
    invoke_id: Annotated[int, msgspec.Meta(ge=0)] = 0


class AppendResponse(msgspec.Struct, rename="pascal", kw_only=True):
    """A response to AppendEntries. ``commit_index`` is the last index received, whether or not it is committed."""

    type: int = APPEND_RESPONSE
    group: str
    term: int
    invoke_id: int
    success: bool = False
    commit_index: int = 0
    conflict_term: int = 0
    conflict_index: int = 0


class Replica:
    """An in-memory copy of one group's keys.

    Args:
        applied: The index of the last log entry that has been applied to ``state``.
        state: The initial keys and their JSON values.
        on_current: Called whenever the copy has everything that the leader has committed.

    Attributes:
        values: The JSON value of each key.
        lag_s: Seconds since the copy was last known to be current.
    """

    def __init__(
        self, leader: str, applied: int, state: Mapping[str, bytes], bytes_max: int, on_current: Callable[[], None]
    ) -> None:
        self.leader = leader
        self.values = dict(state)
        self.lag_s = 0
        self._applied_index = applied
        self._bytes_max = bytes_max
        self._on_current = on_current
        self._term = 0
        self._uncommitted: list[tuple[int, str, bytes]] = []
        self._used_bytes = sum(_size(key, value) for key, value in state.items())
        self._has_requested_entries = False

    @property
    def is_full(self) -> bool:
        """Whether the copy has outgrown its limit, and has stopped following the log."""
        return self._used_bytes > self._bytes_max

    def tick(self) -> None:
        """Record that one second has passed. Missing entries are requested at most once per second."""
        self.lag_s += 1
        self._has_requested_entries = False

    def receive(self, sender: str, message: RaftMessage) -> AppendResponse | None:
        """Handle a Raft message, and return the response if the leader needs one."""
        if message.type != APPEND or message.term < self._term or self.is_full:
            return None
        if message.term > self._term:
            # A leader only appends, so entries can conflict only with those of another term's leader.
            self._term = message.term
            self._pop_uncommitted(len(self._uncommitted))
        self.leader = sender

        entries = message.entries or []
        last_index = self._applied_index + len(self._uncommitted)
        if message.prev_log_index <= last_index:
            for entry in entries[last_index - message.prev_log_index :]:
                key = entry.command.key
                value = bytes(entry.command.value)
                self._uncommitted.append((entry.command.op, key, value))
                self._used_bytes += _size(key, value)
                last_index += 1
        self._apply_up_to(min(message.leader_commit, last_index))

        response = AppendResponse(group=message.group, term=message.term, invoke_id=message.invoke_id)
        if last_index < max(message.prev_log_index, message.leader_commit):
            if self._has_requested_entries:
                return None  # Each request makes the leader send the whole tail of its log.
            self._has_requested_entries = True
            response.conflict_term = NO_TERM
            response.conflict_index = last_index + 1
            return response

        if not self.is_full:
            self.lag_s = 0
            self._on_current()
        response.success = True
        response.commit_index = message.prev_log_index + len(entries)
        return response if entries else None

    def _apply_up_to(self, index: int) -> None:
        for op, key, value in self._pop_uncommitted(max(index - self._applied_index, 0)):
            self._applied_index += 1
            if op in (PUT, DELETE) and key in self.values:
                self._used_bytes -= _size(key, self.values.pop(key))
            if op == PUT:
                self.values[key] = value
                self._used_bytes += _size(key, value)

    def _pop_uncommitted(self, count: int) -> list[tuple[int, str, bytes]]:
        entries = self._uncommitted[:count]
        del self._uncommitted[:count]
        self._used_bytes -= sum(_size(key, value) for _, key, value in entries)
        return entries


def _size(key: str, value: bytes) -> int:
    return len(key) + len(value) + OVERHEAD_BYTES
