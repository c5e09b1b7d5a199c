"""The reverse proxy's active configuration: the operator's routing table plus dynamic routes such as tunnels.

Each change atomically replaces the ``RouteIndex``. If a pool or backend still exists after the change, it keeps its
health state and connections. A backend that is removed is allowed to finish its current requests.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import attrs
from msgspec.structs import replace
from twisted.internet.interfaces import IProtocol, IReactorTime

from relay import errors
from relay.config import proxy as config
from relay.nat.proxy import validation as tables
from relay.nat.proxy.backend import Backend
from relay.nat.proxy.connectors import TUNNEL, Connector, DynamicBackend
from relay.nat.proxy.health import HealthChecker
from relay.nat.proxy.pool import Pool
from relay.nat.proxy.routes import RouteEntry, RouteIndex
from relay.util.timer_wheel import TimerWheel

LONG_AGO: Final = float("-inf")


@attrs.frozen
class DynamicRoute:
    """The backends, route and balancing policy registered with ``Proxy.offer``."""

    targets: tuple[DynamicBackend, ...]
    route: config.Route | None
    policy: config.Policy


class Proxy:
    """Holds the routes, pools and backends of the reverse proxy.

    Args:
        opener: Creates the connector for a backend address.
        pass_on: Hands a transport over to another protocol.
        https_port: Returns the text to append to the host name in an HTTPS redirect, such as ':8443' or ''.

    Attributes:
        now: The time of the last tick.
        watchers: Callbacks that run after each change to the table or to a backend's state.
    """

    def __init__(
        self,
        options: config.Proxy,
        clock: IReactorTime,
        wheel: TimerWheel,
        opener: Callable[[str], Connector],
        pass_on: Callable[[Any, IProtocol, bytes], None],
        https_port: Callable[[], str] = str,
    ) -> None:
        self.options = options
        self.clock = clock
        self.wheel = wheel
        self.pass_on = pass_on
        self.https_port = https_port
        self.now = clock.seconds()
        self.table = config.Table()
        self.routes = RouteIndex()
        self.own = RouteIndex()
        """The routes of the operator's table, without dynamic ones."""
        self.pools: dict[str, Pool] = {}
        self.offers: dict[str, DynamicRoute] = {}
        self.leaving: list[tuple[Pool, Backend]] = []
        """Backends that have been removed but still have requests in flight."""
        self.watchers: list[Callable[[], None]] = []
        self.refused = 0
        self.spliced = 0
        self._opener = opener
        self._entries: list[RouteEntry] = []
        self._offered: dict[tuple[str, str], RouteEntry] = {}
        self._checks = HealthChecker(wheel)
        self._ids = os.urandom(8).hex().encode() + b"%016x"
        self._count = 0

    def id(self) -> bytes:
        """Return a new request ID."""
        self._count += 1
        return self._ids % self._count

    def use(self, table: config.Table) -> None:
        """Activate ``table``, which must have passed ``validation.problems``."""
        old, self.table = self.table, table
        for name in {each.name for each in old.pools} - {each.name for each in table.pools}:
            self._remove(name)
        for options in table.pools:
            self._fill(options)
        self._entries = [RouteEntry(route, self.pools[route.pool]) for route in table.routes]
        self.own = RouteIndex(self._entries)
        self._swap()

    def offer(
        self,
        name: str,
        targets: Sequence[DynamicBackend],
        route: config.Route | None = None,
        policy: config.Policy = "round_robin",
        limits: config.Pool | None = None,
        host_header: str = "",
    ) -> None:
        """Register the backends in ``targets`` under the address ``tunnel:NAME``.

        If ``route`` is given, also add it as a route to those backends. Nothing changes if an error is raised.

        Args:
            limits: The settings of the route's pool, apart from its name, policy and backends.
            host_header: Replaces the ``Host`` header of the route's requests.

        Raises:
            BadName: The route is invalid.
            Conflict: The route would shadow one of the operator's routes for the same host, or would duplicate another
                dynamic route.
            LimitExceeded: There are too many dynamic routes.
        """
        label, before = TUNNEL + name, self.offers.get(name)
        if before is None and len(self.offers) >= self.options.routes_max:
            raise errors.LimitExceeded(f"the proxy has {len(self.offers)} tunnels, its limit (proxy.routes_max)")
        moved = before is None or before.route != route
        if route is not None and moved:
            self._check(label, route)
        self.offers[name] = DynamicRoute(tuple(targets), route, policy)
        options = limits or config.Pool(name=label)
        self._fill(replace(options, name=label, policy=policy, backends=(config.Backend(address=label),)))
        self._refill(label)
        if moved:
            self._unroute(before)
            if route is not None:
                self._offered[tables.host_and_path_of(route)] = RouteEntry(route, self.pools[label])
            self._swap()
        if route is not None:
            self._offered[tables.host_and_path_of(route)].host_header = host_header.encode()

    def withdraw(self, name: str) -> None:
        """Remove the backends and route registered as ``name``. Requests in flight continue."""
        offer = self.offers.pop(name, None)
        if offer is not None:
            self._unroute(offer)
            self._remove(TUNNEL + name)
            self._refill(TUNNEL + name)
            self._swap()

    def backends(self) -> Iterator[tuple[Pool, Backend]]:
        """Yield each backend with its pool, including removed ones that still have requests."""
        for pool in self.pools.values():
            for backend in pool.backends:
                yield pool, backend
        yield from (each for each in self.leaving if each[1].active)

    def in_flight(self) -> int:
        """Return the number of requests in flight, excluding upgraded connections."""
        return sum(backend.active for _, backend in self.backends()) - self.spliced

    def tick(self, now_s: float) -> None:
        """Update the pools and close stale idle connections. Call this every second."""
        self.now = now_s
        self.leaving = [each for each in self.leaving if each[1].active]
        for pool in self.pools.values():
            pool.tick()
            for backend in pool.backends:
                if backend.idle:
                    backend.close_idle(now_s - self.options.idle_s)

    def stop(self) -> None:
        """Stop the health checks and close idle connections."""
        self.watchers.clear()
        for name in list(self.pools):
            self._remove(name)

    # --- inside -----------------------------------------------------------------------------------------------------

    def _check(self, label: str, route: config.Route) -> None:
        for problem in tables.of_route(route):
            raise errors.BadName(problem)
        other = self._offered.get(tables.host_and_path_of(route))
        if other is not None and other.pool.name != label:
            raise errors.Conflict(f"another tunnel has {route.host}{route.path}")
        if self._is_covered(route):
            raise errors.Conflict(f"{route.host}{route.path} belongs to a route of the proxy's table")

    def _is_covered(self, route: config.Route) -> bool:
        """Return whether one of the operator's routes for the same host already covers the path of ``route``."""
        host, path = tables.host_and_path_of(route)
        return any(each.route.host == host and (path + "/").startswith(each.below) for each in self.own.of_host(host))

    def _unroute(self, offer: DynamicRoute | None) -> None:
        if offer is not None and offer.route is not None:
            del self._offered[tables.host_and_path_of(offer.route)]

    def _swap(self) -> None:
        # A newer table may have claimed the host and path of a dynamic route.
        offered = (each for each in self._offered.values() if not self._is_covered(each.route))
        self.routes = RouteIndex([*self._entries, *offered])
        self._changed()

    def _changed(self) -> None:
        for watcher in self.watchers:
            watcher()

    def _refill(self, address: str) -> None:
        for options in self.table.pools:
            if any(each.address == address for each in options.backends):
                self._fill(options)

    def _fill(self, options: config.Pool) -> None:
        """Create or update a pool to match ``options``."""
        pool = self.pools.get(options.name)
        if pool is None:
            pool = self.pools[options.name] = Pool(options.name, self.clock.seconds, self._changed)
        old = {each.target.name: each for each in pool.backends}
        since = self.clock.seconds() if old else LONG_AGO
        backends = []
        for configured in options.backends:
            for target in self._targets(configured, old):
                backend = old.get(target.name)
                if backend is None or backend.target.opener != target.opener:
                    backend = Backend(pool.name, target, since)
                else:
                    del old[target.name]
                if backend.draining and not configured.draining:
                    backend.since = since
                backend.target, backend.draining = target, configured.draining
                backend.down = backend.down and options.health is not None
                backends.append(backend)
        for backend in old.values():
            self._retire(pool, backend)
        pool.use(options, backends)
        self._checks.watch(pool)

    def _targets(self, configured: config.Backend, old: dict[str, Backend]) -> Iterator[DynamicBackend]:
        address = configured.address
        if not address.startswith(TUNNEL):
            yield DynamicBackend(
                address, old[address].target.opener if address in old else self._opener(address), configured.weight
            )
            return
        offer = self.offers.get(address.removeprefix(TUNNEL))
        for target in () if offer is None else offer.targets:
            yield attrs.evolve(target, name=f"{address}/{target.name}", weight=target.weight * configured.weight)

    def _remove(self, name: str) -> None:
        pool = self.pools.pop(name)
        for backend in pool.backends:
            self._retire(pool, backend)
        pool.use(pool.options, [])

    def _retire(self, pool: Pool, backend: Backend) -> None:
        backend.removed = True
        backend.close_idle()
        self._checks.unwatch(backend)
        if backend.active:
            self.leaving.append((pool, backend))
