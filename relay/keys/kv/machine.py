"""The key-value state machine, which applies log entries and returns their results.

If an entry cannot be decoded, the node stops. Every other entry produces a result, and a command that fails changes
nothing. A result depends only on the state and the entry, so nodes that have applied the same entries have
byte-identical snapshots.

A client can send its commands in a session. The session stores each result, so that a retried command is not executed
twice. The stored results include error messages, and are part of the snapshot. Rewording an error message therefore
changes the replicated state, and requires a new format version.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from relay.cluster.raft.types import Entry
from relay.keys.kv.commands import (
    AdvanceTime,
    Campaign,
    CloseSession,
    Command,
    ErrorLabel,
    Event,
    Grant,
    KeepAlive,
    OpenSession,
    Operation,
    Pair,
    Resign,
    Result,
    Revoke,
    SetLimits,
    SkipRevisions,
    Txn,
    decode,
)
from relay.keys.kv.elections import (
    PREFIX,
    candidate_key,
    candidates_prefix,
    check_election,
    election_of,
    update_leader,
)
from relay.keys.kv.internal_keys import is_internal
from relay.keys.kv.sessions import Session
from relay.keys.kv.snapshot import read_snapshot, write_snapshot
from relay.keys.kv.state import CommandRejected, KeyValueState
from relay.keys.kv.transactions import read_bytes, transact

TIMED_TERM_MIN: Final = 10**12
"""A term from this one on began as the time, in milliseconds, at which a cluster was founded.

An empty store then counts its revisions from that time in microseconds, so that it repeats none of a store that was
lost. The replicas must agree on the number, so it cannot come from their clocks. Stored by relay 1.1: lower terms.
"""


class KeyValueMachine:
    """Applies commands to a ``KeyValueState``.

    Attributes:
        on_change: Called with the list of key changes after each batch of entries. It is called with None when a
            snapshot replaces the state.
        on_leadership: Called when the leader or term changes. The argument is the term if this node leads, and
            otherwise 0.
        time_observers: Called after each time command that takes effect.
        state_observers: Called after each batch of entries and each snapshot, even if no key has changed.
    """

    def __init__(self) -> None:
        self.state = KeyValueState()
        self.on_change: Callable[[list[Event] | None], None] | None = None
        self.on_leadership: Callable[[int], None] | None = None
        self.time_observers: list[Callable[[], None]] = []
        self.state_observers: list[Callable[[], None]] = []
        self._operations: dict[type, Callable[[int, int, Any], Result]] = {
            Txn: self._txn,
            Grant: self._grant,
            KeepAlive: self._keep_alive,
            Revoke: self._revoke,
            AdvanceTime: self._advance_time,
            Campaign: self._campaign,
            Resign: self._resign,
            OpenSession: self._open_session,
            CloseSession: self._close_session,
            SetLimits: self._set_limits,
            SkipRevisions: self._skip_revisions,
        }

    # --- IStateMachine --------------------------------------------------------------------------------------------

    def apply(self, entries: Sequence[Entry]) -> list[Result]:
        """Apply entries in order and return their results. Raises ``UnreadableCommand``."""
        events: list[Event] = []
        results = [self._apply_command(entry.term, entry.index, decode(entry.data), events) for entry in entries]
        self._notify_state_observers()
        if events and self.on_change is not None:
            self.on_change(events)
        return results

    def snapshot(self) -> Iterator[bytes]:
        """Return a snapshot of the current state, in chunks. Equal states produce equal bytes."""
        return write_snapshot(self.state)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with a snapshot. Raises ``BadSnapshot`` and changes nothing if it is invalid."""
        self.state = read_snapshot(chunks)
        self._notify_state_observers()
        if self.on_change is not None:
            self.on_change(None)

    def leader_changed(self, leader: int, term: int, leading: bool) -> None:
        """Handle a change of leader or term by calling the ``on_leadership`` callback."""
        if self.on_leadership is not None:
            self.on_leadership(term if leading else 0)

    def _notify_state_observers(self) -> None:
        for observer in self.state_observers:
            observer()

    # --- one command ----------------------------------------------------------------------------------------------

    def _apply_command(self, term: int, index: int, command: Command, events: list[Event]) -> Result:
        if term >= TIMED_TERM_MIN and not self.state.keys.revision:
            self.state.keys.skip_to_revision(term * 1000, compact=False)

        # Fast path: a command without a session needs no deduplication.
        if not command.client:
            return self._run_operation(term, index, command.operation, events)

        session = self.state.sessions.touch(command.client, index)
        if session is None:
            return self._error("no_session", f"no session {command.client}")
        self.state.sessions.acknowledge(session, command.ack)

        stored_result = session.results.get(command.seq)
        if stored_result is not None:
            return stored_result
        if command.seq <= session.acknowledged_seq:
            return self._error("forgotten", f"command {command.seq} of session {command.client} is not known any more")

        refusal = self._check_capacity(session, command.operation)
        if refusal is not None:
            return refusal
        result = self._run_operation(term, index, command.operation, events)
        if self.state.sessions.has(session):  # the command may have closed its own session
            self.state.sessions.store_result(session, command.seq, result)
        return result

    def _check_capacity(self, session: Session, operation: Operation) -> Result | None:
        """Return an error if the session holds too many unacknowledged results.

        The session does not store this error as the command's result, so the command can be retried once the client has
        acknowledged earlier results.
        """
        limits = self.state.limits
        if len(session.results) >= limits.session_results_max:
            return self._error("full", f"{limits.session_results_max} results of the session are not acknowledged")
        if not isinstance(operation, Txn):
            return None

        result_bytes = read_bytes(self.state, (*operation.then, *operation.otherwise))
        if result_bytes and self.state.sessions.bytes + result_bytes > limits.session_bytes_max:
            return self._error("full", f"results of {limits.session_bytes_max} bytes are not acknowledged")
        return None

    def _run_operation(self, term: int, index: int, operation: Operation, events: list[Event]) -> Result:
        try:
            result = self._operations[type(operation)](term, index, operation)
        except CommandRejected as refused:
            return self._error(refused.label, refused.text)

        changed_keys = self.state.keys.changed_keys()
        if changed_keys:
            elections = {election_of(key) for key in changed_keys if key.startswith(PREFIX)}
            for election in sorted(elections):
                update_leader(self.state.keys, election, term, index)
            events += self.state.keys.commit(self.state.limits)
        return msgspec.structs.replace(result, revision=self.state.keys.revision)

    def _error(self, label: ErrorLabel, text: str) -> Result:
        return Result(self.state.keys.revision, label, text)

    # --- keys ------------------------------------------------------------------------------------------------------

    def _txn(self, term: int, index: int, txn: Txn) -> Result:
        return transact(self.state, txn)

    def _skip_revisions(self, term: int, index: int, skip: SkipRevisions) -> Result:
        self.state.keys.skip_to_revision(skip.revision, compact=skip.compact)
        return Result(0)

    # --- leases ---------------------------------------------------------------------------------------------------

    def _grant(self, term: int, index: int, grant: Grant) -> Result:
        limits = self.state.limits
        if not limits.lease_ttl_ms_min <= grant.ttl_ms <= limits.lease_ttl_ms_max:
            raise CommandRejected("limit", f"a lease lasts {limits.lease_ttl_ms_min} to {limits.lease_ttl_ms_max} ms")
        if len(self.state.leases) >= limits.leases_max:
            raise CommandRejected("full", f"{limits.leases_max} leases are the limit")
        self.state.leases.grant(index, grant.ttl_ms)
        return Result(0, ids=(index,))

    def _keep_alive(self, term: int, index: int, command: KeepAlive) -> Result:
        if len(command.leases) > self.state.limits.leases_max:
            raise CommandRejected("limit", f"{self.state.limits.leases_max} leases are the limit")
        missing = []
        for lease in command.leases:
            was_renewed = self.state.leases.renew(lease)
            if not was_renewed:
                missing.append(lease)
        return Result(0, ids=tuple(missing))

    def _revoke(self, term: int, index: int, revoke: Revoke) -> Result:
        if self.state.leases.get(revoke.lease) is None:
            raise CommandRejected("no_lease", f"no lease {revoke.lease}")
        attached_keys = self.state.leases.end(revoke.lease)
        deleted_count = self.state.delete(attached_keys)
        return Result(0, outputs=(deleted_count,))

    def _advance_time(self, term: int, index: int, time: AdvanceTime) -> Result:
        if time.term not in (0, term):
            return Result(0)
        for lease in self.state.leases.advance(time.now_ms):
            self.state.delete(self.state.leases.end(lease))
        for observer in self.time_observers:
            observer()
        return Result(0)

    # --- elections ------------------------------------------------------------------------------------------------

    def _campaign(self, term: int, index: int, campaign: Campaign) -> Result:
        problem = check_election(campaign.election, campaign.candidate)
        if problem:
            raise CommandRejected("invalid", problem)
        limits = self.state.limits
        key = candidate_key(campaign.election, campaign.candidate)
        if self.state.leases.get(campaign.lease) is None:
            raise CommandRejected("no_lease", f"no lease {campaign.lease}")
        if len(campaign.value) > limits.value_bytes_max:
            raise CommandRejected("limit", f"a value has at most {limits.value_bytes_max} bytes")

        candidacy = self.state.keys.get(key)
        if candidacy is not None and candidacy.lease == campaign.lease:
            return Result(0)
        # A candidate can add two keys: its own, and the one that records the leader.
        if candidacy is None:
            if len(self.state.keys) + 2 > limits.keys_max:
                raise CommandRejected("full", f"{limits.keys_max} keys are the limit")
            others = self.state.keys.with_prefix(candidates_prefix(campaign.election))
            if sum(1 for _ in others) >= limits.candidates_max:
                raise CommandRejected("full", f"{limits.candidates_max} candidates are the limit")
        if self.state.keys.bytes + 2 * (len(key.encode()) + len(campaign.value)) > limits.bytes_max:
            raise CommandRejected("full", f"{limits.bytes_max} bytes of keys and values are the limit")

        # A candidate with a new lease rejoins at the back of the queue.
        self.state.delete((key,))
        self.state.put(key, campaign.value, campaign.lease)
        return Result(0)

    def _resign(self, term: int, index: int, resign: Resign) -> Result:
        key = candidate_key(resign.election, resign.candidate)
        candidacy = self.state.keys.get(key)
        if candidacy is None or (resign.lease and candidacy.lease != resign.lease):
            raise CommandRejected("not_found", f"{resign.candidate} is no candidate of {resign.election}")
        self.state.delete((key,))
        return Result(0)

    # --- sessions and limits --------------------------------------------------------------------------------------

    def _open_session(self, term: int, index: int, open_: OpenSession) -> Result:
        session = -index if open_.own else index
        self.state.sessions.open(session, index, self.state.limits)
        return Result(0, ids=(session,))

    def _close_session(self, term: int, index: int, close: CloseSession) -> Result:
        if not self.state.sessions.close(close.session):
            raise CommandRejected("no_session", f"no session {close.session}")
        return Result(0)

    def _set_limits(self, term: int, index: int, change: SetLimits) -> Result:
        self.state.limits = change.limits
        return Result(0)

    # --- reading --------------------------------------------------------------------------------------------------

    def range(
        self, prefix: str, start: str, end: str | None, pairs_max: int, bytes_max: int, *, internal: bool = True
    ) -> tuple[list[Pair], str]:
        """Return a page of pairs, and the key at which the next page starts ('' after the last page).

        The page holds as many pairs as fit both limits. The first pair is included even if it exceeds them. relay's
        internal keys are skipped unless ``internal`` is true.
        """
        page: list[Pair] = []
        size = 0
        for pair in self.state.keys.with_prefix(prefix, start):
            if end is not None and pair.key >= end:
                break
            if not internal and is_internal(pair.key):
                continue
            size += len(pair.key) + len(pair.value)
            if page and (len(page) >= pairs_max or size > bytes_max):
                return page, pair.key
            page.append(pair)
        return page, ""
