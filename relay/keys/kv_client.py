"""The in-process client of the replicated key-value store: writes, linearizable reads and watches.

    execute(operation) ─▶ IRaftGroup.propose ─▶ the leader's log ─▶ KeyValueMachine on every node ─▶ local result
    barrier()          ─▶ IRaftGroup.read_index ─▶ reading ``state`` is now linearizable
    watch(prefix, revision) ─▶ past events from the local history, then new ones

The client works on any member of the Raft group. A write returns a ``Result`` or raises a ``RelayError``. The error's
``outcome`` is ``not_done`` if the write certainly had no effect, or ``unknown`` if it may have been applied. Before it
reports ``unknown``, the client retries until ``write_timeout_s`` has passed. Each write has a sequence number in a
session that belongs to this node. Retries use the same number, so the store applies the write at most once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from enum import Enum, auto
from functools import partial
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from zope.interface import classImplements

from relay import errors
from relay.interfaces import IRaftGroup, IStateMachine
from relay.keys.key_quota import KeyQuota, application_limits
from relay.keys.kv.commands import (
    CloseSession,
    Command,
    Delete,
    Event,
    KeepAlive,
    OpenSession,
    Operation,
    Pair,
    Put,
    Result,
    Txn,
    encode,
)
from relay.keys.kv.internal_keys import CONFIG_PREFIX, is_internal
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv.state import KeyValueState
from relay.keys.kv.watch_history import UNLIMITED_BYTES
from relay.keys.majority_check import MajorityCheck
from relay.util.backoff import Backoff
from relay.util.coroutines import APPLICATION_EXCEPTIONS, as_deferred
from relay.util.cycles import copy_error

classImplements(KeyValueMachine, IStateMachine)  # declared here because ``kv`` must not import the interfaces

log = Logger()

RETRY_S: Final = 0.02
RETRY_S_MAX: Final = 0.32
"""The longest delay between retries of a write that finds no leader.

The first delay is a tenth of the shortest election timeout, and each retry doubles it.
"""

IMPORT_WAIT_S: Final = 5.0
IMPORTING: Final = "keys and documents are unavailable until the cluster has imported its data"

_ERRORS: Final[dict[str, type[errors.RelayError]]] = {
    "invalid": errors.BadBody,
    "limit": errors.LimitExceeded,
    "full": errors.Full,
    "no_lease": errors.NotFound,
    "no_session": errors.NotFound,
    "not_found": errors.NotFound,
    "forgotten": errors.Gone,
}

_NOT_REMEMBERED: Final = ("no_session", "full")

EpochReader = Callable[[], Awaitable[str]]
Listener = Callable[[list[Event] | None], None]
"""A callback that receives the changes to the keys under a prefix.

It receives None if a snapshot has replaced the whole state.
"""


class _WriteKind(Enum):
    """The kinds of write that are limited separately.

    No number of other writes can then make a lease expire, and clients who may only write documents cannot block locks
    or revocations.
    """

    RENEWAL = auto()
    DOCUMENT = auto()
    OTHER = auto()


async def _read_unknown_epoch() -> str:
    return ""


def _kind_of(operation: Operation) -> _WriteKind:
    if isinstance(operation, KeepAlive):
        return _WriteKind.RENEWAL
    if isinstance(operation, Txn) and any(
        isinstance(step, Put | Delete) and step.key.startswith(CONFIG_PREFIX) for step in operation.then
    ):
        return _WriteKind.DOCUMENT
    return _WriteKind.OTHER


def raise_for_error(result: Result, repeated: bool = False) -> Result:
    """Return ``result``, or raise the ``RelayError`` that corresponds to its error.

    Set ``repeated`` if an earlier attempt at the same command had an unknown outcome. That attempt may have been
    applied, or may be applied later. The exception's outcome is normally ``not_done``, but it is ``unknown`` in two
    cases:

    - The error is ``forgotten``, which means that the store has discarded the command's result.

    - ``repeated`` is set, and the error is ``no_session`` or ``full``. The store does not save these errors as the
      command's result, so they reveal nothing about the earlier attempt.
    """
    if result.error:
        unknown = result.error == "forgotten" or (repeated and result.error in _NOT_REMEMBERED)
        raise _ERRORS[result.error](result.text, outcome="unknown" if unknown else "not_done")
    return result


class KeyValueClient:
    """Reads, writes and watches the key-value store of one Raft group.

    Args:
        writes_max: The maximum number of writes in flight, of each ``_WriteKind``.
        watches_max: The maximum number of watches.
        documents_percent: Returns the current share of the keys that one realm's documents may take.
        is_importing: Returns whether a new cluster is still being filled from a backup or from a single node.
        read_epoch: Returns the store's *epoch*, which changes if the store is emptied or restored from a backup, or ""
            if that is unknown. Revisions of different epochs cannot be compared. It may raise ``RelayError``.

    Attributes:
        watch_count: The number of open watches.
    """

    def __init__(
        self,
        machine: KeyValueMachine,
        group: IRaftGroup,
        clock: IReactorTime,
        *,
        write_timeout_s: float = 10.0,
        writes_max: int = 512,
        watches_max: int = 1000,
        documents_percent: Callable[[], int] = lambda: 100,
        is_importing: Callable[[], bool] = lambda: False,
        read_epoch: EpochReader | None = None,
    ) -> None:
        self.is_importing = is_importing
        self.read_epoch = read_epoch or _read_unknown_epoch
        self._quota = KeyQuota(documents_percent)
        self.group = group
        self.clock = clock
        self.majority_check = MajorityCheck(group, clock)
        self._machine = machine
        self._write_timeout_s = write_timeout_s
        self._writes_max = writes_max
        self.watches_max = watches_max
        self.watch_count = 0
        self._session: _Session | None = None
        self._is_opening_session = False
        self._session_waiters: dict[Deferred[None], None] = {}  # writes waiting for the session to open
        self._writes_in_flight = dict.fromkeys(_WriteKind, 0)
        self._listeners: dict[Listener, str] = {}
        machine.on_change = self._notify_listeners

    @property
    def state(self) -> KeyValueState:
        """The locally applied state. Do not modify it, and do not keep a reference to it across an ``await``."""
        return self._machine.state

    def statistics(self) -> dict[str, int]:
        """Return the revision and size of the local state, for ``$raft.status``."""
        state = self.state
        return {
            "revision": state.keys.revision,
            "compacted": state.keys.history.compacted,
            "keys": len(state.keys),
            "bytes": state.keys.bytes,
            "leases": len(state.leases),
            "sessions": len(state.sessions),
        }

    def usage(self) -> tuple[int, int, int, int]:
        """Return the number of keys that count against the quota and its limit, and then the same for their size."""
        keys = self.state.keys
        keys_max, bytes_max = application_limits(self.state)
        return len(keys) - keys.shared_count, keys_max, keys.bytes - keys.shared_bytes, bytes_max

    def range(
        self, prefix: str, start: str, end: str | None, pairs_max: int, bytes_max: int, *, internal: bool = True
    ) -> tuple[list[Pair], str]:
        """Return a page of key-value pairs from the local state, and the key at which the next page starts.

        That key is '' after the last page.

        relay's internal keys are skipped unless ``internal`` is true.
        """
        return self._machine.range(prefix, start, end, pairs_max, bytes_max, internal=internal)

    async def wait_for_import(self) -> None:
        """Wait until the store is ready for clients, or raise ``Unavailable``.

        During an import, they would take a key for missing, or win an election with too low a fencing token.
        """
        deadline_s = self.clock.seconds() + IMPORT_WAIT_S
        while self.is_importing():
            if self.clock.seconds() >= deadline_s:
                raise errors.Unavailable(IMPORTING)
            await deferLater(self.clock, RETRY_S)

    # --- writing --------------------------------------------------------------------------------------------------

    async def execute(self, operation: Operation) -> Result:
        """Apply ``operation`` once, using this node's session, and return its result. Raises ``RelayError``."""
        with await self._reserve_space(operation):
            return await self._execute_in_own_session(operation)

    async def _execute_in_own_session(self, operation: Operation) -> Result:
        deadline_s = self.clock.seconds() + self._write_timeout_s
        while True:
            session = self._session or await self._open_session(deadline_s)
            if session.unacknowledged_count >= self.state.limits.session_results_max:
                # One slow write forces the state to retain all later results, and it would reject more. Switch to a new
                # session; the writes in flight finish on the old one.
                if self._session is session:
                    self._session = None
                continue

            seq = session.next_seq()
            try:
                result, repeated = await self._propose_with_retries(
                    operation, session.id, seq, session.acknowledged, deadline_s
                )
            finally:
                session.mark_finished(seq)
            if result.error != "no_session":
                return raise_for_error(result, repeated)
            if isinstance(operation, CloseSession):
                # The error may be about either session. A command without a session of its own tells them apart.
                result, _ = await self._propose_with_retries(operation, 0, 0, lambda: 0, deadline_s)
                return raise_for_error(result, repeated)

            # This node's session was evicted. This attempt was not applied, but an earlier one may have been.
            if self._session is session:
                self._session = None
            if repeated:
                raise errors.Unavailable("the session of this node has ended", outcome="unknown")

    async def execute_in_session(self, operation: Operation, client: int, seq: int, ack: int) -> Result:
        """Apply ``operation`` like ``execute``, but with a client's own session and sequence number."""
        deadline_s = self.clock.seconds() + self._write_timeout_s
        with await self._reserve_space(operation, client, seq):
            result, repeated = await self._propose_with_retries(operation, client, seq, lambda: ack, deadline_s)
        return raise_for_error(result, repeated)

    async def _reserve_space(self, operation: Operation, client: int = 0, seq: int = 0) -> AbstractContextManager[None]:
        """Return the context in which to propose ``operation``, or raise ``Full``."""
        if self._quota.refusal(self.state, operation):
            await self.read_barrier()  # This node may not have seen a deletion yet, or the command's first attempt.
            refusal = self._quota.refusal(self.state, operation)
            if refusal and not self.state.sessions.has_applied(client, seq):
                raise errors.Full(refusal, outcome="not_done")
        return self._quota.reserve(self.state, operation)

    async def _propose_with_retries(
        self, operation: Operation, client: int, seq: int, ack: Callable[[], int], deadline_s: float
    ) -> tuple[Result, bool]:
        """Propose a command, with retries. Return its result and whether an earlier attempt had an unknown outcome.

        If ``client`` is 0, the command is not deduplicated. It is then unsafe to repeat, so it is not retried after an
        attempt whose outcome is unknown.
        """
        kind = _kind_of(operation)
        if self._writes_in_flight[kind] >= self._writes_max:
            raise errors.Full(
                f"this node has {self._writes_max} unfinished writes, the limit (cluster.keys.writes_max)"
            )

        self._writes_in_flight[kind] += 1
        is_outcome_unknown = False
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        try:
            while True:
                try:
                    command = Command(operation, client, seq, ack())
                    result = await as_deferred(partial(self.group.propose, encode(command)))
                    return result, is_outcome_unknown
                except errors.RelayError as error:
                    is_outcome_unknown = is_outcome_unknown or error.outcome == "unknown"
                    # Opening an extra session is harmless, because idle ones are evicted.
                    may_repeat = error.temporary and (
                        client or not is_outcome_unknown or isinstance(operation, OpenSession)
                    )
                    if not may_repeat or self.clock.seconds() + backoff.delay_s >= deadline_s:
                        if is_outcome_unknown and error.outcome != "unknown":
                            raise errors.Unavailable(str(error), outcome="unknown") from None
                        raise
                await deferLater(self.clock, backoff.next_s())
        finally:
            self._writes_in_flight[kind] -= 1

    async def _open_session(self, deadline_s: float) -> _Session:
        while self._session is None:
            if self._is_opening_session:
                if len(self._session_waiters) + 1 >= self._writes_max:
                    raise errors.Full(
                        f"{self._writes_max} writes are waiting for this node's session (cluster.keys.writes_max)"
                    )
                # The write that is opening it started earlier with the same timeout, so this wait is bounded.
                opened: Deferred[None] = Deferred(self._remove_waiter)
                self._session_waiters[opened] = None
                await opened
                if self._session is None and self.clock.seconds() >= deadline_s:
                    raise errors.Unavailable("this node could not open its session in time")
                continue

            self._is_opening_session = True
            try:
                result, _ = await self._propose_with_retries(
                    OpenSession(own=True), client=0, seq=0, ack=lambda: 0, deadline_s=deadline_s
                )
                self._session = _Session(raise_for_error(result).ids[0])
            finally:
                self._is_opening_session = False
                waiters, self._session_waiters = self._session_waiters, {}
                for waiter in waiters:
                    if not waiter.called:
                        waiter.callback(None)
        return self._session

    def _remove_waiter(self, opened: Deferred[None]) -> None:
        """Remove a write that was cancelled while it waited for the session to open."""
        self._session_waiters.pop(opened, None)

    def propose_unnumbered(
        self, operation: Operation, done: Callable[[Result, errors.RelayError | None], None]
    ) -> None:
        """Propose ``operation`` without deduplication or retries. Use this only for idempotent operations."""
        self.group.propose(encode(Command(operation)), done)

    # --- reading --------------------------------------------------------------------------------------------------

    def read_barrier(self) -> Deferred[None]:
        """Return a Deferred that fires once this node has applied every write acknowledged before the call.

        Reading ``state`` is then linearizable until the next ``await``. If the barrier fails, the error is a
        ``RelayError``.
        """
        return as_deferred(self.group.read_index)

    # --- watching -------------------------------------------------------------------------------------------------

    def listen(self, prefix: str, listener: Listener) -> Callable[[], None]:
        """Call ``listener`` when keys under ``prefix`` change, and return a function that unregisters it.

        The listener runs while entries are being applied, so it may read the state but must not wait. The node's own
        services have a few listeners, which are not limited, so that clients' watches cannot displace them.
        """
        self._listeners[listener] = prefix

        def unregister() -> None:
            self._listeners.pop(listener, None)

        return unregister

    def watch(self, prefix: str, revision: int) -> Watch:
        """Watch the keys under ``prefix``, starting at ``revision`` (0 means now). Raises ``LimitExceeded``.

        The watch ends once this node has lost its majority or its Redis.
        """
        if self.watch_count >= self.watches_max:
            raise errors.LimitExceeded(
                f"at most {self.watches_max} watches per node (cluster.keys.watches_max)", temporary=True
            )
        return Watch(self, prefix, revision or self.state.keys.revision + 1)

    def _notify_listeners(self, events: list[Event] | None) -> None:
        for listener, prefix in list(self._listeners.items()):
            matching = None
            if events is not None:
                matching = [event for event in events if event.pair.key.startswith(prefix)]
                if not matching:
                    continue
            try:
                listener(matching)
            except APPLICATION_EXCEPTIONS:
                # The entries are already applied, and the other listeners must still be called.
                log.failure("a listener for keys under {prefix!r} failed", prefix=prefix)


class _Session:
    """This node's client session, which assigns sequence numbers to its commands."""

    def __init__(self, id_: int) -> None:
        self.id = id_
        self._seq = 0
        self._unanswered: dict[int, None] = {}  # in order

    @property
    def unacknowledged_count(self) -> int:
        """The number of commands whose results the store may have to retain, because they are not acknowledged yet."""
        return self._seq - self.acknowledged()

    def next_seq(self) -> int:
        """Allocate the sequence number for a new command."""
        self._seq += 1
        self._unanswered[self._seq] = None
        return self._seq

    def mark_finished(self, seq: int) -> None:
        """Record that the result of command ``seq`` is no longer needed."""
        del self._unanswered[seq]

    def acknowledged(self) -> int:
        """Return the highest sequence number up to which all commands have finished."""
        oldest_unanswered = next(iter(self._unanswered), self._seq + 1)
        return oldest_unanswered - 1


class Watch:
    """A client's cursor into the history of key changes. It skips relay's internal keys.

    Unread events stay in the shared history, so a slow reader uses no extra memory. If the reader falls so far behind
    that its next events have been discarded, ``read`` raises ``Gone``.
    """

    def __init__(self, keys: KeyValueClient, prefix: str, revision: int) -> None:
        self.revision = revision
        """The revision to resume from: the first one that has not been read completely."""
        self._events_read = 0  # the number of events of that revision already read
        self._keys = keys
        self._prefix = prefix
        self._waiting: Deferred[None] | None = None
        self._error: errors.Unavailable | None = None
        self._stop_listening = keys.listen(prefix, self._wake)
        self._is_open = True
        keys.watch_count += 1
        keys.majority_check.add(self._majority_lost)
        self._skip_other_keys()

    def _skip_other_keys(self) -> None:
        """Advance to the first change under the prefix, so that a watch of quiet keys stays within the history."""
        keys = self._keys.state.keys
        if self.revision > keys.history.compacted:
            first, next_revision, _ = keys.history.events_since(self.revision, self._prefix, 1)
            self.revision = first[0].revision if first else next_revision

    async def read(self, events_max: int, bytes_max: int = UNLIMITED_BYTES) -> list[Event]:
        """Wait for the next events, and return as many as fit the count and size limits, but at least one.

        The events of one revision may be split over several reads.

        Raises:
            Gone: The next events were compacted.
            Unavailable: The node has lost its majority or its Redis, and all known events have been read.
        """
        while True:
            history = self._keys.state.keys.history
            events, self.revision, self._events_read = history.events_since(
                self.revision, self._prefix, events_max, bytes_max, self._events_read
            )
            visible = [event for event in events if not is_internal(event.pair.key)]
            if visible:
                return visible
            if events:
                continue
            if self._error is not None:
                raise copy_error(self._error)
            self._waiting = Deferred()
            await self._waiting

    def close(self) -> None:
        """Stop watching."""
        if not self._is_open:
            return
        self._is_open = False
        self._keys.watch_count -= 1
        self._stop_listening()
        del self._stop_listening  # It refers to this watch.
        self._keys.majority_check.remove(self._majority_lost)

    def _majority_lost(self, error: errors.Unavailable) -> None:
        self._error = error
        self._wake(None)

    def _wake(self, events: list[Event] | None) -> None:
        waiting, self._waiting = self._waiting, None
        if waiting is not None and not waiting.called:
            if events and events[0].revision > self.revision:
                # The reader had read everything, and the revisions since then changed only other keys.
                self.revision = events[0].revision
                self._events_read = 0
            waiting.callback(None)
