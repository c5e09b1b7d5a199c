"""Admin operations on queues. Except for ``queue.list``, they wrap the client protocol's ``queue`` commands."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.bodies import describe_body
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.monitoring.activity import QueueActivity
from relay.admin.pagination import keys_to_scan, name_filter, select_page
from relay.admin.schema import queues as schema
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
from relay.core.authorization import allows_everything, is_allowed
from relay.core.queues._job_changes import CANCEL_KEY_LABEL
from relay.core.queues.overdue import overdue_ms
from relay.core.sessions.internal_session import SEQ
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.job_tracking import TRACKING_LABEL
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queue import Queue
    from relay.core.queues.queues import Queues
    from relay.interfaces.records import QueueItem

HIDDEN_QUEUES: Final = "queues for which you lack the permission `manage` are not shown"
KEY_LABELS: Final = (CANCEL_KEY_LABEL, TRACKING_LABEL)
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
        dispatcher.register(schema.LIST_QUEUES, self._list)
        dispatcher.register(schema.PEEK, self._peek)
        dispatcher.register(schema.REQUEUE, self._requeue)
        dispatcher.register(schema.REMOVE, self._remove)
        dispatcher.register(schema.PURGE, self._purge)
        dispatcher.register(schema.PAUSE, self._pause)
        dispatcher.register(schema.RESUME, self._resume)

    async def _list(self, request: ListQueues, caller: Caller) -> QueuePage:
        realm = caller.realm
        all_queues = self._queues.registry.queues
        matches = name_filter(request.pattern, request.search)
        now_ms = self._queues.registry.now_ms()

        def rank(name: str) -> int:
            queue = all_queues.get((realm, name))
            if queue is None:
                return 0
            if request.order == "overdue":
                return overdue_ms(queue, now_ms)
            return queue.dead if request.order == "dead" else queue.waiting

        names, next_cursor = await select_page(
            self._hub.clock,
            keys_to_scan(self._queues.registry.by_realm.get(realm, ()), request.pattern, caller.only_rows),
            lambda name: matches(name) and is_allowed(caller.name_permissions, "manage", "queue", name),
            request.after,
            request.limit,
            None if request.order == "name" else rank,
        )

        if request.order == "overdue":
            next_cursor = ""  # The ranks grow with time, so a cursor would skip queues.

        rows: list[QueueShown] = []
        for start in range(0, len(names), READS_MAX):
            keys = [(realm, name) for name in names[start : start + READS_MAX]]
            queues = [all_queues[key] for key in keys if key in all_queues]
            reads = {queue: self._read_oldest_age_ms(queue) for queue in queues if request.samples and queue.waiting}
            ages = {queue: await read for queue, read in reads.items()}
            rows += [self._describe_queue(queue, request.samples, ages.get(queue, 0)) for queue in queues]
        sees_all = allows_everything(caller.name_permissions, "manage")
        return QueuePage(
            queues=tuple(rows),
            next=next_cursor,
            warning="" if sees_all else HIDDEN_QUEUES,
            separate=self._hub.stores.has_separate_queues,
        )

    def _describe_queue(self, queue: Queue, sample_count: int, oldest_ms: int) -> QueueShown:
        samples = self.activity.samples(queue.realm, queue.name, sample_count)
        in_flight, retrying, _ = queue.window_counts()
        if queue.held_results is not None:
            in_flight += len(queue.held_results)  # Their acks are not stored yet, and they are listed as running.
        return QueueShown(
            queue=queue.name,
            waiting=queue.waiting,
            dead=queue.dead,
            bytes=queue.bytes,
            paused=queue.paused,
            consumers=len(queue.consumers or ()),
            in_flight=in_flight,
            retrying=retrying,
            held_by=queue.held_by,
            running_max=queue.rule.running_max,
            starts_per_s_max=queue.rule.starts_per_s_max,
            oldest_ms=oldest_ms,
            overdue_ms=overdue_ms(queue, queue.registry.now_ms()),
            enqueued=tuple(sample.enqueued for sample in samples),
            acked=tuple(sample.acked for sample in samples),
            depths=tuple(sample.waiting for sample in samples),
        )

    def _read_oldest_age_ms(self, queue: Queue) -> Deferred[int]:
        """Read the age of a queue's oldest message, in milliseconds.

        If the read fails, the result is 0 instead of an error, so that the other queues can still be listed.
        """
        registry = self._queues.registry
        age: Deferred[int] = Deferred()

        def on_loaded(items: Sequence[QueueItem] | RelayError) -> None:
            if isinstance(items, RelayError) or not items:
                age.callback(0)
            else:
                age.callback(max(1, registry.now_ms() - items[0].at_ms))

        registry.store.load(queue.realm, queue.name, 0, 1, False, on_loaded)
        return age

    async def _peek(self, request: Peek, caller: Caller) -> Peeked:
        op = "dead" if request.dead else "peek"
        result = await self._run_command(caller, request.queue, op, after=request.after, limit=request.limit)
        messages = tuple(describe_queued(item, caller) for item in result["messages"])
        return Peeked(messages=messages, more=result["more"])

    async def _requeue(self, request: DeadOnes, caller: Caller) -> MessagesChanged:
        result = await self._run_command(caller, request.queue, "requeue", offsets=request.offsets)
        return MessagesChanged(messages=result["requeued"])

    async def _remove(self, request: DeadOnes, caller: Caller) -> MessagesChanged:
        result = await self._run_command(caller, request.queue, "remove", offsets=request.offsets)
        return MessagesChanged(messages=result["removed"])

    async def _purge(self, request: OneQueue, caller: Caller) -> MessagesChanged:
        result = await self._run_command(caller, request.queue, "purge")
        return MessagesChanged(messages=result["removed"])

    async def _pause(self, request: OneQueue, caller: Caller) -> Paused:
        result = await self._run_command(caller, request.queue, "pause")
        return Paused(paused=result["paused"])

    async def _resume(self, request: OneQueue, caller: Caller) -> Paused:
        result = await self._run_command(caller, request.queue, "resume")
        return Paused(paused=result["paused"])

    async def _run_command(self, caller: Caller, queue: str, op: str, **arguments: Any) -> dict[str, Any]:
        return await run_queue_command(self._requester, self._queues, caller, queue, {"op": op, **arguments})


async def run_queue_command(
    requester: RouterRequester, queues: Queues, caller: Caller, queue: str, command: dict[str, Any]
) -> dict[str, Any]:
    """Run a command of ``relay.core.queues.admin`` on the queue's leader, and return its decoded JSON reply."""
    frame = Message(kinds.QUEUE_KIND, queue, msgspec.json.encode(command), kinds.JSON, 0, SEQ)
    result = requester.request(caller, queues.handle, frame)
    answer = result if isinstance(result, Message) else await result
    reply: dict[str, Any] = msgspec.json.decode(answer.body)
    return reply


def describe_queued(item: dict[str, Any], caller: Caller) -> QueuedShown:
    """Convert a queue command's description of a message to its form in the API."""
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
        last_error=get("last_error", ""),
        state=get("state", ""),
        worker=get("worker", ""),
        metadata={key: value for key, value in get("metadata", {}).items() if key not in KEY_LABELS},
        progress=get("progress", msgspec.UNSET),
        **describe_body(b64decode(item["data"]), get("codec", kinds.RAW), caller.verbatim_bodies),
    )
