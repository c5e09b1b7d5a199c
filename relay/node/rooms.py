"""The service that hosts game rooms (``relay.rooms``). It runs when ``rooms.classes`` is configured."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterator
from typing import Final

import attrs
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.core.collaborators import HubCollaborators
from relay.core.rooms.host import RoomHost
from relay.core.rooms.manager import RoomManager
from relay.core.rooms.room_types import RoomTypes
from relay.interfaces.problems import Problem
from relay.node.admission import AdmissionService
from relay.node.application_start import ApplicationStartService
from relay.node.checks.costly_models import costly_model_warnings
from relay.node.checks.hook_names import check_room_method_names
from relay.node.checks.rooms import check_checkpoints
from relay.node.core import CoreService
from relay.node.data_layout import has_other_nodes
from relay.node.plugins import import_attribute
from relay.node.service import POLL_S, NodeService, NodeServices

log = Logger()

MATCHES_QUESTION: Final = "has running matches"
RESULTS_S: Final = 5.0
"""The part of a stop's time for running work that matches must leave to ``closed``, but at most a third of it."""


class RoomService(NodeService):
    """Runs the room manager. At shutdown, rooms migrate to other nodes before the clients are disconnected.

    Attributes:
        overdue: The matches for which a restart has already waited in vain.
        is_draining: Whether a stop is waiting for rooms to migrate, finish or close.
    """

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        gate = node[AdmissionService].admission
        handlers = node.config.handlers
        room_classes = (import_attribute(reference, "rooms.classes") for reference in node.config.rooms.classes)
        classes = RoomTypes(room_classes)
        check_checkpoints(node.config, classes)
        checkpoint_store = None
        if any(room_type.checkpoint_s for room_type in classes.by_pattern.values()):
            from relay.node.room_checkpoints import connect_to_store  # Lazy: it imports the key-value store.

            checkpoint_store = connect_to_store(node)

        self._node = node
        self._type_warnings = costly_model_warnings(handlers, classes.parameter_types())
        for room_type in classes.by_pattern.values():
            self._type_warnings += check_room_method_names(room_type.room_class)
        self.overdue: set[object] = set()
        self.is_draining = False
        self._stop_deadline = node.stop_deadline
        self._is_standalone = not has_other_nodes(node.config)
        self.manager = RoomManager(
            core.hub,
            core.node_api,
            core.router.channels,
            gate.sessions,
            classes,
            lambda: node.is_draining or (gate.draining.is_active and not self._is_standalone),
            os.urandom,
            checkpoint_store,
            lambda: not node[ApplicationStartService].is_starting,
        )
        self.collectors = (RoomCollector(self.manager.host, classes),)
        core.provide(self.manager.procedures)
        node.process.on_question(node, MATCHES_QUESTION, self._has_matches)

    def collaborators(self, collected: HubCollaborators) -> HubCollaborators:
        return attrs.evolve(collected, rooms=self.manager)

    def startService(self) -> None:
        """Start the room manager's timers."""
        super().startService()
        for text in self._type_warnings:
            log.warn("{text}", text=text)
        self.manager.start()
        if self.manager.checkpoints is not None:
            self.manager.hang_watch.start()

    def problems(self) -> list[Problem]:
        """Report the rooms that could not be saved or restored, or are held after crashes."""
        problems = self.manager.problems.current()
        if self.manager.checkpoints is not None:
            problems += self.manager.checkpoints.set_aside.problems()
        return problems

    def drain(self) -> Deferred[None]:
        """Migrate the rooms to other nodes.

        A room that no node accepts is closed after ``rooms.drain_s``, while its players can still be notified.
        """
        return Deferred.fromCoroutine(self._drain())

    def stopService(self) -> None:
        """Stop the room manager."""
        super().stopService()
        self.manager.stop()
        self.manager.hang_watch.stop()

    async def _drain(self) -> None:
        self.is_draining = True
        try:
            await self._migrate_or_close_rooms()
        finally:
            self.is_draining = False

    async def _migrate_or_close_rooms(self) -> None:
        checkpoints = self.manager.checkpoints
        if checkpoints is not None:
            # These rooms pause at once, even on a single node that goes on to wait for other matches. No move is then
            # lost if the node is killed meanwhile, and no game goes on without a player who cannot reconnect.
            checkpoints.release_all()
        if not self._is_standalone:
            moved = self.manager.move()
            if await self._stop_deadline.wait_for("rooms to migrate", moved, math.inf):
                await moved
        if self._node.config.rooms.drain_s:
            await self._wait_for_matches()

        host = self.manager.host
        host.end()
        # Clients are still connected, so ``closed`` can call a back end's procedure.
        timeout_s = math.inf if self._stop_deadline.is_set else self._node.config.timing.handover_max_s
        await self._stop_deadline.wait_while("the rooms' closed() or checkpoints", host.is_storing, timeout_s)

    async def _wait_for_matches(self) -> None:
        remaining_s = self._stop_deadline.remaining_s()
        timeout_s = min(self._node.config.rooms.drain_s, remaining_s - min(RESULTS_S, remaining_s / 3))
        ended = Deferred.fromCoroutine(self._poll_matches())
        await self._stop_deadline.wait_for("running matches", ended, timeout_s)

    async def _poll_matches(self) -> None:
        """Return when no worker has a match. This worker's clients may be playing in another's room."""
        node = self._node
        while self.running and (self._has_matches() or any(await node.process.ask_others(node, MATCHES_QUESTION))):
            await deferLater(node.reactor, POLL_S)

    def _has_matches(self) -> bool:
        return not self.manager.host.running_matches() <= self.overdue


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
