"""The reverse proxy (``relay.nat.proxy``). Nothing of it is loaded until a listener, a table or a tunnel needs it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred

from relay.config import Config
from relay.config.proxy import Proxy as Options
from relay.node.core import CoreService
from relay.node.nat.proxy.admin import ProxyOperations
from relay.node.service import NodeService, NodeServices

if TYPE_CHECKING:
    from relay.nat.proxy.proxy import Proxy
    from relay.node.nat.proxy.runtime import ProxyRuntime

FOLDER: Final = "proxy"
"""In the data directory."""


class ProxyService(NodeService):
    """``made``: the proxy with all that belongs to it, once somebody has asked for it."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._folder = Path(node.config.data).absolute() / FOLDER
        self.made: ProxyRuntime | None = None
        self.collectors = (ProxyCollector(self),)
        ProxyOperations(node[CoreService].desk, self.make)
        if node.config.proxy != Options() or self._folder.exists():
            self.make()

    @property
    def proxy(self) -> Proxy:
        """For parts of the node that offer routes."""
        return self.make().proxy

    def make(self, config: Config | None = None) -> ProxyRuntime:
        """``made``. Raises ``ConfigError``."""
        if self.made is None:
            from relay.node.nat.proxy.runtime import ProxyRuntime

            self.made = ProxyRuntime(self._node, config or self._node.config, self._folder)
            if self.running:
                self.made.start()
        return self.made

    def startService(self) -> None:
        """Go by the table."""
        super().startService()
        if self.made is not None:
            self.made.start()

    def stopService(self) -> Deferred[Any] | None:
        """End checks and other programs."""
        super().stopService()
        return None if self.made is None else Deferred.fromCoroutine(self.made.stop())

    def reconfigure(self, config: Config) -> None:
        """Other limits; another table, if the file has one."""
        if self.made is not None:
            self.made.reconfigure(config)
        elif config.proxy != Options():
            self.make(config)

    def tick(self, now_s: float) -> None:
        """Rests end, unused connections close."""
        if self.made is not None:
            self.made.tick(now_s)

    def drain(self) -> Deferred[None] | None:
        """Let requests under way end."""
        return None if self.made is None else Deferred.fromCoroutine(self.made.drain())


class ProxyCollector(Collector):
    """On ``/metrics``, once there is a proxy."""

    def __init__(self, capability: ProxyService) -> None:
        self._capability = capability

    def collect(self) -> Iterator[Metric]:
        """All families."""
        if self._capability.made is None:
            return
        proxy = self._capability.made.proxy
        answers = CounterMetricFamily("relay_proxy_answers", "Answers by class of status.", labels=["pool", "status"])
        active = GaugeMetricFamily("relay_proxy_requests_active", "Requests and WebSockets under way.", labels=["pool"])
        states = GaugeMetricFamily("relay_proxy_backends", "Backends by their state.", labels=["pool", "state"])
        for pool in proxy.pools.values():
            for kind, count in enumerate(pool.answers):
                if count:
                    answers.add_metric([pool.name, f"{kind}xx"], count)
            active.add_metric([pool.name], sum(each.active for each in pool.backends))
            found = [each.state for each in pool.backends]
            for state in sorted({"up", *found}):
                states.add_metric([pool.name, state], found.count(state))
        yield from (answers, active, states)
        yield CounterMetricFamily("relay_proxy_refused", "Requests that no route has taken.", value=proxy.refused)
