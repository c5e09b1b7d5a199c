"""Direct paths between clients: the node carries their invitations (``relay.nat``)."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from relay.config import Config
from relay.nat.ice.methods import Experience
from relay.nat.procedures import Procedures
from relay.nat.signaling import Calls
from relay.node.capability import Capabilities, Capability
from relay.node.core import Core
from relay.protocols.datagrams import datagram_address

ID_BYTES = 9


class DirectPaths(Capability):
    """The procedures ``$direct.…``."""

    def __init__(self, node: Capabilities) -> None:
        core = self._core = node[Core]
        experience = Experience()
        self._calls = Calls(
            core.hub, core.access, node.config.direct, self._servers, lambda: secrets.token_urlsafe(ID_BYTES)
        )
        self.collectors = (DirectCollector(self._calls, experience),)
        core.hooks.add(self._calls)
        core.provide(Procedures(self._calls, experience))

    def reconfigure(self, config: Config) -> None:
        """Other limits and servers, for calls to come."""
        self._calls.config = config.direct

    def _servers(self) -> tuple[tuple[str, ...], bool]:
        """Where clients may ask for their outside address: ports of this node, under the name that they know it by."""
        listeners = [each.listener for each in self._core.entrances.values()]
        answering = [each.address for each in listeners if each.transport in ("udp", "stun")]
        return tuple(f"stun::{datagram_address(each)[1]}" for each in answering), False


class DirectCollector(Collector):
    """Calls, and what has opened their paths."""

    def __init__(self, calls: Calls, experience: Experience) -> None:
        self._calls = calls
        self._experience = experience

    def collect(self) -> Iterator[Metric]:
        """All families."""
        yield GaugeMetricFamily("relay_direct_calls", "Calls between clients that ring or stand.", len(self._calls))
        attempts = CounterMetricFamily(
            "relay_direct_attempts", "Attempts at a direct path that callers have reported, by their kinds of NAT.",
            labels=["caller", "callee", "method", "result"],
        )  # fmt: skip
        for key, tried in self._experience.tried.items():
            attempts.add_metric([*key, "opened"], self._experience.opened[key])
            attempts.add_metric([*key, "missed"], tried - self._experience.opened[key])
        yield attempts
