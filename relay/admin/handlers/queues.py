"""Admin operations on queues. Except for ``queue.list``, they wrap the client protocol's ``queue`` commands."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.bodies import value_of
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.monitoring.activity import QueueActivity
from relay.admin.pagination import keys_to_scan, name_filter, page
from relay.admin.schema import queues as table
from relay.admin.schema.queues import (
    DeadOnes,
    ListQueues,
    MessagesChanged,
    OneQueue,
    Paused,
    Peek,
    Peeked,
    QueuedShown,
    QueuePage,
    QueueShown,
)
from relay.core.authorization import is_allowed
from relay.core.sessions.internal_session import SEQ
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queue import Queue
    from relay.core.queues.queues import Queues
    from relay.interfaces.records import QueueItem

READS_MAX: Final = 16
"""The maximum number of concurrent reads of a queue's oldest message.

Message deliveries use the same store, and have to wait until these reads are done.
"""


class QueueOperations:
    """Handles the ``queue.*`` operations."""

    def __init__(self, dispatcher: AdminDispatcher, hub: Hub, queues: Queues, requester: RouterRequester) -> None:
        self._hub = hub
        self._queues = queues
        self._requester = requester
        self.activity = QueueActivity(queues.registry, hub.clock.seconds())
        dispatcher.register(table.LIST_QUEUES, self._list)
        dispatcher.register(table.PEEK, self._peek)
        dispatcher.register(table.REQUEUE, self._requeue)
        dispatcher.register(table.REMOVE, self._remove)
        dispatcher.register(table.PURGE, self._purge)
        dispatcher.register(table.PAUSE, self._pause)
        dispatcher.register(table.RESUME, self._resume)

    async def _list(self, request: ListQueues, caller: Caller) -> QueuePage:
        realm, known = caller.realm or "default", self._queues.registry.queues
        fits = name_filter(request.pattern, request.search)

        def names_of(keys: Sequence[tuple[str, str]]) -> list[str]:
            return [name for queue_realm, name in keys if queue_realm == realm]

        def rank(name: str) -> int:
            queue = known.get((realm, name))
            return 0 if queue is None else queue.dead if request.order == "dead" else queue.waiting

        found, after = await page(
            self._hub.clock,
            keys_to_scan(known, request.pattern, caller.only_rows, lambda name: (realm, name)),
            lambda name: fits(name) and is_allowed(caller.name_permissions, "manage", "queue", name),
            request.after,
            request.limit,
            None if request.order == "name" else rank,
            names_of,
        )
        rows: list[QueueShown] = []
        for start in range(0, len(found), READS_MAX):
            queues = [known[realm, name] for name in found[start : start + READS_MAX] if (realm, name) in known]
            reads = {each: self._oldest_ms(each) for each in queues if request.samples and each.waiting}
            ages = {queue: await read for queue, read in reads.items()}
            rows += [self._row(each, request.samples, ages.get(each, 0)) for each in queues]
        return QueuePage(queues=tuple(rows), next=after)

    def _row(self, queue: Queue, count: int, oldest_ms: int) -> QueueShown:
        samples = self.activity.samples(queue.realm, queue.name, count)
        in_flight, _, _ = queue.numbers()
        return QueueShown(
            queue=queue.name,
            waiting=queue.waiting,
            dead=queue.dead,
            bytes=queue.bytes,
            paused=queue.paused,
            consumers=len(queue.consumers or ()),
            in_flight=in_flight,
            oldest_ms=oldest_ms,
            enqueued=tuple(each.enqueued for each in samples),
            acked=tuple(each.acked for each in samples),
            depths=tuple(each.waiting for each in samples),
        )

    def _oldest_ms(self, queue: Queue) -> Deferred[int]:
        """Read the age of a queue's oldest message, in milliseconds.

        If the read fails, the result is 0 instead of an error, so that the other queues can still be listed.
        """
        registry = self._queues.registry
        age: Deferred[int] = Deferred()

        def loaded(items: Sequence[QueueItem] | RelayError) -> None:
            if isinstance(items, RelayError) or not items:
                age.callback(0)
            else:
                age.callback(max(1, registry.now_ms() - items[0].at_ms))

        registry.store.load(queue.realm, queue.name, 0, 1, False, loaded)
        return age

    async def _peek(self, request: Peek, caller: Caller) -> Peeked:
        op = "dead" if request.dead else "peek"
        found = await self._command(caller, request.queue, op, after=request.after, limit=request.limit)
        return Peeked(messages=tuple(map(_describe_message, found["messages"])), more=found["more"])

    async def _requeue(self, request: DeadOnes, caller: Caller) -> MessagesChanged:
        found = await self._command(caller, request.queue, "requeue", offsets=request.offsets)
        return MessagesChanged(messages=found["requeued"])

    async def _remove(self, request: DeadOnes, caller: Caller) -> MessagesChanged:
        found = await self._command(caller, request.queue, "remove", offsets=request.offsets)
        return MessagesChanged(messages=found["removed"])

    async def _purge(self, request: OneQueue, caller: Caller) -> MessagesChanged:
        return MessagesChanged(messages=(await self._command(caller, request.queue, "purge"))["removed"])

    async def _pause(self, request: OneQueue, caller: Caller) -> Paused:
        return Paused(paused=(await self._command(caller, request.queue, "pause"))["paused"])

    async def _resume(self, request: OneQueue, caller: Caller) -> Paused:
        return Paused(paused=(await self._command(caller, request.queue, "resume"))["paused"])

    async def _command(self, caller: Caller, queue: str, op: str, **more: Any) -> dict[str, Any]:
        """Run a command of ``relay.core.queues.admin`` and return its decoded JSON reply."""
        body = msgspec.json.encode({"op": op, **more})
        frame = Message(kinds.QUEUE_KIND, queue, body, kinds.JSON, 0, SEQ)
        found = self._requester.request(caller, self._queues.handle, frame)
        answer = found if isinstance(found, Message) else await found
        reply: dict[str, Any] = msgspec.json.decode(answer.body)
        return reply


def _describe_message(item: dict[str, Any]) -> QueuedShown:
    get = item.get
    return QueuedShown(
        offset=item["offset"],
        name=get("name", ""),
        user=get("from_user", ""),
        at_ms=get("accepted_at", 0),
        due_ms=get("deliver_at", 0),
        expires_ms=get("expires_at", 0),
        priority=get("priority", 0),
        ordering_key=get("ordering_key", ""),
        deliveries=get("deliveries", 0),
        reason=get("reason", ""),
        **value_of(b64decode(item["data"]), get("codec", kinds.RAW)),
    )
