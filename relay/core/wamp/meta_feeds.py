"""Carries the changes behind WAMP's meta events to the processes that have subscribers.

    FeedReader, in a process with subscribers ── read, and wait ──▶ FeedServer, in each other process

A feed belongs to one reader and one realm, and exists only while it is read. It starts with the subscriptions and
registrations that exist, so that the reader can tell which member is the first or last of the whole deployment. If a
request fails, the reader opens a new feed, and the changes in between are lost.

Each process reports only its own sessions, so nothing is reported for those of a lost node, or for a session that is
lost while it migrates. A node's changes are reported from about a second after it is linked. The events of one process
arrive in order, but nothing orders those of different processes.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger

from relay import errors
from relay.core.wamp.meta_objects import Change, Kind, ObjectChange, registrations, subscriptions

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.util.timer_wheel import TimerCall

log = Logger()

READ_FEED: Final = "wamp.read_feed"

HOLD_S: Final = 5.0
"""How long a read waits for a change before it is answered without one."""
ABANDONED_S: Final = 10.0
"""How long a feed is kept while nobody reads it, and how long a reader waits for an answer."""
OPENING_S: Final = 2.0
"""How long a subscription's reply waits for a process that does not answer."""
BATCH_BYTES: Final = 1 << 20
BATCH_OBJECTS: Final = 20_000
BACKLOG_BYTES_MAX: Final = 16 << 20
"""The size of unread changes at which a feed is dropped."""
OBJECTS_MAX: Final = 1_000_000
"""The number of another process's objects that are tracked. Further ones may be reported as created twice."""

ObjectKey = tuple[Kind, int]


class Read(msgspec.Struct, frozen=True):
    """A request for the next batch of a feed. The reader chooses the ``feed`` ID."""

    feed: str
    realm: str
    is_first: bool


class Batch(msgspec.Struct, frozen=True):
    """A part of a feed: either objects that existed when it was opened, or encoded changes since then."""

    existing: list[ObjectKey] = []
    changes: list[bytes] = []
    has_more_existing: bool = False


class _Feed:
    """What one reader has yet to read."""

    def __init__(self, realm: str, existing: list[ObjectKey]) -> None:
        self.realm = realm
        self.existing = existing
        self.changes: deque[bytes] = deque()
        self.backlog_bytes = 0
        self.waiting_read: Deferred[Batch] | None = None
        self.timer: TimerCall | None = None

    def take_existing(self) -> Batch:
        existing = self.existing[:BATCH_OBJECTS]
        del self.existing[:BATCH_OBJECTS]
        return Batch(existing=existing, has_more_existing=bool(self.existing))

    def take_changes(self) -> Batch:
        changes = []
        size = 0
        while self.changes and size < BATCH_BYTES:
            changes.append(self.changes.popleft())
            size += len(changes[-1])
        self.backlog_bytes -= size
        return Batch(changes=changes)


class FeedServer:
    """Keeps this process's changes for the processes that read them.

    Args:
        on_feeds_changed: Called when a feed has been opened or dropped.
    """

    def __init__(self, hub: Hub, on_feeds_changed: Callable[[], object]) -> None:
        self._hub = hub
        self._on_feeds_changed = on_feeds_changed
        self._feeds: dict[str, _Feed] = {}

    def serve(self, requests: PeerRequests) -> None:
        """Answer the requests of the other processes."""
        requests.register(READ_FEED, Read, self._read)

    @property
    def has_feeds(self) -> bool:
        """Whether any realm's changes are being read."""
        return bool(self._feeds)

    def add(self, realm: str, change: Change) -> None:
        """Pass a change to the realm's readers."""
        feeds = {feed_id: feed for feed_id, feed in self._feeds.items() if feed.realm == realm}
        if not feeds:
            return
        encoded = msgspec.msgpack.encode(change)
        for feed_id, feed in feeds.items():
            feed.changes.append(encoded)
            feed.backlog_bytes += len(encoded)
            if feed.backlog_bytes > BACKLOG_BYTES_MAX:
                log.warn("another node reads WAMP's meta events too slowly, so its subscribers will miss some")
                self._drop(feed_id)
            else:
                self._answer_waiting_read(feed_id)

    def _read(self, request: Read) -> Batch | Deferred[Batch]:
        if request.is_first:
            self._feeds[request.feed] = _Feed(request.realm, self._existing_objects(request.realm))
            self._on_feeds_changed()
        feed = self._feeds.get(request.feed)
        if feed is None:
            raise errors.Unavailable("the feed of meta events has been dropped; open a new one")

        if request.is_first or feed.existing or feed.changes:
            _set_timer(self._hub, feed, ABANDONED_S, partial(self._drop, request.feed))
            return feed.take_existing() if request.is_first or feed.existing else feed.take_changes()
        _set_timer(self._hub, feed, HOLD_S, partial(self._answer_waiting_read, request.feed))
        feed.waiting_read = Deferred()
        return feed.waiting_read

    def _answer_waiting_read(self, feed_id: str) -> None:
        feed = self._feeds[feed_id]
        read = feed.waiting_read
        if read is not None:
            feed.waiting_read = None
            _set_timer(self._hub, feed, ABANDONED_S, partial(self._drop, feed_id))
            read.callback(feed.take_changes())

    def _drop(self, feed_id: str) -> None:
        feed = self._feeds.pop(feed_id)
        if feed.timer is not None:
            feed.timer.cancel()
        self._on_feeds_changed()

    def _existing_objects(self, realm_name: str) -> list[ObjectKey]:
        realm = self._hub.realms.get(realm_name)
        if realm is None:
            return []
        existing: list[ObjectKey] = [("subscription", id_) for id_ in subscriptions(realm)]
        existing += [("registration", id_) for id_ in registrations(realm)]
        return existing


def _set_timer(hub: Hub, feed: _Feed, delay_s: float, function: Callable[[], object]) -> None:
    if feed.timer is not None:
        feed.timer.cancel()
    feed.timer = hub.wheel.call_later(delay_s, function)


class _Source:
    """What a reader knows about one other process.

    Attributes:
        objects: The subscriptions and registrations that have members there.
        is_open: Whether ``objects`` is complete, or there is no point in waiting for that any longer.
    """

    def __init__(self) -> None:
        self.objects: set[ObjectKey] = set()
        self.is_open = False
        self.waiters: list[Deferred[None]] = []

    def remember(self, key: ObjectKey) -> None:
        if len(self.objects) < OBJECTS_MAX:
            self.objects.add(key)

    def mark_open(self) -> None:
        self.is_open = True
        while self.waiters:
            self.waiters.pop(0).callback(None)


class FeedReader:
    """Reads one realm's changes from all other processes, until it is stopped.

    Args:
        on_change: Receives each change. ``is_only_member`` then covers all processes but this one.
    """

    def __init__(self, hub: Hub, requests: PeerRequests, realm: str, on_change: Callable[[Change], object]) -> None:
        self._hub = hub
        self._requests = requests
        self._realm = realm
        self._on_change = on_change
        self._sources: dict[int, _Source] = {}
        self._is_stopped = False

    def open_feeds(self) -> None:
        """Start reading from each process that is not being read, because it is new or a request has failed."""
        for peer in self._requests.peers():
            if peer not in self._sources:
                source = self._sources[peer] = _Source()
                self._hub.wheel.call_later(OPENING_S, source.mark_open)
                reading = Deferred.fromCoroutine(self._read_from(peer, source))
                reading.addErrback(lambda failure: log.failure("reading meta events failed", failure))

    def when_open(self) -> Deferred[list[None]]:
        """Return a Deferred that fires once the other processes record their changes for this one."""
        waiters: list[Deferred[None]] = []
        for source in self._sources.values():
            if not source.is_open:
                waiters.append(Deferred())
                source.waiters.append(waiters[-1])
        return gatherResults(waiters)

    def has_object(self, kind: Kind, id_: int) -> bool:
        """Return whether a subscription or registration has members in another process."""
        return any((kind, id_) in source.objects for source in self._sources.values())

    def stop(self) -> None:
        """Stop reading. The other processes drop their feeds after ``ABANDONED_S``."""
        self._is_stopped = True

    async def _read_from(self, peer: int, source: _Source) -> None:
        request = Read(secrets.token_hex(8), self._realm, is_first=True)
        try:
            while not self._is_stopped:
                batch = await self._requests.call(peer, READ_FEED, request, Batch, ABANDONED_S)
                request = msgspec.structs.replace(request, is_first=False)
                if not self._is_stopped:
                    self._apply(source, batch)
        except errors.RelayError as error:
            # The process is gone or does not serve the request, or the feed was dropped. ``open_feeds`` tries again.
            log.debug("the meta events of node {node} are interrupted: {error}", node=peer, error=str(error))
        finally:
            del self._sources[peer]
            source.mark_open()

    def _apply(self, source: _Source, batch: Batch) -> None:
        for key in batch.existing:
            source.remember(key)
        if not batch.has_more_existing:
            source.mark_open()

        for encoded in batch.changes:
            change = _CHANGE_DECODER.decode(encoded)
            if isinstance(change, ObjectChange) and change.is_only_member:
                key = (change.kind, change.id)
                source.objects.discard(key)
                change = msgspec.structs.replace(change, is_only_member=not self.has_object(*key))
                if change.has_started:
                    source.remember(key)
            self._on_change(change)


_CHANGE_DECODER: Final[msgspec.msgpack.Decoder[Change]] = msgspec.msgpack.Decoder(Change)
