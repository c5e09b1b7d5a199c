"""Webhooks: URLs that the node notifies of its events."""

from __future__ import annotations

import os
import random
import time
from functools import partial
from typing import TYPE_CHECKING

from relay.admin.handlers.webhooks import without_secrets
from relay.admin.schema.webhooks import WebhookShown
from relay.config import Config
from relay.core.lifecycle_events import OFFLINE_MESSAGE
from relay.core.lifecycle_subjects import SubjectFinder
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.util.node_ids import NodeId

if TYPE_CHECKING:
    from relay.bridges.lifecycle.tracker import LifecycleTracker
    from relay.bridges.webhooks import WebhookDispatcher, WebhookSender
    from relay.config.bridges import Sink
    from relay.config.webhooks import Webhook


class WebhookService(NodeService):
    """Sends the node's lifecycle events to webhooks, and to the brokers' sinks that forward them.

    Attributes:
        webhooks: The dispatcher, or None until a webhook or such a sink is first configured.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self.webhooks: WebhookDispatcher | None = None
        self._tracker: LifecycleTracker | None = None
        self._sink_configs = [sink for bridge in node.config.bridges for sink in bridge.sinks if sink.events]
        self.reconfigure(node.config)

    def startService(self) -> None:
        """Start sending, including events left over from the previous run."""
        super().startService()
        self._start_webhooks()

    def _start_webhooks(self) -> None:
        if self.webhooks is not None and self._tracker is not None:
            self.webhooks.startService()
            self._tracker.start()

    def stopService(self) -> None:
        """Stop sending. Unsent events stay in the store."""
        if not self.running:  # The start has failed before this service's turn.
            return
        super().stopService()
        self._node[CoreService].hub.losses.send_events()
        if self.webhooks is not None and self._tracker is not None:
            self._tracker.send_waiting_events()
            self.webhooks.stopService()
            self._tracker.stop()

    def reconfigure(self, config: Config) -> None:
        """Apply the new webhook settings.

        Events are collected only if a webhook or a sink needs them. With several workers, each worker forwards its
        events to the primary worker.
        """
        core = self._node[CoreService]
        destinations: list[Webhook | Sink] = [*config.webhooks, *self._sink_configs]
        is_awaited = any(OFFLINE_MESSAGE in destination.events for destination in destinations)
        if not self._node.owns_data:
            from relay.node.workers.links import WorkerLinkService

            notify = partial(WorkerLinkService.forward_event, self._node)
            core.hub.on_lifecycle_event = notify if destinations else None
            core.hub.store_lifecycle_event = partial(WorkerLinkService.store_event, self._node) if is_awaited else None
            return

        if self.webhooks is not None:
            self.webhooks.reconfigure(config.webhooks)
        elif destinations:
            # Imported lazily, because most nodes have no webhooks.
            from relay.bridges.lifecycle.tracker import LifecycleTracker
            from relay.bridges.webhooks import WebhookDispatcher

            self.webhooks = WebhookDispatcher(
                config.webhooks,
                store=self._node.deployment.outbox_store(self._node),
                agent=core.http_client,
                clock=self._node.reactor,
                wheel=core.hub.wheel,
                unix_time=self._node.deployment.store_time,
                random=random.random,
                random_bytes=os.urandom,
                metrics=core.hub.metrics,
                losses=core.hub.losses,
            )
            finder = SubjectFinder(core.hub, core.router.presence)
            self._tracker = LifecycleTracker(core.hub, finder, self.webhooks, self._reporting_nodes)
            if self.running:
                self._start_webhooks()

        if self.webhooks is not None and self._tracker is not None:
            core.hub.on_lifecycle_event = self._tracker.report if destinations else None
            core.hub.store_lifecycle_event = self.webhooks.store_event if is_awaited else None

    def _reporting_nodes(self) -> tuple[NodeId, ...]:
        remote_nodes = self._node[CoreService].hub.remote_nodes
        return () if remote_nodes is None else remote_nodes.reporting_nodes()

    def describe_webhooks(self) -> tuple[WebhookShown, ...]:
        """Describe all webhooks for the admin API."""
        return tuple(map(_describe, self.webhooks or ()))

    def retry_now(self, realm: str, name: str) -> None:
        """Send a webhook's pending events now, without waiting for the retry delay."""
        for webhook in self.webhooks or ():
            if (webhook.config.realm, webhook.config.name) == (realm, name):
                webhook.retry_now()


def _describe(webhook: WebhookSender) -> WebhookShown:
    config = webhook.config
    counts = webhook.counts
    pause_s = webhook.pause_remaining_s
    return WebhookShown(
        webhook=config.name,
        url=without_secrets(str(config.url)),
        realm=config.realm,
        events=config.events,
        channels=config.channels,
        state="down" if webhook.is_down else "up",
        waiting=counts.waiting,
        delivered=counts.delivered,
        failures=counts.failed,
        dropped=sum(counts.dropped.values()),
        error=webhook.error,
        error_at_ms=int(webhook.error_at * 1000),
        taken_at_ms=int(webhook.delivered_at * 1000),
        next_at_ms=int((time.time() + pause_s) * 1000) if pause_s else 0,
    )
