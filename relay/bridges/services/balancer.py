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
        self.known: dict[str, InstanceState] = {}
        self._zone = zone
        self._region = region

    def update(self, instances: Iterable[Instance]) -> None:
        """Replace the set of instances. New ones start out as unhealthy."""
        before, self.known = self.known, {}
        for each in instances:
            known = self.known[each.address] = before.get(each.address) or InstanceState(each, healthy=False)
            known.instance = each

    def usable(self) -> list[InstanceState]:
        """Return the instances that may receive calls."""
        healthy = (each for each in self.known.values() if each.healthy)
        return [each for each in healthy if each.instance.weight and not each.instance.draining]

    def choose(self, tried: Container[InstanceState] = ()) -> InstanceState | None:
        """Return the next instance that is not in ``tried``, or None if there is none."""
        usable = [each for each in self.usable() if each not in tried]
        near = [each for each in usable if self._region and each.instance.region == self._region]
        # Zones in different regions may share a name. Kubernetes reports only the zone.
        zones = [each for each in usable if not self._region or each.instance.region in ("", self._region)]
        candidates = [each for each in zones if self._zone and each.instance.zone == self._zone] or near or usable
        if not candidates:
            return None
        for each in candidates:
            each.credit += each.instance.weight
        chosen = max(candidates, key=lambda each: each.credit)
        chosen.credit -= sum(each.instance.weight for each in candidates)
        return chosen
