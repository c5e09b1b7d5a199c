"""The service that opens and closes the node's in-memory and on-disk stores."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from twisted.internet.defer import Deferred

from relay.interfaces.capacity import capacity_problems
from relay.interfaces.problems import Problem
from relay.interfaces.storage import IHistoryCatalog
from relay.node.data_layout import check_data_directory
from relay.node.service import NodeService, NodeServices
from relay.store.factory import StoreFactory
from relay.store.filesystem import disk_space
from relay.util.monotonic_clock import monotonic_with_suspend

FREE_BYTES_MIN: Final = 1 << 20
"""A disk with less free space counts as full."""
EVICTION_REPORT_S: Final = 300.0
"""How long after the last eviction a full in-memory store is still reported as a problem."""


class StorageService(NodeService):
    """Owns the node's stores.

    The stores that the configuration needs are opened at start-up, so that errors are reported early.
    """

    is_always_awaited = True

    def __init__(self, node: NodeServices) -> None:
        config = node.config
        check_data_directory(config)
        store = msgspec.structs.replace(
            config.store, kind=node.deployment.local_store_kind, users_max=node.deployment.local_users_max
        )
        self.stores = StoreFactory(
            store,
            config.data,
            node.reactor,
            node.deployment.store_time,
            steady_s=monotonic_with_suspend,
            on_fatal=node.on_fatal,
        )
        if any(rule.history is not None and rule.history.kind == "durable" for rule in config.channels):
            _ = self.stores.history_durable

        self._data = config.data
        self.shares_disk = False
        """Whether another service writes to the data directory, so that its free space always matters."""
        self._store_full = False
        self._disk_space = 0, 0
        self._evictions = 0
        self._last_eviction_s: float | None = None

        self.queues = self.stores.queue_store
        self.presence = self.stores.presence
        self.sessions = self.stores.sessions
        self.last_values = self.stores.last_values if config.last_values.kind == "durable" else None

    def tick(self, now_s: float) -> None:
        """Check whether the disk or the in-memory store is full."""
        statistics = self.stores.statistics()
        self._store_full = bool(statistics.get("full"))
        if self.shares_disk or "full" in statistics:  # Otherwise this process stores nothing on disk.
            self._disk_space = disk_space(self._data)

        if self.stores.evictions > self._evictions:
            self._evictions = self.stores.evictions
            self._last_eviction_s = now_s
        elif self._last_eviction_s is not None and now_s - self._last_eviction_s >= EVICTION_REPORT_S:
            self._last_eviction_s = None

    def problems(self) -> Iterator[Problem]:
        """Yield the current problems of the node's own stores."""
        free, total = self._disk_space
        if self._store_full:
            yield disk_problem("a write to the store has failed because the disk is full")
        elif total and free < FREE_BYTES_MIN:
            # Check the free space too. Once the node is unready, load balancers send it no clients, so no more writes
            # would fail and it would appear to have recovered.
            yield disk_problem(f"the disk of the data directory has only {free} bytes free")
        if self.stores.damage:
            yield Problem("damage", self.stores.damage)
        if self._last_eviction_s is not None:
            yield Problem(
                "eviction",
                "the in-memory store is full, so old publications are evicted early; raise store.memory_bytes_max, "
                "or lower the channels' history limits",
            )
        yield from capacity_problems(self.stores.capacities())
        # A cluster's stores report the disk, and name the larger channels.
        yield from self.stores.space_problems(reports_disk=not self.shares_disk)

    def history_catalogs(self) -> list[IHistoryCatalog]:
        """Return the node's own history stores."""
        return self.stores.catalogs()

    def startService(self) -> None:
        """Open the stores. May raise ``ConfigError``."""
        super().startService()
        self.stores.start()

    def stopService(self) -> Deferred[None]:
        """Flush pending writes and close the stores."""
        super().stopService()
        return self.stores.stop()


def disk_problem(cause: str) -> Problem:
    """Describe a full disk."""
    return Problem("disk", f"{cause}; free some disk space, or durable writes are rejected", unready=True)
