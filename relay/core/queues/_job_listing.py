"""Describes and searches the jobs of a queue, and lists its workers. This runs on the queue's leader.

Stores list messages only by number, so a search reads them in order. It reads small pages in separate reactor
iterations, and stops after ``EXAMINED_MAX`` jobs or ``EXAMINED_BYTES_MAX``. The caller continues from ``next``.
"""

from __future__ import annotations

from base64 import b64encode
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from msgspec import Raw
from twisted.internet.task import deferLater

from relay import errors
from relay.core.queues.cluster.remote_session import RemoteSessionProxy
from relay.core.queues.consumers import Consumer, SessionConsumer
from relay.core.queues.crashes.marks import split_mark
from relay.core.queues.reads import read_item, read_items
from relay.core.queues.refunds import split_refunds
from relay.core.queues.window import SETTLING
from relay.interfaces.records import QueueItem, is_end
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.internode import node_of
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue

EXAMINED_MAX: Final = 10_000
EXAMINED_BYTES_MAX: Final = 16_777_216
READ_COUNT_MAX: Final = 250
"""The most jobs in one read. Redis serves no other client during a read."""
READ_BYTES: Final = 262_144

UndoFilters = Callable[[Message], Message]


async def load_item(queue: Queue, number: int, is_dead: bool = False) -> QueueItem | None:
    """Read one waiting message or dead letter, or return None if there is none with this number."""
    return await read_item(queue.registry.store, queue.realm, queue.name, number, is_dead)


def holder_of(queue: Queue, number: int) -> Consumer | None:
    """Return the consumer that may be working on a job, or None.

    That includes a consumer whose lease has expired, because it can still renew the lease or acknowledge the job.
    """
    if queue.claims and number in queue.claims:
        return queue.claims[number]
    entry = queue.find_entry(number)
    if entry is None or entry.consumer is None:
        return None
    return entry.consumer if entry.state == SETTLING or number in entry.consumer.held else None


def state_of(queue: Queue, item: QueueItem, now_ms: int) -> str:
    """Return ``running``, ``retrying``, ``delayed`` or ``waiting`` for a job that is not a dead letter."""
    if holder_of(queue, item.number) is not None:
        return "running"
    if item.due_ms <= now_ms:
        return "waiting"
    return "retrying" if item.deliveries else "delayed"


async def show_job(queue: Queue, number: int, undo_filters: UndoFilters) -> dict[str, Any] | None:
    """Describe one job or dead letter, or return None if there is none with this number."""
    item = await load_item(queue, number)
    if item is not None:
        return _describe_job(queue, item, state_of(queue, item, queue.registry.now_ms()), undo_filters)
    item = await load_item(queue, number, is_dead=True)
    return None if item is None else _describe_job(queue, item, "dead", undo_filters)


async def find_jobs(
    queue: Queue,
    undo_filters: UndoFilters,
    *,
    state: str,
    search: str,
    search_errors: bool,
    only_counts: bool,
    after: int,
    limit: int,
    bytes_max: int,
) -> dict[str, Any]:
    """Return a page of the jobs that are in ``state`` and contain ``search``. An empty value matches every job.

    With ``search_errors``, a job also matches if its last error contains ``search``. With ``only_counts``, the matching
    jobs are counted by state, and not listed.
    """
    is_dead = state == "dead"
    states: Counter[str] = Counter()
    search = search.casefold()
    jobs: list[dict[str, Any]] = []
    listed_bytes = 0
    examined = 0
    examined_bytes = 0
    inflated_bytes = 0

    while examined < EXAMINED_MAX and examined_bytes < EXAMINED_BYTES_MAX:
        if examined:
            # A memory store answers at once, so nothing else would give other clients a turn.
            await deferLater(queue.registry.clock, 0)
        wanted = READ_COUNT_MAX if state or search or only_counts else min(READ_COUNT_MAX, limit - len(jobs) + 1)
        count = queue.estimate_count(READ_BYTES, wanted)
        items = await read_items(queue.registry.store, queue.realm, queue.name, after, count, is_dead)

        now_ms = queue.registry.now_ms()
        for item in items:
            if len(jobs) == limit or listed_bytes >= bytes_max or inflated_bytes >= EXAMINED_BYTES_MAX:
                return {"jobs": jobs, "next": after, "examined": examined, "counts": dict(states)}
            after = item.number
            examined += 1
            examined_bytes += len(item.frame)
            item_state = "dead" if is_dead else state_of(queue, item, now_ms)
            is_match = state in ("", item_state)
            if is_match and search:
                stored = _read_plain(item, undo_filters)
                inflated_bytes += max(0, len(stored.body) - len(item.frame)) if stored else 0
                is_match = stored is not None and _contains(item, stored, search, search_errors)
            if is_match and only_counts:
                states[item_state] += 1
            elif is_match:
                jobs.append(_describe_job(queue, item, item_state, undo_filters))
                listed_bytes += max(len(item.frame), len(jobs[-1]["data"]) * 3 // 4)
        if is_end(items, count):
            after = 0
            break
    return {"jobs": jobs, "next": after, "examined": examined, "counts": dict(states)}


def _read_plain(item: QueueItem, undo_filters: UndoFilters) -> Message | None:
    """Return a job as its handler gets it, without transfer filters such as gzip, or None if it is damaged."""
    try:
        stored = decode_frame(item.frame)
        return undo_filters(stored) if stored.get(kinds.FILTERS) else stored
    except errors.RemoteProtocolError, errors.FilterError:
        return None


def _contains(item: QueueItem, stored: Message, search: str, search_errors: bool) -> bool:
    """Return whether a job's body, name, sender, ordering key or reason contains the case-folded ``search``."""
    body = stored.body.decode(errors="replace")
    texts = [body, stored.name, stored.get(kinds.FROM_USER, ""), item.ordering_key, item.reason]
    if stored.codec == kinds.JSON and "\\u" in body:
        # Python writes ü as \u00fc, and an emoji as two such escapes, which UTF-16 joins.
        unescaped = body.encode("raw_unicode_escape").decode("raw_unicode_escape", "replace")
        texts.append(unescaped.encode("utf-16", "surrogatepass").decode("utf-16", "replace"))
    if search_errors:
        texts.append(_last_error_of(item))
    return any(search in text.casefold() for text in texts)


def _describe_job(queue: Queue, item: QueueItem, state: str, undo_filters: UndoFilters) -> dict[str, Any]:
    description = describe_item(item)
    stored = _read_plain(item, undo_filters)
    if stored is not None:
        description["data"] = b64encode(stored.body).decode()
    description["state"] = state
    metadata = _senders_metadata(item)
    if metadata:
        description["metadata"] = metadata
    holder = holder_of(queue, item.number) if state == "running" else None
    if holder is not None:
        description["worker"] = _worker_id(holder)
        # The store counts a delivery only once it has failed, as it has if the holder's lease has expired.
        entry = None if queue.window is None else queue.window.entries.get(item.number)
        description["deliveries"] = item.deliveries + 1 if entry is None else entry.deliveries
        if entry is not None and entry.progress:
            description["progress"] = Raw(entry.progress)
    return description


def _last_error_of(item: QueueItem) -> str:
    _refunds, last_error = _split_stored_error(item)
    return last_error


def refunds_of(item: QueueItem) -> int:
    """Return how many of a waiting job's deliveries were cut short without counting as failures."""
    refunds, _last_error = _split_stored_error(item)
    return refunds


def _split_stored_error(item: QueueItem) -> tuple[int, str]:
    _mark, text = split_mark(item.last_error)
    refunds, _stops, last_error = split_refunds(text)
    return refunds, last_error


def _senders_metadata(item: QueueItem) -> dict[str, str]:
    """Return a job's metadata without the keys that are reserved for the server."""
    try:
        metadata = decode_frame(item.frame).get(kinds.METADATA, {})
    except errors.RemoteProtocolError:
        return {}
    return {key: value for key, value in metadata.items() if not key.startswith("relay.")}


def describe_item(item: QueueItem) -> dict[str, Any]:
    """Describe a stored message as a JSON-compatible dictionary, with its body in base64."""
    description: dict[str, Any] = {
        "offset": item.number,
        "accepted_at": item.at_ms,
        "priority": item.priority,
        "deliveries": item.deliveries,
    }
    optional = {
        "deliver_at": item.due_ms,
        "expires_at": item.expires_ms,
        "ordering_key": item.ordering_key,
        "reason": item.reason,
        "last_error": _last_error_of(item),
    }
    description.update({key: value for key, value in optional.items() if value})

    try:
        stored = decode_frame(item.frame)
    except errors.RemoteProtocolError:
        description["data"] = b64encode(item.frame).decode()
        return description

    description["name"] = stored.name
    user = stored.get(kinds.FROM_USER)
    if user:
        description["from_user"] = user
    description["codec"] = stored.codec
    description["data"] = b64encode(stored.body).decode()
    return description


def list_workers(queue: Queue, after: str, limit: int) -> dict[str, Any]:
    """Return a page of a queue's consumers, in the order of their IDs."""
    consumers = {_worker_id(consumer): consumer for consumer in queue.consumers or ()}
    ids = sorted(worker for worker in consumers if worker > after)
    workers = [_describe_worker(worker, consumers[worker]) for worker in ids[:limit]]
    return {"workers": workers, "next": ids[limit - 1] if len(ids) > limit else ""}


def _worker_id(consumer: Consumer) -> str:
    """Return the ID of a consumer's session. A consumer inside the node, such as a bridge, has none."""
    return consumer.session.id if isinstance(consumer, SessionConsumer) else f"$node-{id(consumer):x}"


def _describe_worker(worker: str, consumer: Consumer) -> dict[str, Any]:
    description = {
        "worker": worker,
        "connected": consumer.is_reachable(),
        "running": len(consumer.held),
        "prefetch": consumer.credits,
        "lease_s": consumer.lease_s,
    }
    if isinstance(consumer, SessionConsumer):
        session = consumer.session
        description["user"] = consumer.session.user
        if consumer.session.identity.plugin_name:
            description["plugin"] = consumer.session.identity.plugin_name
        if isinstance(session, RemoteSessionProxy):
            description["node"] = str(node_of(session.node))
    return description
