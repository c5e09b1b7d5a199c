"""Admin operations on the reverse proxy's routing table.

Each change creates a new version of the table and validates it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.bodies import floats_to_ints
from relay.admin.schema import proxy as table
from relay.config.loader.error_messages import suggest_closest
from relay.config.loader.load import read_part
from relay.config.proxy import Backend, Table

if TYPE_CHECKING:
    from relay.nat.proxy.versions import Version
    from relay.node.nat.proxy.runtime import ProxyRuntime

Backends = dict[str, Backend]


class ProxyOperations:
    """Implements the ``proxy.…`` admin operations."""

    def __init__(self, dispatcher: AdminDispatcher, get_runtime: Callable[[], ProxyRuntime]) -> None:
        self._get_runtime = get_runtime
        dispatcher.register(table.SHOW_PROXY, self._show)
        dispatcher.register(table.GET_PROXY_TABLE, self._get)
        dispatcher.register(table.LIST_PROXY_VERSIONS, self._versions)
        dispatcher.register(table.SET_PROXY_TABLE, self._set)
        dispatcher.register(table.ADD_PROXY_BACKEND, self._add)
        dispatcher.register(table.DRAIN_PROXY_BACKEND, self._drain)
        dispatcher.register(table.REMOVE_PROXY_BACKEND, self._remove)
        dispatcher.register(table.ROLL_BACK_PROXY, self._roll_back)

    def _runtime_for(self, caller: Caller) -> ProxyRuntime:
        caller.require_node_wide()
        return self._get_runtime()

    def _show(self, request: table.ShowProxy, caller: Caller) -> table.ProxyShown:
        runtime = self._runtime_for(caller)
        backends = tuple(
            table.ProxyBackend(
                pool=pool.name,
                backend=backend.target.name,
                state=backend.state,
                weight=backend.target.weight,
                active=backend.active_requests,
                requests=backend.requests,
                failures=backend.failures,
                error=backend.error,
            )
            for pool, backend in runtime.proxy.backends()
        )
        return table.ProxyShown(
            version=runtime.versions.newest.number,
            driver="builtin" if runtime.driver is None else runtime.driver.name,
            error="" if runtime.driver is None else runtime.driver.error,
            backends=backends,
        )

    def _get(self, request: table.GetProxyTable, caller: Caller) -> table.ProxyTable:
        versions = self._runtime_for(caller).versions
        version = versions.get(request.version) if request.version else versions.newest
        return table.ProxyTable(version=version.number, table=msgspec.json.decode(msgspec.json.encode(version.table)))

    def _versions(self, request: table.ShowProxy, caller: Caller) -> table.ProxyVersions:
        versions = self._runtime_for(caller).versions.saved.versions
        return table.ProxyVersions(versions=tuple(_describe_version(version) for version in reversed(versions)))

    async def _set(self, request: table.SetProxyTable, caller: Caller) -> table.ProxyVersion:
        runtime = self._runtime_for(caller)
        try:
            section = read_part(floats_to_ints(request.table), "table", "{routes: [...], pools: [...]}", "proxy").proxy
        except errors.BadBody as error:
            raise errors.Conflict(str(error)) from None
        new_table = Table(routes=section.routes, pools=section.pools)
        if section != type(section)(routes=section.routes, pools=section.pools):
            raise errors.Conflict("table: expected routes and pools only; other settings belong in the configuration")

        newest = runtime.versions.newest
        if request.if_version not in (0, newest.number):
            raise errors.Conflict(f"version {newest.number} of the table is active, not {request.if_version}")
        if request.check:
            runtime.check(new_table)
            return _describe_version(newest)
        return _describe_version(await runtime.change(new_table, caller.name, "set"))

    async def _add(self, request: table.AddProxyBackend, caller: Caller) -> table.ProxyVersion:
        def add(backends: Backends) -> None:
            backends[request.backend] = Backend(address=request.backend, weight=request.weight)

        return await self._edit(request, caller, "add", add)

    async def _drain(self, request: table.NameProxyBackend, caller: Caller) -> table.ProxyVersion:
        def drain(backends: Backends) -> None:
            backends[request.backend] = replace(_find_backend(backends, request), draining=True)

        return await self._edit(request, caller, "drain", drain)

    async def _remove(self, request: table.NameProxyBackend, caller: Caller) -> table.ProxyVersion:
        def remove(backends: Backends) -> None:
            del backends[_find_backend(backends, request).address]

        return await self._edit(request, caller, "remove", remove)

    async def _roll_back(self, request: table.RollBackProxy, caller: Caller) -> table.ProxyVersion:
        runtime = self._runtime_for(caller)
        old = runtime.versions.get(request.version)
        return _describe_version(await runtime.change(old.table, caller.name, f"back to version {old.number}"))

    async def _edit(
        self,
        request: table.AddProxyBackend | table.NameProxyBackend,
        caller: Caller,
        verb: str,
        edit: Callable[[Backends], None],
    ) -> table.ProxyVersion:
        runtime = self._runtime_for(caller)
        old = runtime.proxy.table
        pools = {pool.name: pool for pool in old.pools}
        if request.pool not in pools:
            raise errors.NotFound(f"there is no pool {request.pool!r}{suggest_closest(request.pool, pools)}")

        backends = {backend.address: backend for backend in pools[request.pool].backends}
        edit(backends)
        pools[request.pool] = replace(pools[request.pool], backends=tuple(backends.values()))
        new = replace(old, pools=tuple(pools.values()))
        return _describe_version(await runtime.change(new, caller.name, f"{verb} {request.backend} of {request.pool}"))


def _find_backend(backends: Backends, request: table.NameProxyBackend) -> Backend:
    if request.backend not in backends:
        hint = suggest_closest(request.backend, backends)
        raise errors.NotFound(f"pool {request.pool} has no backend {request.backend!r}{hint}")
    return backends[request.backend]


def _describe_version(version: Version) -> table.ProxyVersion:
    return table.ProxyVersion(version=version.number, time=int(version.time * 1000), by=version.by, what=version.what)
