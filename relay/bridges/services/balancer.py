"""Load balancing across the instances of an external service. This module does no I/O.

An instance can receive calls if it is healthy, is not draining and has a non-zero weight. If any such instances are in
this node's zone, only those are used. Failing that, the instances in this node's region are used, and failing that, all
of them. Calls are distributed among the chosen instances by smooth weighted round robin.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

import attrs

from relay.bridges.registries.base import Instance


@attrs.define(eq=False)
class InstanceState:
    """An instance with its health (``healthy``) and its current weight in the round robin (``credit``)."""

    instance: Instance
    healthy: bool
    credit: int = 0


class InstanceBalancer:
    """Chooses among the instances of one service."""

    def __init__(self, zone: str, region: str) -> None:
        self.by_address: dict[str, InstanceState] = {}
        self._zone = zone
        self._region = region

    def update(self, instances: Iterable[Instance]) -> None:
        """Replace the set of instances. New ones start out as unhealthy."""
        previous, self.by_address = self.by_address, {}
        for instance in instances:
            state = self.by_address[instance.address] = previous.get(instance.address) or InstanceState(
                instance, healthy=False
            )
            state.instance = instance

    def usable(self) -> list[InstanceState]:
        """Return the instances that may receive calls."""
        healthy = (state for state in self.by_address.values() if state.healthy)
        return [state for state in healthy if state.instance.weight and not state.instance.draining]

    def choose(self, tried: Container[InstanceState] = ()) -> InstanceState | None:
        """Return the next instance that is not in ``tried``, or None if there is none."""
        usable = [state for state in self.usable() if state not in tried]
        candidates = self._nearest(usable)
        if not candidates:
            return None

        for state in candidates:
            state.credit += state.instance.weight
        chosen = max(candidates, key=lambda state: state.credit)
        chosen.credit -= sum(state.instance.weight for state in candidates)
        return chosen

    def _nearest(self, states: list[InstanceState]) -> list[InstanceState]:
        """Return the instances in this node's zone, or else those in its region, or else all of them."""
        if self._zone:
            in_zone = [state for state in states if state.instance.zone == self._zone]
            if self._region:
                # Zones in different regions may share a name. Kubernetes reports only the zone.
                in_zone = [state for state in in_zone if state.instance.region in ("", self._region)]
            if in_zone:
                return in_zone

        if self._region:
            in_region = [state for state in states if state.instance.region == self._region]
            if in_region:
                return in_region
        return states
