"""An in-process cluster that combines cores, message routing and slot (shard) Raft groups on one fake clock."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from relay.cluster.slots.memory_leader import MemoryLeader
from relay.cluster.slots.memory_node import MemoryNode, SlotLeaders
from relay.cluster.slots.orphaned_sessions import OrphanAdopter
from relay.cluster.slots.queue_leadership import LedQueues
from relay.cluster.slots.queue_locator import QueueLocator
from relay.cluster.slots.queues import SlotQueues
from relay.cluster.slots.sessions import SlotSessions
from relay.config import Config
from relay.core.journal.filters import TABLE as JOURNAL_FILTERS
from relay.core.last_values.table import LastValueTable
from relay.core.sessions.stored.owed_events import HistoryIndex
from relay.core.sessions.stored.replication import ReplicatedSessions
from relay.keys.shared_tables import ReplicatedTables
from relay.node.cluster.slot_stores import CATCH_UP_S
from relay.node.sharing import share_queues
from relay.store.factory import StoreFactory
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.slot_cluster import COMMAND_BYTES_MAX, SlotCluster
from relay.test.support.fixtures.core import Core


class WholeCluster:
    """Combines a ``MessageCluster`` and a ``SlotCluster``.

    Args:
        own: Maps nodes to data that they stored locally.
        last_values: Creates a core's last values, given its node's slots and its hub.
    """

    def __init__(
        self,
        directory: str,
        config: Config,
        own: dict[int, Any] | None = None,
        seed: int = 1,
        last_values: Callable[..., Any] = lambda slots, hub: LastValueTable(hub),
    ) -> None:
        self._last_values = last_values
        self.slots = SlotCluster(directory, seed=seed)
        self.config = config
        self.messages = MessageCluster(0, config)
        self.messages.clock = self.slots.groups.clock
        self.cores = self.messages.cores
        self.orphans: dict[int, OrphanAdopter] = {}
        self.stores: dict[int, StoreFactory] = {}
        self.leaders: dict[int, MemoryLeader] = {}
        self.memories: dict[int, MemoryNode] = {}
        self._own = own or {}
        for node in self.slots.nodes:
            self._start_core(node)
        self.run(0.1)

    def _start_core(self, node: int) -> None:
        groups = self.slots.groups
        slots = self.slots.nodes[node].slots
        prefix = f"s{self.messages.boots + 1}"
        clock = groups.clock_of(groups[node])
        clock.advance = groups.clock.advance
        core = Core(
            self.config,
            clock=clock,
            prefix=prefix,
            led=lambda: memory.history,
            last_values=partial(self._last_values, slots),
        )
        self.messages.made.append(core)
        self.messages.begin(node)

        exchange = self.messages.messages[node]
        memory: MemoryNode = MemoryNode(SlotLeaders(slots), exchange, core.histories, core.hub.wheel, clock)
        self.memories[node] = memory
        stores = self.stores[node] = StoreFactory(
            self.config.store, "", clock, core.hub.unix_time, groups.rng.randbytes
        )
        self.leaders[node] = memory.create_leader(slots, lambda: stores.transferable_history(core.hub.unix_time))
        for slot in slots:
            slots.on_leader[-1](slot.number)  # these groups were already running

        first = groups.rng.getrandbits(62)
        store = SlotSessions(slots, exchange, core.clock, prefix, first, COMMAND_BYTES_MAX, self._own.get(node))
        index = HistoryIndex(core.hub, lambda: [slot.store.history for slot in slots])
        replicated = ReplicatedSessions(core.hub, core.sessions, store, index.find)
        store.serve(replicated)
        self.orphans[node] = store.orphans
        replicated.start()
        self.orphans[node].start()
        self.messages.join(node)

    def share_histories(self, node: int) -> None:
        """Store a node's durable histories in the slots, and make its migrations wait until it has caught up."""
        core, member = self.cores[node], self.slots.nodes[node]
        core.durable = member.history
        core.set_clock(self.slots.now_ms() / 1000 - core.hub.unix_time())  # or the slots would trim publications as old
        core.hub.clock_watch.check()  # or it would later shift the start times of new sessions too
        member.on_delivered.append(core.histories.queue_shared)
        member.slots.on_skipped.append(core.histories.on_publications_missed)

        def catch_up(then: Callable[[bool], object]) -> None:
            results = []

            def done(error: object) -> None:
                results.append(error)
                if timeout.active() and (error is not None or len(results) == len(groups)):
                    timeout.cancel()
                    then(error is None)

            groups = list(member.slots)
            timeout = core.clock.callLater(CATCH_UP_S, then, False)
            for group in groups:
                group.catch_up(done, flush=False)

        core.hub.migrations.set_catch_up(lambda then: self.memories[node].when_flushed(lambda: catch_up(then)))

    def share_journal(self, node: int) -> None:
        """Let a node use the session journal. This includes ``share_histories``."""
        self.share_histories(node)
        core = self.cores[node]
        filters = core.router.channels.journal.filters
        requests = self.messages.messages[node].requests
        filters.serve(requests)
        tables = ReplicatedTables(core.clock, {JOURNAL_FILTERS: filters.row_changed})
        tables.start(self.slots.nodes[node].keys)
        core.add_collaborators(shared_tables=tables, peer_requests=requests)

    def share_queues(self, node: int) -> None:
        """Let a node use the queues in the slots, also for shared subscriptions. This includes ``share_journal``."""
        self.share_journal(node)
        core, slots = self.cores[node], self.slots.nodes[node].slots
        core.router.queues.open(SlotQueues(slots, COMMAND_BYTES_MAX))
        locator = QueueLocator(node, slots, self.messages.messages[node])
        service = SimpleNamespace(hub=core.hub, router=core.router, prefix=f"q{node}-{self.messages.boots}")
        locator.led_queues = LedQueues(slots, share_queues(service, locator), core.clock)
        for slot in slots:
            slots.on_leader[-1](slot.number)  # these groups were already running
        core.router.channels.use_shared_store(core.router.queues.proxy)

    def close(self) -> None:
        """Close all files."""
        self.slots.close()

    def run(self, seconds: float) -> None:
        """Advance the clock."""
        end_s = self.messages.clock.seconds() + seconds
        self.until(lambda: self.messages.clock.seconds() >= end_s, seconds + 1)

    def until(self, wanted: Callable[[], object], seconds: float = 20.0) -> Any:
        """Advance the clock until ``wanted()`` is true, and return its value."""
        return self.slots.until(wanted, seconds)

    def kill(self, node: int) -> None:
        """Crash ``node``."""
        self.messages.kill(node)
        del self.cores[node]
        self.slots.kill(node)

    def start(self, node: int) -> None:
        """Start a killed node."""
        self.slots.start(node)
        self._start_core(node)

    def restart(self, node: int) -> None:
        """Start a killed node, and wait until it is ready."""
        self.start(node)
        self.until(lambda: self.slots.ready(node))

    def partition(self, node: int) -> None:
        """Partition ``node`` from all other nodes."""
        self.messages.partition(node)
        for other in self.cores.keys() - {node}:
            self.slots.groups.cut(node, other)

    def join(self, node: int) -> None:
        """Reconnect ``node`` to all other nodes."""
        self.messages.join(node)
        for other in self.cores.keys() - {node}:
            self.slots.groups.restore_link(node, other)
