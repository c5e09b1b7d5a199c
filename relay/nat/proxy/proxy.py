"""The reverse proxy's active configuration: the operator's routing table plus dynamic routes such as tunnels.

Each change atomically replaces the ``RouteIndex``. If a pool or backend still exists after the change, it keeps its
health state and connections. A backend that is removed is allowed to finish its current requests.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import attrs
from msgspec.structs import replace
from twisted.internet.interfaces import IProtocol, IReactorTime

from relay import errors
from relay.config import proxy as config
from relay.nat.proxy import validation
from relay.nat.proxy.backend import Backend
from relay.nat.proxy.connectors import TUNNEL, Connector, DynamicBackend
from relay.nat.proxy.health import HealthChecker
from relay.nat.proxy.passwords import WrongGuesses
from relay.nat.proxy.pool import Pool
from relay.nat.proxy.routes import RouteEntry, RouteIndex
from relay.util.own_files import OwnFiles
from relay.util.timer_wheel import TimerWheel

LONG_AGO: Final = float("-inf")


@attrs.frozen
class DynamicRoute:
    """The backends, route and balancing policy registered with ``Proxy.add_dynamic_route``."""

    targets: tuple[DynamicBackend, ...]
    route: config.Route | None
    policy: config.Policy


class Proxy:
    """Holds the routes, pools and backends of the reverse proxy.

    Args:
        opener: Creates the connector for a backend address.
        pass_on: Hands a transport over to another protocol.
        https_port: Returns the text to append to the host name in an HTTPS redirect, such as ':8443' or ''.
        own_files: The files that must not be served as ACME challenges.
        expects_route: Returns whether a host may soon get a dynamic route.
        has_withdrawn_route: Returns whether a host may have lost its dynamic route because the node is draining.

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
        own_files: OwnFiles | None = None,
        expects_route: Callable[[str], bool] = lambda host: False,
        has_withdrawn_route: Callable[[str], bool] = lambda host: False,
    ) -> None:
        self.own_files = own_files or OwnFiles()
        self.options = options
        self.clock = clock
        self.wheel = wheel
        self.pass_on = pass_on
        self.https_port = https_port
        self.expects_route = expects_route
        self.has_withdrawn_route = has_withdrawn_route
        self.now = clock.seconds()
        self.table = config.Table()
        self.routes = RouteIndex()
        self.table_routes = RouteIndex()
        """The routes of the operator's table, without dynamic ones."""
        self.pools: dict[str, Pool] = {}
        self.dynamic_routes: dict[str, DynamicRoute] = {}
        self.retiring_backends: list[tuple[Pool, Backend]] = []
        """Backends that have been removed but still have requests in flight."""
        self.watchers: list[Callable[[], None]] = []
        self.refused = 0
        self.wrong_guesses = WrongGuesses(clock.seconds)
        self.forwarded_requests: set[object] = set()
        """The requests that have a backend now, excluding upgraded connections."""
        self._create_connector = opener
        self._table_entries: list[RouteEntry] = []
        self._dynamic_entries: dict[tuple[str, str], RouteEntry] = {}
        self._health_checker = HealthChecker(wheel)
        self._request_id_format = os.urandom(8).hex().encode() + b"%016x"
        self._request_count = 0

    def next_request_id(self) -> bytes:
        """Return a new request ID."""
        self._request_count += 1
        return self._request_id_format % self._request_count

    def activate_table(self, table: config.Table) -> None:
        """Activate ``table``, which must have passed ``validation.problems``."""
        old, self.table = self.table, table
        for name in {pool.name for pool in old.pools} - {pool.name for pool in table.pools}:
            self._remove_pool(name)
        for options in table.pools:
            self._update_pool(options)
        self._table_entries = [RouteEntry(route, self.pools[route.pool]) for route in table.routes]
        self.table_routes = RouteIndex(self._table_entries)
        self._rebuild_index()

    def add_dynamic_route(
        self,
        name: str,
        targets: Sequence[DynamicBackend],
        route: config.Route | None = None,
        policy: config.Policy = "round_robin",
        limits: config.Pool | None = None,
        host_header: str = "",
        rewrite_responses: bool = False,
    ) -> None:
        """Register the backends in ``targets`` under the address ``tunnel:NAME``.

        If ``route`` is given, also add it as a route to those backends. Nothing changes if an error is raised.

        Args:
            limits: The settings of the route's pool, apart from its name, policy and backends.
            host_header: Replaces the ``Host`` header of the route's requests.
            rewrite_responses: Takes the place of the route's setting of that name.

        Raises:
            BadName: The route is invalid.
            Conflict: The route would shadow one of the operator's routes for the same host, or would duplicate another
                dynamic route.
            LimitExceeded: There are too many dynamic routes.
        """
        address = TUNNEL + name
        previous = self.dynamic_routes.get(name)
        if previous is None and len(self.dynamic_routes) >= self.options.routes_max:
            raise errors.LimitExceeded(
                f"the proxy has {len(self.dynamic_routes)} tunnels, its limit (proxy.routes_max)"
            )
        is_new_route = previous is None or previous.route != route
        if route is not None and is_new_route:
            self._check_dynamic_route(address, route)

        self.dynamic_routes[name] = DynamicRoute(tuple(targets), route, policy)
        options = limits or config.Pool(name=address)
        self._update_pool(replace(options, name=address, policy=policy, backends=(config.Backend(address=address),)))
        self._update_pools_using(address)

        if is_new_route:
            self._remove_route(previous)
            if route is not None:
                self._dynamic_entries[validation.host_and_path_of(route)] = RouteEntry(route, self.pools[address])
            self._rebuild_index()
        if route is not None:
            entry = self._dynamic_entries[validation.host_and_path_of(route)]
            entry.host_header = host_header.encode()
            entry.rewrites_responses = rewrite_responses

    def remove_dynamic_route(self, name: str) -> None:
        """Remove the backends and route registered as ``name``. Requests in flight continue."""
        offer = self.dynamic_routes.pop(name, None)
        if offer is not None:
            self._remove_route(offer)
            self._remove_pool(TUNNEL + name)
            self._update_pools_using(TUNNEL + name)
            self._rebuild_index()

    def backends(self) -> Iterator[tuple[Pool, Backend]]:
        """Yield each backend with its pool, including removed ones that still have requests."""
        for pool in self.pools.values():
            for backend in pool.backends:
                yield pool, backend
        for pool, backend in self.retiring_backends:
            if backend.active_requests:
                yield pool, backend

    def in_flight(self, ignored: Iterable[object] = ()) -> int:
        """Return the number of requests in flight, excluding upgraded connections and the ``ignored`` ones."""
        return len(self.forwarded_requests.difference(ignored))

    def tick(self, now_s: float) -> None:
        """Update the pools and close stale idle connections. Call this every second."""
        self.now = now_s
        self.wrong_guesses.remove_expired()
        self.retiring_backends = [
            (pool, backend) for pool, backend in self.retiring_backends if backend.active_requests
        ]
        for pool in self.pools.values():
            pool.tick()
            for backend in pool.backends:
                if backend.idle:
                    backend.close_idle(now_s - self.options.idle_s)

    def stop(self) -> None:
        """Stop the health checks and close idle connections."""
        self.watchers.clear()
        for name in list(self.pools):
            self._remove_pool(name)

    # --- inside -----------------------------------------------------------------------------------------------------

    def _check_dynamic_route(self, pool_name: str, route: config.Route) -> None:
        for problem in validation.route_problems(route):
            raise errors.BadName(problem)
        other = self._dynamic_entries.get(validation.host_and_path_of(route))
        if other is not None and other.pool.name != pool_name:
            raise errors.Conflict(f"another tunnel has {route.host}{route.path}")
        if self._is_covered(route):
            raise errors.Conflict(f"{route.host}{route.path} belongs to a route of the proxy's table")

    def _is_covered(self, route: config.Route) -> bool:
        """Return whether one of the operator's routes for the same host already covers the path of ``route``."""
        host, path = validation.host_and_path_of(route)
        return any(
            entry.route.host == host and (path + "/").startswith(entry.prefix_with_slash)
            for entry in self.table_routes.entries_for_host(host)
        )

    def _remove_route(self, offer: DynamicRoute | None) -> None:
        if offer is not None and offer.route is not None:
            del self._dynamic_entries[validation.host_and_path_of(offer.route)]

    def _rebuild_index(self) -> None:
        # A newer table may have claimed the host and path of a dynamic route.
        offered = (entry for entry in self._dynamic_entries.values() if not self._is_covered(entry.route))
        self.routes = RouteIndex([*self._table_entries, *offered])
        self._notify_watchers()

    def _notify_watchers(self) -> None:
        for watcher in self.watchers:
            watcher()

    def _update_pools_using(self, address: str) -> None:
        for options in self.table.pools:
            if any(backend.address == address for backend in options.backends):
                self._update_pool(options)

    def _update_pool(self, options: config.Pool) -> None:
        """Create or update a pool to match ``options``."""
        pool = self.pools.get(options.name)
        if pool is None:
            pool = self.pools[options.name] = Pool(options.name, self.clock.seconds, self._notify_watchers)

        old_backends = {backend.target.name: backend for backend in pool.backends}
        since = self.clock.seconds() if old_backends else LONG_AGO
        backends = []
        for configured in options.backends:
            for target in list(self._resolve_targets(configured, old_backends)):
                backend = old_backends.get(target.name)
                if backend is None or backend.target.connector != target.connector:
                    backend = Backend(pool.name, target, since)
                else:
                    del old_backends[target.name]
                if backend.draining and not configured.draining:
                    backend.available_since = since
                backend.target = target
                backend.draining = configured.draining
                if options.health is None:
                    backend.down = False
                backends.append(backend)

        for backend in old_backends.values():
            self._retire(pool, backend)
        pool.configure(options, backends)
        self._health_checker.watch(pool)

    def _resolve_targets(self, configured: config.Backend, old: dict[str, Backend]) -> Iterator[DynamicBackend]:
        address = configured.address
        if not address.startswith(TUNNEL):
            connector = old[address].target.connector if address in old else self._create_connector(address)
            yield DynamicBackend(address, connector, configured.weight)
            return
        offer = self.dynamic_routes.get(address.removeprefix(TUNNEL))
        if offer is None:
            return
        for target in offer.targets:
            yield attrs.evolve(target, name=f"{address}/{target.name}", weight=target.weight * configured.weight)

    def _remove_pool(self, name: str) -> None:
        pool = self.pools.pop(name)
        for backend in pool.backends:
            self._retire(pool, backend)
        pool.configure(pool.options, [])

    def _retire(self, pool: Pool, backend: Backend) -> None:
        backend.removed = True
        backend.close_idle()
        self._health_checker.unwatch(backend)
        if backend.active_requests:
            self.retiring_backends.append((pool, backend))
