"""Client sessions, which ensure that a retried command is applied only once (Raft thesis, section 6.3).

A client gives each command a sequence number (``seq``). The session stores the command's result until a later command
acknowledges that the client has received the result. If the client repeats a command whose result is still stored, it
receives that result again.

``floor`` is the highest sequence number that the client has acknowledged. A command with that number or a lower one is
rejected, because it may already have been applied and its result is gone. Sessions are included in snapshots.
"""

from __future__ import annotations

from collections.abc import Iterable

from relay.keys.kv.commands import Limits, Pair, Result, pair_bytes


def result_bytes(result: Result) -> int:
    """Return the size of a result, as counted against ``session_bytes_max``."""
    size = 0
    for output in result.outputs:
        if isinstance(output, Pair):
            size += pair_bytes(output)
    return size


class Session:
    """The stored results of one client. ``used`` is the index of the last entry that used the session."""

    __slots__ = ("acknowledged_seq", "id", "last_used_index", "results")

    def __init__(self, id_: int, used: int, floor: int = 0, results: Iterable[tuple[int, Result]] = ()) -> None:
        self.id = id_
        self.last_used_index = used
        self.acknowledged_seq = floor
        self.results = dict(results)


class Sessions:
    """The table of sessions, ordered from least to most recently used."""

    def __init__(self, sessions: Iterable[Session] = ()) -> None:
        by_last_use = sorted(sessions, key=lambda session: (session.last_used_index, session.id))
        self._sessions = {session.id: session for session in by_last_use}
        self.bytes = 0
        for session in self._sessions.values():
            self.bytes += sum(map(result_bytes, session.results.values()))

    def __len__(self) -> int:
        return len(self._sessions)

    def all(self) -> list[Session]:
        """Return all sessions, least recently used first."""
        return list(self._sessions.values())

    def open(self, session_id: int, index: int, limits: Limits) -> None:
        """Open a session for the entry at ``index``, evicting the least recently used one if necessary."""
        while len(self._sessions) >= max(1, limits.sessions_max):
            self.close(next(iter(self._sessions)))
        self._sessions[session_id] = Session(session_id, index)

    def close(self, session_id: int) -> bool:
        """Close a session. Return False if it does not exist."""
        session = self._sessions.pop(session_id, None)
        if session is None:
            return False
        self.bytes -= sum(map(result_bytes, session.results.values()))
        return True

    def touch(self, session_id: int, index: int) -> Session | None:
        """Return a session, if it exists, and mark it as used by the entry at ``index``."""
        session = self._sessions.pop(session_id, None)
        if session is not None:
            self._sessions[session_id] = session
            session.last_used_index = index
        return session

    def has_applied(self, session_id: int, seq: int) -> bool:
        """Return whether a session's command has been applied, so that repeating it changes nothing."""
        session = self._sessions.get(session_id)
        return session is not None and (seq in session.results or seq <= session.acknowledged_seq)

    def has(self, session: Session) -> bool:
        """Return whether ``session`` is still open."""
        return self._sessions.get(session.id) is session

    def acknowledge(self, session: Session, ack: int) -> None:
        """Discard the results up to ``ack``, which the client has received."""
        if ack <= session.acknowledged_seq:
            return
        if ack - session.acknowledged_seq <= len(session.results):
            acknowledged: Iterable[int] = range(session.acknowledged_seq + 1, ack + 1)
        else:
            acknowledged = [seq for seq in session.results if seq <= ack]

        for seq in acknowledged:
            result = session.results.pop(seq, None)
            if result is not None:
                self.bytes -= result_bytes(result)
        session.acknowledged_seq = ack

    def store_result(self, session: Session, seq: int, result: Result) -> None:
        """Store the result of command ``seq``."""
        session.results[seq] = result
        self.bytes += result_bytes(result)
