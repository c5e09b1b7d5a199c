"""Service discovery with etcd 3.4 or later, through its JSON gateway.

Each instance is stored under the key ``PREFIX/SERVICE/ID``, which is attached to a lease. The gateway encodes bytes as
base64, as msgspec does. It encodes 64-bit integers as strings, and omits fields that are zero or empty.

Source: https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from http import HTTPStatus
from typing import Annotated, Final

import msgspec

from relay.bridges.registries.base import Record, RecordCatalog, VersionedKey
from relay.bridges.registries.http_client import RegistryServers, decode_response
from relay.config.registry import Registry
from relay.errors import Unavailable
from relay.util.http_fetch import FetchResponse
from relay.wire._masked_repr import masked_repr

STALE_TOKEN_ERRORS: Final = (
    b"invalid auth token",
    b"revision of auth store is old",
    b"revision in header is old",
    b"user name is empty",
)
"""The errors after which etcd's own client logs in again (``shouldRefreshToken`` in ``client/v3``).

The token has expired, or users or roles have changed since it was issued. Early versions say "in header".
"""


class _Pair(msgspec.Struct):
    key: bytes = b""
    value: bytes = b""
    mod_revision: Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,19}\Z")] = "0"


class _Range(msgspec.Struct):
    header: dict[str, object]
    kvs: list[_Pair] = []


class _Transaction(msgspec.Struct):
    header: dict[str, object]
    succeeded: bool = False


class _Lease(msgspec.Struct):
    id: str = msgspec.field(name="ID", default="")
    ttl: str = msgspec.field(name="TTL", default="")


class _KeepAlive(msgspec.Struct):
    result: _Lease


class _Token(msgspec.Struct):
    token: str

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class Etcd(RecordCatalog):
    """A ``DocumentCatalog`` and ``RecordCatalog`` backed by etcd."""

    def __init__(self, section: Registry, servers: RegistryServers) -> None:
        self._section = section
        self._servers = servers
        self._token = b""
        self._lease = ""
        self._registered = b""

    async def records(self, service: str) -> list[Record]:
        """Return the raw values registered under ``service``."""
        start = f"{self._section.prefix}/{service}/".encode()
        request = {"key": start, "range_end": start[:-1] + b"0", "limit": self._section.instances_max}
        response = await self._call("kv/range", request, _Range)
        return [Record(value=pair.value) for pair in response.kvs]

    async def register_record(self, service: str, record: Record) -> None:
        """Register the value of ``record`` under ``service`` and its ID, or renew its lease."""
        lease = self._lease
        value = record.value
        if lease and await self._renew_lease(lease):
            if value == self._registered:
                return
        else:
            self._lease = ""
            granted = await self._call("lease/grant", {"TTL": math.ceil(self._section.ttl_s)}, _Lease)
            lease = granted.id

        key = f"{self._section.prefix}/{service}/{record.id}".encode()
        await self._call("kv/put", {"key": key, "value": value, "lease": lease}, object)
        self._lease = lease
        self._registered = value

    async def withdraw(self) -> None:
        """Revoke the lease, which deletes this node's key."""
        lease, self._lease = self._lease, ""
        if lease:
            await self._call("lease/revoke", {"ID": lease}, object)

    async def read(self, key: str) -> bytes | None:
        """Return the value of ``key``, or None if it does not exist."""
        response = await self._call("kv/range", {"key": key.encode()}, _Range)
        return response.kvs[0].value if response.kvs else None

    async def read_prefix(self, prefix: str) -> list[VersionedKey]:
        """Return all keys that start with ``prefix``, which ends with a slash."""
        start = prefix.encode()
        response = await self._call("kv/range", {"key": start, "range_end": start[:-1] + b"0"}, _Range)
        return [
            VersionedKey(pair.key[len(start) :].decode(errors="surrogateescape"), pair.value, int(pair.mod_revision))
            for pair in response.kvs
        ]

    async def read_versioned(self, key: str) -> VersionedKey | None:
        """Return ``key`` with its version, or None if it does not exist."""
        response = await self._call("kv/range", {"key": key.encode()}, _Range)
        return next((VersionedKey("", pair.value, int(pair.mod_revision)) for pair in response.kvs), None)

    async def replace(self, key: str, value: bytes | None, version: int, flags: int = 0) -> bool:
        """Set or delete ``key`` if it is at ``version``, and return whether it was."""
        name = {"key": key.encode()}
        is_unchanged = name | {"target": "MOD", "result": "EQUAL", "mod_revision": str(version)}
        change = {"request_delete_range": name} if value is None else {"request_put": name | {"value": value}}
        response = await self._call("kv/txn", {"compare": [is_unchanged], "success": [change]}, _Transaction)
        return response.succeeded

    async def close(self) -> None:
        """Close all connections."""
        await self._servers.close()

    async def _renew_lease(self, lease: str) -> bool:
        """Renew a lease. Return False if it has already expired."""
        response = await self._call("lease/keepalive", {"ID": lease}, _KeepAlive)
        return bool(response.result.ttl)

    async def _call[T](self, method: str, request: object, response_type: type[T]) -> T:
        """Call etcd, and log in again once if it no longer accepts the token."""
        try:
            response = await self._send(method, request, STALE_TOKEN_ERRORS if self._section.username else ())
            if response.status != HTTPStatus.OK:
                # etcd checks the token before it changes anything, so any request can be repeated.
                self._token = b""
                response = await self._send(method, request, ())
            return decode_response(response, response_type)
        except Unavailable:
            self._token = b""  # It may be unknown to the next server.
            raise

    async def _send(self, method: str, request: object, allowed_errors: Sequence[bytes]) -> FetchResponse:
        section = self._section
        if section.username and not self._token:
            login = {"name": section.username, "password": str(section.password)}
            response = await self._servers.request(b"POST", "/v3/auth/authenticate", {}, login)
            self._token = decode_response(response, _Token).token.encode()

        headers = {b"Authorization": self._token} if self._token else {}
        return await self._servers.request(b"POST", f"/v3/{method}", headers, request, allowed_errors=allowed_errors)
