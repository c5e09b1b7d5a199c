"""The service that hosts game rooms (``relay.rooms``). It runs when ``rooms.classes`` is configured."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterator

import attrs
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred

from relay.core.collaborators import HubCollaborators
from relay.core.rooms.host import RoomHost
from relay.core.rooms.manager import RoomManager
from relay.core.rooms.room_types import RoomTypes
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.data_layout import has_other_nodes
from relay.node.plugins import import_attribute
from relay.node.service import NodeService, NodeServices
from relay.wire.results.traversal import Mode


class RoomService(NodeService):
    """Runs the room manager. At shutdown, rooms migrate to other nodes before the clients are disconnected."""

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        gate = node[AdmissionService].admission
        handlers = node.config.handlers
        room_classes = (import_attribute(reference, "rooms.classes") for reference in node.config.rooms.classes)
        classes = RoomTypes(room_classes, Mode.from_settings(handlers.validate_results, handlers.serialize_results))
        self._stop_deadline = node.stop_deadline
        self._is_standalone = not has_other_nodes(node.config)
        self.manager = RoomManager(
            core.hub,
            core.node_api,
            core.router.channels,
            gate.sessions.connections,
            classes,
            lambda: node.is_draining or (gate.draining.is_active and not self._is_standalone),
            os.urandom,
        )
        self.collectors = (RoomCollector(self.manager.host, classes),)
        core.provide(self.manager.procedures)

    def collaborators(self, collected: HubCollaborators) -> HubCollaborators:
        return attrs.evolve(collected, rooms=self.manager)

    def startService(self) -> None:
        """Start the room manager's timers."""
        super().startService()
        self.manager.start()

    def drain(self) -> Deferred[None]:
        """Migrate the rooms to other nodes.

        A room that no node accepts is closed now, while its players can still be notified.
        """
        return Deferred.fromCoroutine(self._drain())

    def stopService(self) -> None:
        """Stop the room manager."""
        super().stopService()
        self.manager.stop()

    async def _drain(self) -> None:
        if not self._is_standalone:
            moved = self.manager.move()
            if await self._stop_deadline.wait_for("rooms to migrate", moved, math.inf):
                await moved
        self.manager.host.end()


class RoomCollector(Collector):
    """Collects the numbers of rooms, members and migrations."""

    def __init__(self, host: RoomHost, classes: RoomTypes) -> None:
        self._host = host
        self._classes = classes

    def collect(self) -> Iterator[Metric]:
        rooms = GaugeMetricFamily("relay_rooms", "Rooms on this node.", labels=["pattern"])
        members = GaugeMetricFamily("relay_room_members", "Players and spectators in rooms.", labels=["pattern"])

        room_counts: Counter[str] = Counter()
        member_counts: Counter[str] = Counter()
        for runner in self._host.runners.values():
            room_counts[runner.room_type.pattern] += 1
            member_counts[runner.room_type.pattern] += len(runner.occupants)

        for pattern in self._classes.by_pattern:
            rooms.add_metric([pattern], room_counts[pattern])
            members.add_metric([pattern], member_counts[pattern])
        yield from (rooms, members)
        yield CounterMetricFamily("relay_rooms_moved", "Rooms migrated to another node.", value=self._host.moved)
