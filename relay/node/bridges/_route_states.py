"""Describes the sources and sinks of the ``bridges`` section for the admin API."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, Literal

from relay.admin.schema._bridges import NOT_CONNECTED_YET, BridgeOutage, BridgeShown
from relay.bridges.brokers.exclusive import ExclusiveSource
from relay.config.bridges import Bridge, Sink, Source

if TYPE_CHECKING:
    from relay.bridges.brokers.reconnect import ReconnectingService
    from relay.core.queues.queues import Queues

_TAKEOVER_HINT: Final = (
    "nodes that cannot reach each other, as when Redis is down, take the broker's session from each other"
)


def describe_routes(
    bridges: Iterable[Bridge], services: Iterable[ReconnectingService], queues: Queues
) -> Iterator[BridgeShown]:
    """Yield the state of each of ``services``, which run the sources and sinks of ``bridges``."""
    routes: dict[str, Source | Sink] = {}
    for bridge in bridges:
        routes |= {source.name: source for source in bridge.sources}
        routes |= {sink.name: sink for sink in bridge.sinks}
    for service in services:
        yield _describe(routes[service.params.name], service, queues)


def _describe(route: Source | Sink, service: ReconnectingService, queues: Queues) -> BridgeShown:
    counts = service.counts
    waiting = counts.waiting
    if isinstance(route, Sink) and route.queue:
        # Only the queue's leader has the queue, so the sum over all nodes counts it once.
        queue = queues.registry.find(route.realm, route.queue)
        waiting = 0 if queue is None else queue.waiting

    state, error = _state_and_error(service)
    return BridgeShown(
        bridge=route.name,
        direction="sink" if isinstance(route, Sink) else "source",
        kind=service.params.broker.kind,
        topic="" if isinstance(route, Sink) and route.events else route.topic,
        realm=route.realm,
        state=state,
        waiting=waiting,
        delivered=counts.delivered,
        failures=counts.failed,
        dropped=sum(counts.dropped.values()),
        outages=(BridgeOutage(error=error),) if error else (),
    )


def _state_and_error(service: ReconnectingService) -> tuple[Literal["up", "stalled", "down"], str]:
    # This comes first, because a source does not reconnect until its waiting messages are stored.
    retry_reason = service.retry_reason()
    if retry_reason:
        return "stalled", f"messages wait for a retry: {retry_reason}"
    if service.up:
        return "up", ""
    if isinstance(service, ExclusiveSource) and service.error.startswith("connection lost"):
        return "down", f"{service.error}; {_TAKEOVER_HINT}"
    return "down", service.error or NOT_CONNECTED_YET
