"""The services that follow Redis's clock, delete what has expired, and report data that went missing before that."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from twisted.logger import Logger

from relay.cluster.clock import SKEW_S_MAX
from relay.config import Config
from relay.errors import ConfigError
from relay.interfaces.problems import Problem
from relay.node.core import CoreService
from relay.node.redis.state import RedisStateService
from relay.node.redis.storage import RedisStorageService, has_histories
from relay.node.service import NodeService, NodeServices
from relay.redis.history_expiry import HistoryExpiry
from relay.redis.history_layout import find_layout_conflict
from relay.redis.state.poller import Poller
from relay.store.sqlite.file import end_process

log = Logger()

ERASED: Final = (
    "the data in Redis was erased, by FLUSHDB or a restart without persistence; give relay its own database "
    "(redis.database), set `appendonly yes`, and look for NOPERM in Redis's log, which means that its user `default` "
    "may not replay the append-only file; then restart this node to clear the problem"
)
LOST_KEYS: Final = (
    "Redis has lost keys of queues, which the log names; set `maxmemory-policy noeviction`, then restart this node to "
    "clear the problem"
)


class RedisExpiryService(NodeService):
    """Checks the kind of Redis, reads its clock, and runs the sweeper. Without a roster, every node sweeps."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        storage = self._storage = node[RedisStorageService]
        reactor = node.reactor
        histories = HistoryExpiry(
            storage.client, storage.history, storage.catalog, storage.sweeper, self._is_assigned_here, reactor
        )
        self._history_pollers = [Poller(histories.sweep_due_channels, reactor), Poller(histories.scan_keys, reactor)]
        self._layout_check = Poller(self._check_layout, reactor, interval_s=None)
        storage.client.observers.append(self._layout_check.wake)  # A new connection may lead to another Redis.
        self._pollers = [
            self._layout_check,
            Poller(storage.clock.refresh, reactor),
            storage.sweeper.poller,
            *self._history_pollers,
        ]
        # Timers must move to Redis's time before the first delayed job is loaded, not at the watch's next poll.
        storage.client.observers.append(node[CoreService].hub.clock_watch.check)

    def _is_assigned_here(self, tag: str) -> bool:
        return self._storage.client.has_connected and has_histories(self._node.config)

    async def _check_layout(self) -> None:
        """Stop the node if it would take the stored histories for empty ones."""
        if not self._node.owns_data or not has_histories(self._node.config):
            return
        conflict = await find_layout_conflict(self._storage.client, self._storage.names)
        if conflict:
            stop_node = self._node.on_fatal or end_process
            stop_node(ConfigError(conflict))

    def reconfigure(self, config: Config) -> None:
        """Check the kind of Redis, in case the first history has been added."""
        self._layout_check.wake()

    def startService(self) -> None:
        super().startService()
        for poller in self._pollers:
            poller.start()

    def stopService(self) -> None:
        super().stopService()
        for poller in self._pollers:
            poller.stop()

    def problems(self) -> Iterator[Problem]:
        """Report a wrong clock, and a Redis that does not let histories be swept."""
        skew_s = self._storage.clock.skew_s
        if abs(skew_s) > SKEW_S_MAX:
            direction = "ahead of" if skew_s > 0 else "behind"
            yield Problem(
                "clock",
                f"the system clock is {abs(skew_s):.0f} s {direction} Redis's, which this node uses instead; "
                "synchronize both with NTP",
            )
        for poller in self._history_pollers:
            if poller.error and self._storage.client.up:
                yield Problem("redis", f"cannot delete expired publications: {poller.error}")
                return


class RedisStoreExpiryService(RedisExpiryService):
    """The variant for ``store.kind: redis``, where the roster divides the work."""

    def __init__(self, node: NodeServices) -> None:
        super().__init__(node)
        self._roster = node[RedisStateService].processes
        self._queues = node[RedisStateService].queues
        self._has_logged_erasure = False

    def _is_assigned_here(self, tag: str) -> bool:
        return self._roster.is_assigned_here(tag)

    def tick(self, now_s: float) -> None:
        if self._roster.was_erased and self._node.owns_data and not self._has_logged_erasure:
            self._has_logged_erasure = True
            log.error(ERASED)

    def problems(self) -> Iterator[Problem]:
        """Also report lost data. That lasts until a restart, because nothing else shows that anybody has noticed."""
        yield from super().problems()
        if self._roster.was_erased:
            yield Problem("damage", ERASED)
        if self._queues.repaired_count:
            yield Problem("damage", LOST_KEYS)
