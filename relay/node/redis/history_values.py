"""Keeps the table of a node with its own store complete in the last values of the histories in Redis.

A pattern finds only the values in the table. Those that are published while the node does not listen to Redis never
arrive, so the node copies all values whenever it has subscribed again. That takes a scan, as Redis has no index.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import Final

from twisted.internet.defer import gatherResults

from relay.config import Config
from relay.core.last_values.copies import TablePart
from relay.core.last_values.table import LastValueTable
from relay.errors import Unavailable
from relay.interfaces.records import HistoryQuery, HistoryResult, LastValue
from relay.node.core import CoreService
from relay.node.redis.storage import RedisStorageService, has_histories
from relay.redis.history_subscriber import RedisHistorySubscriber
from relay.store.cleared_values import is_cleared
from relay.util.coroutines import defer_outcome

READS_MAX: Final = 100
"""The most histories that are read at the same time."""


class HistoryValues:
    """Copies the last values of the ``kind: redis`` histories. Call ``follow_rules`` with each configuration."""

    def __init__(self, core: CoreService, stores: RedisStorageService, subscriber: RedisHistorySubscriber) -> None:
        table = core.router.last_values
        assert isinstance(table, LastValueTable)
        self._hub = core.hub
        self._table = table
        self._stores = stores
        self._subscriber = subscriber
        self._rules: Sequence[tuple[str, str]] = ()
        self._part: TablePart | None = None

    def follow_rules(self, config: Config) -> None:
        """Copy the values if the channels that have their history in Redis may have changed."""
        rules = [(rule.pattern, "" if rule.history is None else rule.history.kind) for rule in config.channels]
        if self._part is None and has_histories(config):
            self._part = TablePart(self._hub, self._table, self._covers, self._read_all)
            self._subscriber.on_subscribed.append(self._part.invalidate)
            self._table.completeness.mark_stale_while(lambda: not self._subscriber.is_subscribed)
        if self._part is not None and rules != self._rules:
            self._part.invalidate()
        self._rules = rules

    def _covers(self, realm: str, channel: str) -> bool:
        return self._table.history_kind(channel) == "redis"

    async def _read_all(self) -> list[LastValue]:
        if not has_histories(self._hub.config):
            return []
        if not self._subscriber.is_subscribed:
            raise Unavailable("a copy would be out of date before the node receives publications again")

        channels = {key async for key in self._stores.catalog.find_retaining(self._covers)}
        # A scan can miss a key that is moving to another shard, which must not remove its value here.
        channels.update(key for key in self._table.list_channels() if self._covers(*key))
        values = []
        for batch in batched(channels, READS_MAX, strict=False):
            queries = [HistoryQuery(*key, limit=0) for key in batch]
            pages = await gatherResults([defer_outcome(partial(self._stores.history.read, query)) for query in queries])
            values += [self._value_of(query, page) for query, page in zip(queries, pages, strict=True)]
        return values

    def _value_of(self, query: HistoryQuery, page: HistoryResult) -> LastValue:
        if page.error is not None:
            raise page.error
        last = page.retained
        if last is None or is_cleared(last.frame) or 0 < last.expires_ms <= self._hub.unix_time() * 1000:
            return LastValue(query.realm, query.channel, frame=b"", at_ms=0)
        return LastValue(query.realm, query.channel, last.frame, last.at_ms, last.expires_ms, last.offset, page.epoch)
