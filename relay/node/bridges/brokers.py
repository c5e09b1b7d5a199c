"""Connects the broker sources and sinks of the ``bridges`` section to the core.

A source imports messages from an external broker, and a sink exports messages to one. Outgoing messages wait in a
stored queue, the sink's outbox, until the broker accepts them.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import attrs
from twisted.internet.defer import Deferred, gatherResults

from relay.admin.schema._bridges import BridgeShown
from relay.bridges.brokers.dead_letters import DeadLetterQueue
from relay.bridges.brokers.exclusive import ExclusiveSource
from relay.bridges.brokers.feeds import OutboxFeed, QueueFeed
from relay.bridges.brokers.former_topics import record_topics, uses_shared_sessions
from relay.bridges.brokers.from_broker import RecordImporter
from relay.bridges.brokers.interfaces import KINDS, BrokerRecord, ConnectionParams, import_broker_module
from relay.bridges.brokers.reconnect import ReconnectingService, Wakeup
from relay.bridges.brokers.recorders import ChannelRecorder, EventRecorder
from relay.bridges.brokers.sink import Feed, Sink
from relay.bridges.brokers.source import Source
from relay.bridges.brokers.to_broker import RecordExporter
from relay.bridges.outbox.outbox import DurableOutbox
from relay.config import bridges
from relay.core.metrics import DeliveryCounts
from relay.core.queues.registry import SINKS
from relay.interfaces.problems import Problem
from relay.node.bridges._route_states import describe_routes
from relay.node.bridges.broker_metrics import BrokerCollector
from relay.node.bridges.outbox_rows import OutboxExecutors
from relay.node.bridges.webhooks import WebhookService
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices

if TYPE_CHECKING:
    from relay.node.workers.links import WorkerLinkService


class BridgeService(NodeService):
    """Imports messages from external brokers and exports messages to them.

    With several workers, the primary worker owns the connections and outboxes. The other workers forward their
    publications to the primary worker.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._core = node[CoreService]
        self._sources: list[ReconnectingService] = []
        self._sinks: list[Sink] = []
        self._outboxes: dict[str, OutboxFeed] = {}

        sinks = [
            (sink, bridge, RecordExporter(sink, bridge, number, self._core.hub))
            for number, bridge in enumerate(node.config.bridges)
            for sink in bridge.sinks
        ]
        for sink, _, exporter in sinks:
            if sink.channel:
                self._record_publications(sink, exporter)
        if node.owns_data:
            self._serve_other_workers()
            for sink, bridge, exporter in sinks:
                self._add_sink(sink, bridge, exporter)
            self._add_sources()
        else:
            for bridge in node.config.bridges:
                for source in bridge.sources if bridge.kind == "postgres" else ():
                    self._core.hub.outbox_progress.expect(source.realm, source.name)
        self.collectors = (BrokerCollector("bridge", [*self._sources, *self._sinks]),)

    def _connection_params(self, bridge: bridges.Bridge, route: bridges.Route) -> ConnectionParams:
        config = self._node.config
        is_multi_node = any(section is not None for section in (config.cluster, config.mesh, config.redis, config.bus))
        return ConnectionParams(self._node.reactor, bridge, route.name, self._core.node_id, is_multi_node)

    def _add_sources(self) -> None:
        config = self._node.config
        core = self._core
        subscribed = [
            source for bridge in config.bridges if KINDS[bridge.kind].keeps_topics for source in bridge.sources
        ]
        previous_topics = record_topics(Path(config.data), subscribed)

        for number, bridge in enumerate(config.bridges):
            if bridge.kind == "postgres":
                self._add_postgres_sources(bridge)
                continue

            kind = KINDS[bridge.kind]
            for source in bridge.sources:
                import_record = RecordImporter(source, number, kind, core.hub, core.node_api, core.router).deliver
                params = attrs.evolve(
                    self._connection_params(bridge, source), former_bindings=previous_topics.get(source.name, ())
                )
                module = import_broker_module(bridge.kind)
                dead_letters = DeadLetterQueue(source, core.hub, core.router.queues)
                if kind.exclusive and uses_shared_sessions(Path(config.data), params.multi_node):
                    params = attrs.evolve(params, multi_node=True)
                    self._sources.append(ExclusiveSource(source, params, module, import_record, dead_letters, core.hub))
                else:
                    self._sources.append(Source(source, params, module, import_record, dead_letters))

    def _add_postgres_sources(self, bridge: bridges.Bridge) -> None:
        from relay.bridges.brokers.postgres_source import PostgresSource  # psycopg is optional

        payload_chars_max = self._node.config.api.request_bytes_max
        for source in bridge.sources:
            params = self._connection_params(bridge, source)
            executors = OutboxExecutors(self._node, source)
            progress = self._core.hub.outbox_progress
            report = partial(progress.report, source.realm, source.name)
            service = PostgresSource(source, params, bridge, executors, payload_chars_max, report)
            progress.expect(source.realm, source.name, service.has_no_row_for)
            self._sources.append(service)

    def _record_publications(self, config: bridges.Sink, exporter: RecordExporter) -> None:
        if self._node.owns_data:
            add, store = self._add_record, self._store_record
        else:
            add, store = self._add_in_primary, self._store_in_primary
        recorder = ChannelRecorder(exporter, partial(add, config.name), partial(store, config.name))

        shared_subscriptions = self._core.router.channels.shared_subscriptions
        if config.store_before_ack:
            shared_subscriptions.add_recorder(recorder)
        else:
            shared_subscriptions.tap(recorder.add)

    def _serve_other_workers(self) -> None:
        arguments_type = tuple[str, BrokerRecord, str]
        self._node.process.on_notice(self._node, "bridged", arguments_type, self._add_record)
        if self._node.worker is not None:
            self._worker_links().rpc.register("store_record", arguments_type, lambda row: self._store_record(*row))

    def _add_sink(self, config: bridges.Sink, bridge: bridges.Bridge, exporter: RecordExporter) -> None:
        node = self._node
        core = self._core
        wakeup = Wakeup(node.reactor)
        counts = DeliveryCounts()
        feed: Feed
        if config.queue:
            feed = QueueFeed(config, core.router.queues, exporter, bridge.timeout_s, counts, wakeup.set)
        else:
            outbox = DurableOutbox(
                config,
                node.deployment.outbox_store(node),
                core.hub.wheel,
                now_ms=self._now_ms,
                random=random.random,
                later=partial(node.reactor.callLater, 0),
                counts=counts,
                changed=wakeup.set,
                losses=core.hub.losses,
                prefix=SINKS,
                client_percent=config.client_percent,
            )
            feed = self._outboxes[config.name] = OutboxFeed(outbox)
            if config.events:
                webhooks = node[WebhookService].webhooks
                assert webhooks is not None
                webhooks.sinks.append(EventRecorder(config, exporter, feed, self._now_ms))
        params = self._connection_params(bridge, config)
        dead_letters = None if config.queue else DeadLetterQueue(config, core.hub, core.router.queues)
        self._sinks.append(Sink(config, params, import_broker_module(bridge.kind), feed, wakeup, counts, dead_letters))

    def _add_record(self, sink: str, record: BrokerRecord, client: str) -> None:
        self._outboxes[sink].add(record, self._now_ms(), client)

    def _store_record(self, sink: str, record: BrokerRecord, client: str) -> Deferred[None]:
        stored: Deferred[None] = Deferred()
        self._outboxes[sink].add(record, self._now_ms(), client, stored)
        return stored

    def _now_ms(self) -> int:
        return int(self._node.deployment.store_time() * 1000)

    def _add_in_primary(self, sink: str, record: BrokerRecord, client: str) -> None:
        self._worker_links().rpc.notify(0, "bridged", (sink, record, client))

    def _store_in_primary(self, sink: str, record: BrokerRecord, client: str) -> Deferred[None]:
        return self._worker_links().rpc.call(0, "store_record", (sink, record, client), None)

    def _worker_links(self) -> WorkerLinkService:
        from relay.node.workers.links import WorkerLinkService

        return self._node[WorkerLinkService]

    def sinks_with_outboxes(self) -> list[tuple[Sink, DurableOutbox]]:
        """Return the sinks of this process with their outboxes. A sink that forwards a queue has none."""
        return [(sink, self._outboxes[sink.config.name].outbox) for sink in self._sinks if not sink.config.queue]

    def describe_routes(self) -> Iterator[BridgeShown]:
        """Describe the sources and sinks of this process for the admin API."""
        return describe_routes(self._node.config.bridges, [*self._sources, *self._sinks], self._core.router.queues)

    def problems(self) -> Iterator[Problem]:
        """Report the problems of the sources."""
        for source in self._sources:
            yield from source.problems()

    # --- IService -----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Connect to the brokers and resume sending messages left in the outboxes."""
        super().startService()
        for feed in self._outboxes.values():
            feed.outbox.start()
        for sink in self._sinks:
            sink.startService()

        remote_nodes = self._core.hub.remote_nodes
        if remote_nodes is None or remote_nodes.startup.is_finished:
            self._start_sources()
        else:
            # Until then, messages would be acknowledged without having reached the subscribers on other nodes.
            remote_nodes.startup.when_finished(self._start_sources)

    def _start_sources(self) -> None:
        if self.running and not self._node.is_draining:
            for source in self._sources:
                source.startService()

    def drain(self) -> Deferred[None]:
        """Stop consuming from brokers. The remaining messages go to other nodes, or to this node after it restarts."""
        return _stop_all(self._sources)

    def stopService(self) -> Deferred[None]:
        """Disconnect from the brokers. Unsent messages stay in the store."""
        super().stopService()
        stopped = _stop_all((*self._sources, *self._sinks))
        for sink in self._sinks:
            # ``WebhookService`` stops the outboxes of events, because it may still close open events.
            if sink.config.channel:
                self._outboxes[sink.config.name].outbox.stop()
        return stopped


def _stop_all(routes: Iterable[ReconnectingService]) -> Deferred[None]:
    return gatherResults([route.stopService() for route in routes]).addCallback(lambda _: None)
