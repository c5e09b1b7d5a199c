"""The reverse proxy service (``relay.nat.proxy``).

The proxy is loaded only when a listener, a routing table or a tunnel needs it.
"""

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

DIRECTORY: Final = "proxy"
"""The proxy's subdirectory of the data directory."""


class ProxyService(NodeService):
    """Creates the proxy on demand and manages its lifecycle.

    Attributes:
        runtime: The proxy's runtime, or None if it has not been created yet.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._directory = Path(node.config.data).absolute() / DIRECTORY
        self.runtime: ProxyRuntime | None = None
        self.collectors = (ProxyCollector(self),)
        ProxyOperations(node[CoreService].dispatcher, self.ensure_runtime)
        if node.config.proxy != Options() or self._directory.exists():
            self.ensure_runtime()

    @property
    def proxy(self) -> Proxy:
        """The proxy, created if necessary, for services that add routes to it."""
        return self.ensure_runtime().proxy

    def ensure_runtime(self, config: Config | None = None) -> ProxyRuntime:
        """Return the runtime, creating it if necessary. May raise ``ConfigError``."""
        if self.runtime is None:
            from relay.node.nat.proxy.runtime import ProxyRuntime, SecondaryProxyRuntime

            runtime_class = ProxyRuntime if self._node.owns_data else SecondaryProxyRuntime
            self.runtime = runtime_class(self._node, config or self._node.config, self._directory)
            if self.running:
                self.runtime.start()
        return self.runtime

    def expect_tunnels(self) -> None:
        """Answer requests for unknown tunnels with 503 for ``tunnels.reopen_s``, as after a start."""
        if self.runtime is not None:
            self.runtime.expects_tunnels_since_s = self._node.reactor.seconds()

    def startService(self) -> None:
        """Activate the routing table."""
        super().startService()
        if self.runtime is not None:
            self.runtime.start()

    def stopService(self) -> Deferred[Any] | None:
        """Stop the health checks and any external proxy process."""
        super().stopService()
        return None if self.runtime is None else Deferred.fromCoroutine(self.runtime.stop())

    def reconfigure(self, config: Config) -> None:
        """Apply the new limits, and the file's routing table if it has changed."""
        if self.runtime is not None:
            self.runtime.reconfigure(config)
        elif config.proxy != Options():
            self.ensure_runtime(config)

    def tick(self, now_s: float) -> None:
        """Retry failed backends whose cooldown has passed, and close idle connections."""
        if self.runtime is not None:
            self.runtime.tick(now_s)

    def drain(self) -> Deferred[None] | None:
        """Wait for in-flight requests to finish."""
        return None if self.runtime is None else Deferred.fromCoroutine(self.runtime.drain())


class ProxyCollector(Collector):
    """Collects the proxy's metrics, once the proxy exists."""

    def __init__(self, proxy_service: ProxyService) -> None:
        self._service = proxy_service

    def collect(self) -> Iterator[Metric]:
        if self._service.runtime is None:
            return
        proxy = self._service.runtime.proxy
        responses = CounterMetricFamily("relay_proxy_answers", "Responses by status class.", labels=["pool", "status"])
        active = GaugeMetricFamily("relay_proxy_requests_active", "Active requests and WebSockets.", labels=["pool"])
        states = GaugeMetricFamily("relay_proxy_backends", "Backends by their state.", labels=["pool", "state"])

        for pool in proxy.pools.values():
            for status_class, count in enumerate(pool.response_counts):
                if count:
                    responses.add_metric([pool.name, f"{status_class}xx"], count)
            active.add_metric([pool.name], sum(backend.active_requests for backend in pool.backends))
            backend_states = [backend.state for backend in pool.backends]
            for state in sorted({"up", *backend_states}):
                states.add_metric([pool.name, state], backend_states.count(state))
        yield from (responses, active, states)
        yield CounterMetricFamily("relay_proxy_refused", "Requests that matched no route.", value=proxy.refused)
