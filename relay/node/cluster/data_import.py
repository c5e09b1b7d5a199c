"""Imports a formerly standalone node's histories and queues into the cluster (``relay store import``)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.slots.manager import SlotManager
from relay.cluster.slots.queues import SlotQueues
from relay.errors import RelayError
from relay.interfaces.records import QueuePut, QueueSettlement
from relay.interfaces.slot_commands import Import, Pause
from relay.store.sqlite.tools.export import messages_of, parts, paused_in, taken

log = Logger(namespace="relay.node.joining")

Done = Callable[[RelayError | None], None]

RETRY_S: Final = 1.0
"""The delay before retrying a write after a temporary error."""


class DataImport:
    """Writes the data staged by ``relay store import`` to the cluster.

    Args:
        directory: The directory that holds the staged copy, if there is one.
    """

    def __init__(self, directory: str, clock: Any) -> None:
        self._directory = directory
        self._clock = clock
        self.happened: Callable[[QueuePut | QueueSettlement | Pause], object] = _nothing
        """Called with each imported queue change, because this node may be the queue's leader."""
        self._task: Deferred[None] | None = None

    def begin(self, slots: SlotManager, queues: SlotQueues) -> None:
        """Start the import. Call this once the cluster accepts writes."""
        self._task = Deferred.fromCoroutine(self._hand_over(slots, queues))
        self._task.addErrback(_not_done)

    def stop(self) -> None:
        """Cancel the import. It resumes at the next start."""
        if self._task is not None:
            self._task.cancel()

    async def _hand_over(self, slots: SlotManager, queues: SlotQueues) -> None:
        count = 0
        for part in parts(self._directory):
            count += 1
            await self._until_done(partial(_import, slots, part))
        for realm, queue in paused_in(self._directory):
            await self._until_done(partial(queues.pause, realm, queue, True))
            self.happened(Pause(realm, queue, True))
        for put, buried in messages_of(self._directory):
            count += 1
            await self._until_done(partial(_store, queues.put, put))
            self.happened(put)
            if buried is not None:
                buried.number = put.number
                await self._until_done(partial(_store, queues.settle, buried))
                self.happened(buried)
        taken(self._directory)
        if count:
            log.info("imported this node's data into the cluster: {count} history batches and messages", count=count)

    async def _until_done(self, ask: Callable[[Done], object]) -> None:
        """Retry a write until it succeeds or fails permanently."""
        while True:
            asked: Deferred[RelayError | None] = Deferred()
            try:
                ask(asked.callback)
                error = await asked
            except RelayError as refused:
                error = refused
            if error is None:
                return
            log.info("importing this node's data into the cluster failed: {error}", error=str(error))
            if not error.temporary:
                return
            await deferLater(self._clock, RETRY_S)


def _import(slots: SlotManager, part: Import, done: Done) -> None:
    slots.of(part.realm, part.channel).line.send(part, lambda entry, error: done(error))


def _store(store: Callable[..., object], record: QueuePut | QueueSettlement, done: Done) -> None:
    record.error = None
    store([record], lambda batch: done(record.error))


def _nothing(what: object) -> None:
    """Ignore a queue change. This is the default until queues are shared."""


def _not_done(failure: Failure) -> None:
    if not failure.check(CancelledError):
        log.failure("importing this node's data into the cluster failed", failure=failure)
