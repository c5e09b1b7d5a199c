"""Service discovery and configuration with Nacos, through version 1 of its HTTP API.

A node registers itself as what Nacos calls an ephemeral instance, and renews the registration with heartbeats. Its
metadata may contain ``zone``, ``region`` and ``draining``. When configuration is read from Nacos, the key is used as a
Nacos data ID within the configured group.

Source: https://nacos.io/docs/v1/open-api/.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Final
from urllib.parse import urlencode

import msgspec
from twisted.logger import Logger

from relay.bridges.registries.base import (
    Record,
    RecordCatalog,
    SkippedEntries,
    record_at,
)
from relay.bridges.registries.http_client import RegistryServers, decode_entries, decode_response
from relay.config.addresses import host_and_port
from relay.config.registry import Registry
from relay.errors import Unavailable
from relay.util.http_fetch import FetchResponse
from relay.wire._masked_repr import masked_repr

log = Logger()

DEFAULT_GROUP: Final = "DEFAULT_GROUP"
DEFAULT_CLUSTER: Final = "DEFAULT"
INSTANCE: Final = "/v1/ns/instance"
BAD_REQUEST: Final = 400
NOT_FOUND: Final = 404
UNKNOWN_INSTANCE: Final = 20404
"""The code in the response to a heartbeat for an instance that has expired."""
NACOS_WEIGHT_MAX: Final = 10_000
WEIGHT_SCALE: Final = 100
"""The factor that converts Nacos's fractional weights, of which the smallest is 0.01, to whole numbers."""
METADATA_TOTAL_CHARS_MAX: Final = 1024
"""The length of all metadata keys and values above which Nacos 2.3 and later refuse an instance."""


class _Host(msgspec.Struct):
    ip: str
    port: int
    weight: Annotated[float, msgspec.Meta(ge=0, le=NACOS_WEIGHT_MAX)] = 1.0
    healthy: bool = True
    enabled: bool = True
    metadata: dict[str, str] | None = None


class _Hosts(msgspec.Struct):
    hosts: list[msgspec.Raw]


class _HeartbeatResponse(msgspec.Struct):
    code: int


class _Token(msgspec.Struct, rename="camel"):
    access_token: str

    def __repr__(self) -> str:
        return masked_repr(self, "access_token")


class Nacos(RecordCatalog):
    """A ``KeyValueCatalog`` and ``RecordCatalog`` backed by Nacos."""

    def __init__(self, section: Registry, servers: RegistryServers) -> None:
        self._section = section
        self._servers = servers
        self._skipped = SkippedEntries()
        self._group = section.group or DEFAULT_GROUP
        self._token = ""
        self._registered: tuple[str, Record] | None = None

    async def records(self, service: str) -> list[Record]:
        """List the healthy, enabled instances of ``service``, with their metadata."""
        query = self._service_parameters(service) | {"clusters": self._section.cluster, "healthyOnly": "false"}
        entries = decode_response(await self._call(b"GET", f"{INSTANCE}/list", query), _Hosts).hosts
        hosts = decode_entries(entries, _Host, service, self._skipped)
        usable = [host for host in hosts if host.healthy and host.enabled]
        scale = 1 if all(host.weight.is_integer() for host in usable) else WEIGHT_SCALE
        records = (record_at(host.ip, host.port, round(host.weight * scale), host.metadata) for host in usable)
        return [record for record in records if record]

    async def register_record(self, service: str, record: Record) -> None:
        """Send a heartbeat, and register ``record`` if it has changed or the server does not know it."""
        identity = self._instance_parameters(service, record)
        if self._registered == (service, record):
            heartbeat = decode_response(await self._call(b"PUT", f"{INSTANCE}/beat", identity), _HeartbeatResponse)
            if heartbeat.code != UNKNOWN_INSTANCE:
                return

        ttl_ms = round(self._section.ttl_s * 1000)
        metadata = record.metadata | {
            "preserved.heart.beat.interval": str(ttl_ms // 2),
            "preserved.heart.beat.timeout": str(ttl_ms),
            "preserved.ip.delete.timeout": str(ttl_ms),
        }
        await self._post_instance(identity | {"weight": min(record.weight, NACOS_WEIGHT_MAX)}, metadata)
        self._registered = (service, record)

    async def _post_instance(self, parameters: dict[str, object], metadata: dict[str, str]) -> None:
        """Register an instance. Its metadata is shortened only after a refusal, since not every server has a limit."""
        fitted = _fit_metadata(metadata)
        allowed_statuses = () if fitted == metadata else (BAD_REQUEST,)
        whole = parameters | {"metadata": msgspec.json.encode(metadata)}
        response = await self._call(b"POST", INSTANCE, whole, allowed_statuses)
        if response.status == BAD_REQUEST:
            await self._call(b"POST", INSTANCE, parameters | {"metadata": msgspec.json.encode(fitted)})
            log.warn("this node's entry in Nacos omits some of its listeners' URLs, because its metadata was too long")

    async def withdraw(self) -> None:
        """Deregister this node's instance, if it is registered."""
        registered, self._registered = self._registered, None
        if registered is not None:
            await self._call(b"DELETE", INSTANCE, self._instance_parameters(*registered))

    async def read(self, key: str) -> bytes | None:
        """Return the configuration with the data ID ``key``, or None if it does not exist."""
        namespace = self._section.namespace
        if namespace == "public":
            namespace = ""  # Unlike its naming API, the configuration API of Nacos 2 knows it only by this ID.
        query = {"dataId": key, "group": self._group, "tenant": namespace}
        response = await self._call(b"GET", "/v1/cs/configs", query, allowed_statuses=(NOT_FOUND,))
        return None if response.status == NOT_FOUND else response.body

    async def close(self) -> None:
        """Close all connections."""
        await self._servers.close()

    def _service_parameters(self, service: str) -> dict[str, object]:
        return {"serviceName": f"{self._group}@@{service}", "namespaceId": self._section.namespace or "public"}

    def _instance_parameters(self, service: str, record: Record) -> dict[str, object]:
        host, port = host_and_port(record.address)
        cluster = self._section.cluster or DEFAULT_CLUSTER
        return self._service_parameters(service) | {
            "ip": host,
            "port": port,
            "clusterName": cluster,
            "ephemeral": "true",
        }

    async def _call(
        self, method: bytes, path: str, parameters: Mapping[str, object], allowed_statuses: Sequence[int] = ()
    ) -> FetchResponse:
        section = self._section
        if section.username and not self._token:
            login = {"username": section.username, "password": str(section.password)}
            self._token = decode_response(
                await self._request(b"POST", "/v1/auth/users/login", login), _Token
            ).access_token
        try:
            return await self._request(method, path, parameters, allowed_statuses)
        except Unavailable:
            self._token = ""  # it may have expired
            raise

    async def _request(
        self, method: bytes, path: str, parameters: Mapping[str, object], allowed_statuses: Sequence[int] = ()
    ) -> FetchResponse:
        token = {"accessToken": self._token} if self._token else {}
        if method != b"POST":
            return await self._servers.request(
                method, f"{path}?{urlencode({**parameters, **token})}", {}, allowed_statuses=allowed_statuses
            )

        # Metadata can exceed the server's limit on the length of a URL, and passwords must stay out of access logs.
        form_headers = {b"Content-Type": b"application/x-www-form-urlencoded"}
        target = f"{path}?{urlencode(token)}" if token else path
        return await self._servers.request(
            method, target, form_headers, urlencode(parameters).encode(), allowed_statuses
        )


def _fit_metadata(metadata: dict[str, str]) -> dict[str, str]:
    """Leave out listeners' URLs until Nacos accepts the metadata, each from the protocol that has the most."""
    fitted = dict(metadata)
    while sum(len(key) + len(value) for key, value in fitted.items()) > METADATA_TOTAL_CHARS_MAX:
        url_counts = {key: value.count(",") for key, value in reversed(fitted.items()) if key.startswith("clients_")}
        if not url_counts:
            break  # The rest is essential, and the server may have a higher limit.
        key = max(url_counts, key=url_counts.__getitem__)
        fitted[key] = fitted[key].rpartition(",")[0]
        if not fitted[key]:
            del fitted[key]
    return fitted
