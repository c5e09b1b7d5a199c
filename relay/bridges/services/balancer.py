"""Which instance of a service gets a call. No I/O.

Of those that are well, have weight and do not drain: the ones in this node's zone, if there are none those in its
region, else all. Among these in turn, each as often as its weight says, evenly spread (smooth weighted round robin).
"""

from __future__ import annotations

from collections.abc import Container, Iterable

import attrs

from relay.bridges.registries.base import Instance


@attrs.define(eq=False)
class InstanceState:
    """One instance. ``credit``: by how much it is due."""

    instance: Instance
    well: bool
    credit: int = 0


class InstanceBalancer:
    """Those of one service, by address."""

    def __init__(self, zone: str, region: str) -> None:
        self.known: dict[str, InstanceState] = {}
        self._zone = zone
        self._region = region

    def update(self, instances: Iterable[Instance]) -> None:
        """These are all. A new one is not well until somebody says so."""
        before, self.known = self.known, {}
        for each in instances:
            known = self.known[each.address] = before.get(each.address) or InstanceState(each, well=False)
            known.instance = each

    def usable(self) -> list[InstanceState]:
        """Those that may get calls."""
        well = (each for each in self.known.values() if each.well)
        return [each for each in well if each.instance.weight and not each.instance.draining]

    def choose(self, tried: Container[InstanceState] = ()) -> InstanceState | None:
        """The next one."""
        usable = [each for each in self.usable() if each not in tried]
        near = [each for each in usable if self._region and each.instance.region == self._region]
        # Zones of different regions may have the same name; Kubernetes tells the zone alone.
        zones = [each for each in usable if not self._region or each.instance.region in ("", self._region)]
        among = [each for each in zones if self._zone and each.instance.zone == self._zone] or near or usable
        if not among:
            return None
        for each in among:
            each.credit += each.instance.weight
        chosen = max(among, key=lambda each: each.credit)
        chosen.credit -= sum(each.instance.weight for each in among)
        return chosen
