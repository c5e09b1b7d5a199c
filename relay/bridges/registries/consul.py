"""Service discovery with Consul, through an agent's HTTP API.

An instance is a service with a TTL check that the node renews. Instances with failing checks, such as those in
maintenance, are not listed. ``Meta`` may contain ``zone``, ``region`` and ``draining``.

Source: https://developer.hashicorp.com/consul/api-docs (agent/service, agent/check, health, kv).
"""

from __future__ import annotations

from typing import Final
from urllib.parse import quote

import msgspec

from relay.bridges.registries.base import (
    Record,
    RecordCatalog,
    SkippedEntries,
    VersionedKey,
    log,
    record_at,
)
from relay.bridges.registries.http_client import RegistryServers, decode_entries, decode_response
from relay.config.addresses import host_and_port
from relay.config.registry import Registry

NOT_FOUND: Final = 404
UNKNOWN_CHECK: Final = (404, 500)
"""The HTTP statuses that mean that the agent no longer knows the service. Versions before Consul 1.11 return 500."""
CONSUL_WEIGHT_MAX: Final = 65_535
DEREGISTER_AFTER: Final = "1m"
"""How long a failing service stays registered. This is Consul's minimum."""


class _Weights(msgspec.Struct, rename="pascal"):
    passing: int = 1


class _Service(msgspec.Struct, rename="pascal"):
    address: str = ""
    port: int = 0
    meta: dict[str, str] | None = None
    weights: _Weights | None = None


class _Node(msgspec.Struct, rename="pascal"):
    address: str = ""


class _Health(msgspec.Struct, rename="pascal"):
    node: _Node
    service: _Service


class _Key(msgspec.Struct, rename="pascal"):
    key: str
    modify_index: int
    value: bytes | None = None
    flags: int = 0


class Consul(RecordCatalog):
    """A ``DocumentCatalog`` and ``RecordCatalog`` backed by Consul."""

    def __init__(self, section: Registry, servers: RegistryServers) -> None:
        self._section = section
        self._servers = servers
        self._skipped = SkippedEntries()
        self._headers = {b"X-Consul-Token": str(section.token).encode()} if section.token else {}
        self._id = ""
        self._registered: Record | None = None
        self._filtered: set[str] = set()
        """The services for which Consul's ACLs hid some instances. This is tracked to log each service only once."""

    async def records(self, service: str) -> list[Record]:
        """List the instances of ``service`` whose checks pass, with their metadata."""
        response = await self._servers.request(b"GET", f"/v1/health/service/{service}?passing=true", self._headers)
        if response.headers.getRawHeaders("X-Consul-Results-Filtered-By-ACLs") != ["true"]:
            self._filtered.discard(service)
        elif service not in self._filtered:
            self._filtered.add(service)
            log.warn(
                "Consul's ACLs hide instances of {service}; give registry.token service:read for that service and "
                "node:read for the nodes that run it",
                service=service,
            )

        entries = decode_response(response, list[msgspec.Raw])
        records = [_to_record(row) for row in decode_entries(entries, _Health, service, self._skipped)]
        return [record for record in records if record is not None]

    async def register_record(self, service: str, record: Record) -> None:
        """Renew the TTL check, or register ``record`` if it has changed or the agent does not know it."""
        request = self._servers.request
        if self._id and record == self._registered:
            path = f"/v1/agent/check/pass/service:{self._id}"
            response = await request(b"PUT", path, self._headers, allowed_statuses=UNKNOWN_CHECK)
            if response.status not in UNKNOWN_CHECK:
                return

        host, port = host_and_port(record.address)
        name = f"{service}-{host}-{port}"
        check = {
            "TTL": f"{self._section.ttl_s:g}s",
            "Status": "passing",
            "DeregisterCriticalServiceAfter": DEREGISTER_AFTER,
        }
        # Consul rejects a passing weight of 0, so such an instance is marked as draining instead.
        meta = record.metadata if record.weight else record.metadata | {"draining": "true"}
        weights = {"Passing": max(1, min(record.weight, CONSUL_WEIGHT_MAX)), "Warning": 1}
        entry = {"ID": name, "Name": service, "Address": host, "Port": port, "Meta": meta, "Weights": weights}
        await request(b"PUT", "/v1/agent/service/register", self._headers, entry | {"Check": check})
        self._id = name
        self._registered = record

    async def withdraw(self) -> None:
        """Deregister this node's instance, if it is registered."""
        name, self._id = self._id, ""
        if name:
            await self._servers.request(b"PUT", f"/v1/agent/service/deregister/{name}", self._headers)

    async def read(self, key: str) -> bytes | None:
        """Return the value of ``key``, or None if it does not exist."""
        path = f"/v1/kv/{quote(key.lstrip('/'))}?raw=true"
        response = await self._servers.request(b"GET", path, self._headers, allowed_statuses=(NOT_FOUND,))
        return None if response.status == NOT_FOUND else response.body

    async def read_prefix(self, prefix: str) -> list[VersionedKey]:
        """Return all keys that start with ``prefix``, which ends with a slash."""
        prefix = prefix.lstrip("/")
        path = f"/v1/kv/{quote(prefix)}?recurse=true&consistent=true"
        response = await self._servers.request(b"GET", path, self._headers, allowed_statuses=(NOT_FOUND,))
        keys = [] if response.status == NOT_FOUND else decode_response(response, list[_Key])
        return [VersionedKey(key.key.removeprefix(prefix), key.value or b"", key.modify_index) for key in keys]

    async def read_versioned(self, key: str) -> VersionedKey | None:
        """Return ``key`` with its version, or None if it does not exist."""
        found = await self._read_key(key)
        return None if found is None else VersionedKey("", found.value or b"", found.modify_index, found.flags)

    async def replace(self, key: str, value: bytes | None, version: int, flags: int = 0) -> bool:
        """Set or delete ``key`` if it is at ``version``, and return whether it was. The key keeps its flags."""
        path = f"/v1/kv/{quote(key.lstrip('/'))}?cas={version}"
        if version:
            # A write without flags clears them. If they change after this reading, so does the version.
            previous = await self._read_key(key)
            if previous is None:
                return value is None  # Consul also confirms the deletion of a missing key.
            flags = previous.flags
        if value is not None and flags:
            path += f"&flags={flags}"
        response = await self._servers.request(b"DELETE" if value is None else b"PUT", path, self._headers, value)
        return decode_response(response, bool)

    async def _read_key(self, key: str) -> _Key | None:
        path = f"/v1/kv/{quote(key.lstrip('/'))}?consistent=true"
        response = await self._servers.request(b"GET", path, self._headers, allowed_statuses=(NOT_FOUND,))
        keys = [] if response.status == NOT_FOUND else decode_response(response, list[_Key])
        return keys[0] if keys else None

    async def close(self) -> None:
        """Close all connections."""
        await self._servers.close()


def _to_record(row: _Health) -> Record | None:
    service = row.service
    weights = service.weights or _Weights()
    return record_at(service.address or row.node.address, service.port, weights.passing, service.meta)
