"""Makes the reads and writes of a history wait for the process's earlier pub/sub subscriptions.

The two use different connections. Without the wait, a publication could fall between a new subscriber's first read and
its live events, and a client that subscribes and then publishes could miss its own publication.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.errors import RelayError
from relay.interfaces import IRunHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult
from relay.redis.history_subscriber import RedisHistorySubscriber
from relay.redis.shard_subscriber import ShardSubscriber
from relay.redis.state.keyspace import OrderedResults, report_to


@implementer(IRunHistory)
class SubscribedHistory:
    """Wraps ``history``, and keeps the order of its operations.

    Writes also wait for ``send_postponed``, so that they do not leave before a plain message that needs a lookup.
    """

    def __init__(
        self,
        history: IRunHistory,
        shards: ShardSubscriber,
        subscriber: RedisHistorySubscriber,
        send_postponed: Callable[[], Deferred[None] | None],
    ) -> None:
        self._history = history
        self._send_postponed = send_postponed
        self._shards = shards
        self._subscriber = subscriber
        self._waiting = OrderedResults()

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store and publish a batch."""
        sent = self._send_postponed()
        if sent is not None:
            self._waiting.add(sent)
        self._when_subscribed(lambda: self._history.append(batch, done))

    def takes_run(self, realm: str, channel: str, count: int, size: int) -> bool:
        """Return whether the wrapped history accepts a run."""
        return self._history.takes_run(realm, channel, count, size)

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of history."""
        record_end = self._subscriber.expect_page((wanted.realm, wanted.channel))

        def page_received(page: HistoryResult) -> None:
            record_end(page)
            done(page)

        self._when_subscribed(lambda: self._history.read(wanted, page_received))

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's history."""
        self._when_subscribed(lambda: self._history.purge(realm, channel, done))

    def _when_subscribed(self, operation: Callable[[], None]) -> None:
        if self._waiting.is_empty and not self._shards.is_subscribing:
            operation()
        else:
            report_to(lambda _: operation(), self._waiting.add(self._shards.flush()))
