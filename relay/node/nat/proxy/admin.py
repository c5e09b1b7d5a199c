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
from relay.config.loader.error_messages import nearest
from relay.config.loader.load import read_part
from relay.config.proxy import Backend, Table

if TYPE_CHECKING:
    from relay.nat.proxy.versions import Version
    from relay.node.nat.proxy.runtime import ProxyRuntime

Backends = dict[str, Backend]


class ProxyOperations:
    """Implements the ``proxy.…`` admin operations."""

    def __init__(self, dispatcher: AdminDispatcher, running: Callable[[], ProxyRuntime]) -> None:
        self._get_runtime = running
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

    def _show(self, wanted: table.ShowProxy, caller: Caller) -> table.ProxyShown:
        running = self._runtime_for(caller)
        backends = tuple(
            table.ProxyBackend(
                pool=pool.name, backend=each.target.name, state=each.state, weight=each.target.weight,
                active=each.active,
                requests=each.requests, failures=each.failures, error=each.error,
            )
            for pool, each in running.proxy.backends()
        )  # fmt: skip
        return table.ProxyShown(
            version=running.versions.newest.number,
            driver="builtin" if running.driver is None else running.driver.name,
            error="" if running.driver is None else running.driver.error, backends=backends,
        )  # fmt: skip

    def _get(self, wanted: table.GetProxyTable, caller: Caller) -> table.ProxyTable:
        versions = self._runtime_for(caller).versions
        found = versions.get(wanted.version) if wanted.version else versions.newest
        return table.ProxyTable(version=found.number, table=msgspec.json.decode(msgspec.json.encode(found.table)))

    def _versions(self, wanted: table.ShowProxy, caller: Caller) -> table.ProxyVersions:
        return table.ProxyVersions(
            versions=tuple(map(_describe_version, reversed(self._runtime_for(caller).versions.saved.versions)))
        )

    async def _set(self, wanted: table.SetProxyTable, caller: Caller) -> table.ProxyVersion:
        running = self._runtime_for(caller)
        try:
            new = read_part(floats_to_ints(wanted.table), "table", "{routes: [...], pools: [...]}", "proxy").proxy
        except errors.BadBody as error:
            raise errors.Conflict(str(error)) from None
        found = Table(routes=new.routes, pools=new.pools)
        if new != type(new)(routes=new.routes, pools=new.pools):
            raise errors.Conflict("table: expected routes and pools only; other settings belong in the configuration")
        newest = running.versions.newest
        if wanted.if_version not in (0, newest.number):
            raise errors.Conflict(f"version {newest.number} of the table is active, not {wanted.if_version}")
        if wanted.check:
            running.check(found)
            return _describe_version(newest)
        return _describe_version(await running.change(found, caller.name, "set"))

    async def _add(self, wanted: table.AddProxyBackend, caller: Caller) -> table.ProxyVersion:
        def add(backends: Backends) -> None:
            backends[wanted.backend] = Backend(address=wanted.backend, weight=wanted.weight)

        return await self._edit(wanted, caller, "add", add)

    async def _drain(self, wanted: table.NameProxyBackend, caller: Caller) -> table.ProxyVersion:
        def drain(backends: Backends) -> None:
            backends[wanted.backend] = replace(_find_backend(backends, wanted), draining=True)

        return await self._edit(wanted, caller, "drain", drain)

    async def _remove(self, wanted: table.NameProxyBackend, caller: Caller) -> table.ProxyVersion:
        def remove(backends: Backends) -> None:
            del backends[_find_backend(backends, wanted).address]

        return await self._edit(wanted, caller, "remove", remove)

    async def _roll_back(self, wanted: table.RollBackProxy, caller: Caller) -> table.ProxyVersion:
        running = self._runtime_for(caller)
        old = running.versions.get(wanted.version)
        return _describe_version(await running.change(old.table, caller.name, f"back to version {old.number}"))

    async def _edit(
        self, wanted: table.AddProxyBackend | table.NameProxyBackend, caller: Caller, verb: str,
        edit: Callable[[Backends], None],
    ) -> table.ProxyVersion:  # fmt: skip
        running = self._runtime_for(caller)
        old = running.proxy.table
        pools = {each.name: each for each in old.pools}
        if wanted.pool not in pools:
            raise errors.NotFound(f"there is no pool {wanted.pool!r}{nearest(wanted.pool, pools)}")
        backends = {each.address: each for each in pools[wanted.pool].backends}
        edit(backends)
        pools[wanted.pool] = replace(pools[wanted.pool], backends=tuple(backends.values()))
        new = replace(old, pools=tuple(pools.values()))
        return _describe_version(await running.change(new, caller.name, f"{verb} {wanted.backend} of {wanted.pool}"))


def _find_backend(backends: Backends, wanted: table.NameProxyBackend) -> Backend:
    if wanted.backend not in backends:
        hint = nearest(wanted.backend, backends)
        raise errors.NotFound(f"pool {wanted.pool} has no backend {wanted.backend!r}{hint}")
    return backends[wanted.backend]


def _describe_version(version: Version) -> table.ProxyVersion:
    return table.ProxyVersion(version=version.number, time=int(version.time * 1000), by=version.by, what=version.what)
