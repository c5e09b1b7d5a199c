"""etcd 3.4 or newer, by the JSON form of its API: an instance is a key ``PREFIX/SERVICE/ID`` with a lease.

Source: https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/. Bytes are base64 there, as msgspec writes them; 64-bit
numbers are texts; what is zero or empty is left out.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec

from relay.bridges.registries.base import Instance, instance_in
from relay.bridges.registries.http_client import RegistryServers, decoded
from relay.config.registry import Registry
from relay.errors import Unavailable

T = TypeVar("T")


class _Pair(msgspec.Struct):
    value: bytes = b""


class _Range(msgspec.Struct):
    header: dict[str, object]
    kvs: list[_Pair] = []


class _Lease(msgspec.Struct):
    id: str = msgspec.field(name="ID", default="")
    ttl: str = msgspec.field(name="TTL", default="")


class _Kept(msgspec.Struct):
    result: _Lease


class _Token(msgspec.Struct):
    token: str


class Etcd:
    """A ``Keys``. ``closed`` ends the connections of ``servers``."""

    def __init__(
        self, section: Registry, servers: RegistryServers, closed: Callable[[], Awaitable[None]] | None
    ) -> None:
        self._section = section
        self._servers = servers
        self._closed = closed
        self._token = b""
        self._lease = ""
        self._kept = b""

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        """See ``Catalog``."""
        return [each for value in await self.values(service) if (each := instance_in(value))]

    async def values(self, service: str) -> list[bytes]:
        """What its instances have registered, in whatever form."""
        start = f"{self._section.prefix}/{service}/".encode()
        asked = {"key": start, "range_end": start[:-1] + b"0", "limit": self._section.instances_max}
        found = await self._call("kv/range", asked, _Range)
        return [pair.value for pair in found.kvs]

    async def register(self, service: str, instance: Instance) -> None:
        """See ``Catalog``."""
        await self.keep(service, instance.address, msgspec.json.encode(instance))

    async def keep(self, service: str, id_: str, value: bytes) -> None:
        """As ``register``, in whatever form."""
        lease = self._lease
        if not (lease and (await self._call("lease/keepalive", {"ID": lease}, _Kept)).result.ttl):
            self._lease = ""
            lease = (await self._call("lease/grant", {"TTL": math.ceil(self._section.ttl_s)}, _Lease)).id
        elif value == self._kept:
            return
        key = f"{self._section.prefix}/{service}/{id_}".encode()
        await self._call("kv/put", {"key": key, "value": value, "lease": lease}, object)
        self._lease, self._kept = lease, value

    async def withdraw(self) -> None:
        """See ``Catalog``."""
        lease, self._lease = self._lease, ""
        if lease:
            await self._call("lease/revoke", {"ID": lease}, object)

    async def read(self, key: str) -> bytes | None:
        """See ``Keys``."""
        found = await self._call("kv/range", {"key": key.encode()}, _Range)
        return found.kvs[0].value if found.kvs else None

    async def close(self) -> None:
        """See ``Catalog``."""
        if self._closed is not None:
            await self._closed()

    async def _call(self, method: str, asked: object, shape: type[T]) -> T:
        section = self._section
        if section.username and not self._token:
            login = {"name": section.username, "password": str(section.password)}
            answer = await self._servers.ask(b"POST", "/v3/auth/authenticate", {}, login)
            self._token = decoded(answer, _Token).token.encode()
        headers = {b"Authorization": self._token} if self._token else {}
        try:
            return decoded(await self._servers.ask(b"POST", f"/v3/{method}", headers, asked), shape)
        except Unavailable:
            self._token = b""  # it may have ended, or be unknown to the next server
            raise
