"""Queue administration: handles frames of kind ``queue``, whose body names an operation.

op        other keys              effect
info                              returns the queue's statistics
peek      after, limit            lists waiting messages in order, without consuming them
dead      after, limit            lists dead letters with their reasons
requeue   offsets (default all)   requeues dead letters and resets their delivery counts
remove    offsets (default all)   deletes dead letters
purge                             deletes all waiting messages, including leased ones
pause                             stops delivery; this survives a restart
resume                            restarts delivery

The admin API has further operations for single jobs; see ``_job_commands``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay import errors
from relay.core.queues._job_commands import JobCommands
from relay.core.queues._job_listing import describe_item
from relay.core.queues.queue import Queue
from relay.interfaces.records import REMOVED, REVIVED, QueueItem, QueueSettlement, is_end
from relay.wire import kinds
from relay.wire.handshake import read, write
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.registry import QueueRegistry
    from relay.core.sessions.session import Session

PEEK_DEFAULT: Final = 20
NUMBER_MAX: Final = (1 << 63) - 1
"""The largest message number that a request may contain.

In a cluster, the number becomes part of a Raft command. A command with a larger number could not be decoded, and would
block all later commands from this node.
"""
CHUNK: Final = 500
CHUNK_BYTES: Final = 8_388_608
"""Approximate size of the dead letters that are requeued or removed in one store batch."""


class QueueCommand(msgspec.Struct, frozen=True):
    """The body of a ``queue`` frame. Listings start with the first message whose number is above ``after``."""

    op: str
    after: int = 0
    limit: int = PEEK_DEFAULT
    offsets: tuple[int, ...] = ()


class QueueAdmin:
    """Runs the operations that inspect, pause and purge queues and manage dead letters."""

    def __init__(self, hub: Hub, registry: QueueRegistry) -> None:
        self._hub = hub
        self._registry = registry
        self._jobs = JobCommands(hub, registry)
        self.run_job_command = self._jobs.run
        self._ops: dict[str, Callable[[Session, Message, str, QueueCommand], None]] = {
            "info": self._info,
            "peek": self._peek,
            "dead": self._peek,
            "requeue": self._requeue,
            "remove": self._requeue,
            "purge": self._purge,
            "pause": self._pause,
            "resume": self._pause,
        }

    def execute(self, session: Session, message: Message, name: str) -> None:
        """Run the command in ``message`` on a queue. ``name`` is the queue's name in the store."""
        command = read(message, QueueCommand)
        # Only the admin API's requests have no session ID. A client must not learn who else consumes a queue.
        if not session.id and self._jobs.handles(command.op):
            self._jobs.execute(session, message, name)
            return

        op = self._ops.get(command.op)
        if op is None:
            raise errors.BadBody(f"op must be one of {', '.join(self._ops)}")
        if command.limit < 1 or command.after < 0 or any(offset < 1 for offset in command.offsets):
            raise errors.BadBody("limit and offsets must be 1 or more, after 0 or more")
        if max((command.after, *command.offsets)) > NUMBER_MAX:
            raise errors.BadBody(f"after and offsets must be at most {NUMBER_MAX}")
        if len(command.offsets) > self._hub.config.queue_limits.offsets_max:
            raise errors.LimitExceeded(
                f"at most {self._hub.config.queue_limits.offsets_max} offsets at once (queue_limits.offsets_max)"
            )

        _ = self._registry.store  # raises Unsupported if the node has no store
        op(session, message, name, command)

    def _reply(self, session: Session, message: Message, body: dict[str, Any]) -> None:
        if message.seq:
            session.send(write(kinds.REPLY, body, message.seq))

    def _info(self, session: Session, message: Message, name: str, command: QueueCommand) -> None:
        queue = self._registry.find(session.realm.name, name)
        if queue is None:
            # The queue is empty and has no consumers. Use an unregistered Queue to report its statistics.
            queue = Queue(self._registry, session.realm.name, name, self._registry.rule(name))
        leased, retrying, ready = queue.window_counts()
        info: dict[str, Any] = {
            "waiting": queue.waiting,
            "dead": queue.dead,
            "bytes": queue.bytes,
            "paused": queue.paused,
            "consumers": len(queue.consumers or ()),
            "leased": leased,
            "retrying": retrying,
            "ready": ready,
        }
        if queue.held_by:
            info["held_by"] = queue.held_by
        self._reply(session, message, info)

    def _peek(self, session: Session, message: Message, name: str, command: QueueCommand) -> None:
        limits = self._hub.config.queue_limits
        limit = min(command.limit, limits.peek_max)
        queue = self._registry.find(session.realm.name, name)
        if queue is not None:
            limit = queue.estimate_count(limits.peek_bytes_max, limit)

        def loaded(items: Sequence[QueueItem] | errors.RelayError) -> None:
            if isinstance(items, errors.RelayError):
                self._hub.send_error(session, message, items)
                return

            listed: list[dict[str, Any]] = []
            size = 0
            for item in items:
                size += len(item.frame)
                if len(listed) == limit or (listed and size > limits.peek_bytes_max):
                    break
                listed.append(describe_item(item))
            more = len(listed) < len(items) or not is_end(items, limit + 1)
            self._reply(session, message, {"messages": listed, "more": more})

        self._registry.store.load(session.realm.name, name, command.after, limit + 1, command.op == "dead", loaded)

    def _purge(self, session: Session, message: Message, name: str, command: QueueCommand) -> None:
        registry = self._registry
        registry.flush()  # so that messages enqueued before the purge are purged too

        def purged(count: int | errors.RelayError) -> None:
            registry.followers.notify_queues(lambda *key: key == (session.realm.name, name))
            if isinstance(count, errors.RelayError):
                self._hub.send_error(session, message, count)
                return
            queue = registry.find(session.realm.name, name)
            if queue is not None:
                queue.on_purged()
            self._reply(session, message, {"removed": count})

        registry.store.purge(session.realm.name, name, False, purged)

    def _pause(self, session: Session, message: Message, name: str, command: QueueCommand) -> None:
        paused = command.op == "pause"
        queue = self._registry.get(session.realm.name, name)
        was_paused = queue.paused
        queue.set_paused(paused)

        def stored(error: errors.RelayError | None) -> None:
            if error is not None:
                queue.set_paused(was_paused)
                self._hub.send_error(session, message, error)
            else:
                self._reply(session, message, {"paused": paused})
            queue.run()

        self._registry.store.pause(session.realm.name, name, paused, stored)

    # --- dead letters -------------------------------------------------------------------------------------------------

    def _requeue(self, session: Session, message: Message, name: str, command: QueueCommand) -> None:
        queue = self._registry.find(session.realm.name, name)
        key = "requeued" if command.op == "requeue" else "removed"
        if queue is None:
            self._reply(session, message, {key: 0})
            return
        batch = _DeadLetterBatch(self._registry, queue, REVIVED if command.op == "requeue" else REMOVED)

        def finished(error: errors.RelayError | None) -> None:
            if error is not None:
                self._hub.send_error(session, message, error)
            else:
                self._reply(session, message, {key: batch.changed})

        if command.offsets:
            batch.change(command.offsets, finished)
        else:
            batch.change_all(finished)


class _DeadLetterBatch:
    """Requeues or removes dead letters in chunks, and counts them in ``changed``."""

    def __init__(self, registry: QueueRegistry, queue: Queue, action: int) -> None:
        self._registry = registry
        self._queue = queue
        self._action = action
        self.changed = 0

    def change(self, offsets: Sequence[int], finished: Callable[[errors.RelayError | None], None]) -> None:
        """Apply the action to the dead letters with these numbers, ignoring numbers that do not exist."""
        queue = self._queue
        revive = self._action == REVIVED

        def settled(batch: Sequence[QueueSettlement]) -> None:
            failed = None
            for settlement in batch:
                if settlement.error is None:
                    self.changed += 1
                    if revive:
                        queue.revived(settlement.number)
                    else:
                        queue.dead_letters_deleted(1)
                elif not isinstance(settlement.error, errors.NotFound):
                    failed = settlement.error
            finished(failed)

        unique = dict.fromkeys(offsets)
        self._registry.store.settle(
            [QueueSettlement(queue.realm, queue.name, number, self._action) for number in unique], settled
        )

    def change_all(self, finished: Callable[[errors.RelayError | None], None]) -> None:
        """Apply the action to all dead letters."""
        queue = self._queue

        def loaded(items: Sequence[QueueItem] | errors.RelayError) -> None:
            if isinstance(items, errors.RelayError):
                finished(items)
            elif not items:
                finished(None)
            else:
                changed_before = self.changed
                self.change([item.number for item in items], lambda error: proceed(changed_before, error))

        def proceed(changed_before: int, error: errors.RelayError | None) -> None:
            if error is not None or self.changed == changed_before:
                finished(error)
            else:
                # Scheduled, not called directly: a memory store completes synchronously and would recurse.
                self._registry.wheel.call_later(0.0, lambda: self.change_all(finished))

        self._registry.store.load(queue.realm, queue.name, 0, queue.estimate_count(CHUNK_BYTES, CHUNK), True, loaded)
