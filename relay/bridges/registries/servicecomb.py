"""Service discovery with the Apache ServiceComb service center, through version 4 of its HTTP API.

A service name refers to all versions of the microservice with that name in the configured application. An instance is
renewed with heartbeats. Its properties may contain ``weight``, ``zone``, ``region`` and ``draining``.

Source: docs/openapi/v4.yaml in https://github.com/apache/servicecomb-service-center.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from relay.bridges.registries.base import (
    Instance,
    Record,
    RecordCatalog,
    SkippedEntries,
    record_at,
    to_instances,
)
from relay.bridges.registries.http_client import RegistryServers, decode_entries, decode_response
from relay.config.addresses import host_and_port
from relay.config.registry import Registry
from relay.errors import Unavailable
from relay.util.http_fetch import FetchResponse
from relay.wire._masked_repr import masked_repr

DEFAULT: Final = "default"
"""The default domain, project and application."""
VERSION: Final = "1.0.0"
"""The version of the microservices that relay creates."""
ENVIRONMENTS: Final = ("development", "testing", "acceptance", "production")
"""The environments that every service center accepts. ``registry.environment`` may be any text."""
BAD_REQUEST: Final = 400
NOT_FOUND_CODES: Final = ("400012", "400017")
"""The error codes for "no such microservice" and "no such instance". Both come with the HTTP status 400."""
MISSED_HEARTBEATS: Final = 3
HOST_NAME_MAX: Final = 64


class _DataCenter(msgspec.Struct, rename="camel"):
    region: str = ""
    available_zone: str = ""


class _Instance(msgspec.Struct, rename="camel"):
    endpoints: list[str] = []
    status: str = "UP"
    properties: dict[str, str] | None = None
    data_center_info: _DataCenter | None = None


class _Instances(msgspec.Struct):
    instances: list[msgspec.Raw] | None = None


class _CreatedService(msgspec.Struct, rename="camel"):
    service_id: str


class _CreatedInstance(msgspec.Struct, rename="camel"):
    instance_id: str


class _Error(msgspec.Struct, rename="camel"):
    error_code: str
    error_message: str = ""
    detail: str = ""


class _Token(msgspec.Struct):
    token: str

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class ServiceComb(RecordCatalog):
    """A ``RecordCatalog`` backed by a service center."""

    def __init__(self, section: Registry, servers: RegistryServers) -> None:
        self._section = section
        self._servers = servers
        self._skipped = SkippedEntries()
        self._application = section.group or DEFAULT
        self._token = ""
        self._path = ""
        """The path of this node's instance, or "" if it is not registered."""
        self._properties: dict[str, str] = {}

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        """List the instances whose status is ``UP``.

        An instance may have several endpoints. If ``port_name`` is given, the first endpoint with that URL scheme is
        used.
        """
        return to_instances(await self.records(service, port_name))

    async def records(self, service: str, scheme: str = "") -> list[Record]:
        """List the instances that are ``UP``, in this node's environment or in none, with their properties."""
        entries = await self._find_instances(service, environment="")
        if self._section.environment in ENVIRONMENTS:
            entries += await self._find_instances(service, self._section.environment)
        rows = decode_entries(entries, _Instance, service, self._skipped)
        records = [_to_record(row, scheme) for row in rows if row.status == "UP"]
        return [record for record in records if record is not None]

    async def _find_instances(self, service: str, environment: str) -> list[msgspec.Raw]:
        query = urlencode({"appId": self._application, "serviceName": service, "version": "0+", "env": environment})
        response = await self._call_if_exists(b"GET", f"/instances?{query}")
        if response is None:
            return []
        return decode_response(response, _Instances).instances or []

    async def register_record(self, service: str, record: Record) -> None:
        """Send a heartbeat, and update any properties that changed.

        Register ``record`` if the server does not know it.
        """
        properties = {"weight": str(record.weight)} | record.metadata
        if not self._path or await self._call_if_exists(b"PUT", f"{self._path}/heartbeat") is None:
            self._path = await self._create(service, record.address, properties)
        elif properties != self._properties:
            await self._call(b"PUT", f"{self._path}/properties", {"properties": properties})
        self._properties = properties

    async def withdraw(self) -> None:
        """Deregister this node's instance, if it is registered."""
        path, self._path = self._path, ""
        if path:
            await self._call_if_exists(b"DELETE", path)

    async def close(self) -> None:
        """Close all connections."""
        await self._servers.close()

    async def _create(self, service: str, address: str, properties: dict[str, str]) -> str:
        """Register an instance and return its path.

        The microservice is created first. If it already exists, the server simply returns its ID.
        """
        microservice = {"appId": self._application, "serviceName": service, "version": VERSION}
        created = decode_response(
            await self._call(b"POST", "/microservices", {"service": microservice}), _CreatedService
        )

        path = f"/microservices/{quote(created.service_id, safe='')}/instances"
        # By default, the server raises a shorter interval, so that it lists a dead node for at least 20 seconds.
        interval_s = math.ceil(self._section.ttl_s / (MISSED_HEARTBEATS + 1))
        instance = {
            "hostName": host_and_port(address)[0][:HOST_NAME_MAX],
            "endpoints": [f"tcp://{address}"],
            "status": "UP",
            "properties": properties,
            "healthCheck": {"mode": "push", "interval": interval_s, "times": MISSED_HEARTBEATS},
        }
        id_ = decode_response(await self._call(b"POST", path, {"instance": instance}), _CreatedInstance).instance_id
        return f"{path}/{quote(id_, safe='')}"

    async def _call_if_exists(self, method: bytes, path: str) -> FetchResponse | None:
        """Make a request, and return None if its microservice or instance does not exist."""
        response = await self._call(method, path, allowed_statuses=(BAD_REQUEST,))
        if response.status != BAD_REQUEST:
            return response
        error = decode_response(response, _Error)
        if error.error_code not in NOT_FOUND_CODES:
            raise Unavailable(f"ServiceComb: error {error.error_code}, {error.detail or error.error_message!r}")
        return None

    async def _call(
        self, method: bytes, path: str, body: object = None, allowed_statuses: Sequence[int] = ()
    ) -> FetchResponse:
        section = self._section
        headers = {b"X-Domain-Name": DEFAULT.encode(), b"Content-Type": b"application/json"}
        if section.username and not self._token:
            login = {"name": section.username, "password": str(section.password)}
            self._token = decode_response(
                await self._servers.request(b"POST", "/v4/token", headers, login), _Token
            ).token
        if self._token:
            headers[b"Authorization"] = f"Bearer {self._token}".encode()

        target = f"/v4/{section.namespace or DEFAULT}/registry{path}"
        try:
            return await self._servers.request(method, target, headers, body, allowed_statuses)
        except Unavailable:
            self._token = ""  # it may have expired
            raise


def _to_record(row: _Instance, scheme: str) -> Record | None:
    center = row.data_center_info or _DataCenter()
    location = {name: value for name, value in (("zone", center.available_zone), ("region", center.region)) if value}
    metadata = location | (row.properties or {})
    endpoint = next((url for url in row.endpoints if not scheme or url.startswith(f"{scheme}://")), "")
    try:
        parts = urlsplit(endpoint if "//" in endpoint else f"//{endpoint}")
        return record_at(parts.hostname or "", parts.port or 0, int(metadata.get("weight", 1)), metadata)
    except ValueError:
        return None
