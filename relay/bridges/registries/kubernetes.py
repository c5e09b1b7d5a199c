"""Service discovery with Kubernetes, by reading a service's EndpointSlices. Kubernetes registers the pods itself.

An endpoint with unspecified conditions counts as ready and not terminating.

Source: https://kubernetes.io/docs/reference/kubernetes-api/service-resources/endpoint-slice-v1/.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from relay.bridges.registries.base import Instance, instance_at
from relay.bridges.registries.http_client import RegistryServers, decoded
from relay.config.registry import Registry
from relay.errors import Unavailable

READY, TERMINATING, UNUSABLE = range(3)
"""The states of an endpoint, best first. A ``TERMINATING`` endpoint is still serving."""


class _Conditions(msgspec.Struct):
    ready: bool | None = None
    serving: bool | None = None
    terminating: bool | None = None


class _Target(msgspec.Struct):
    uid: str = ""
    name: str = ""


class _Endpoint(msgspec.Struct):
    addresses: list[str]
    conditions: _Conditions = msgspec.field(default_factory=_Conditions)
    zone: str | None = None
    target: _Target = msgspec.field(name="targetRef", default_factory=_Target)


class _Port(msgspec.Struct):
    name: str | None = None
    port: int | None = None


class _Slice(msgspec.Struct):
    endpoints: list[_Endpoint] | None = None
    ports: list[_Port] | None = None


class _Slices(msgspec.Struct):
    items: list[_Slice]


class Kubernetes:
    """A ``ServiceCatalog`` backed by the Kubernetes API.

    Args:
        closed: Closes the connections of ``servers``.
        account: The service account directory, with the pod's token and namespace.
    """

    def __init__(
        self, section: Registry, servers: RegistryServers, closed: Callable[[], Awaitable[None]], account: Path
    ) -> None:
        self._section = section
        self._servers = servers
        self._closed = closed
        self._account = account

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        """List the service's pods, once each. A dual-stack pod is listed with its IPv4 address.

        A pod that is not ready is reported as draining. Other relay nodes still connect to such a pod, but it is not
        sent any calls. If no pod is ready, calls go to the terminating pods that are still serving.
        """
        namespace = self._section.namespace or self._of_pod("namespace")
        token = str(self._section.token) or self._of_pod("token")  # read each time, because it is rotated
        path = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        query = f"?labelSelector=kubernetes.io%2Fservice-name%3D{service}"
        answer = await self._servers.request(b"GET", path + query, {b"Authorization": f"Bearer {token}".encode()})
        found: list[tuple[int, str, Instance]] = []
        for each in decoded(answer, _Slices).items:
            port = next((port.port for port in each.ports or () if not port_name or port.name == port_name), 0)
            for end in each.endpoints or ():
                instance = instance_at(end.addresses[0] if end.addresses else "", port or 0, zone=end.zone or "")
                if instance is not None:
                    pod = end.target.uid or end.target.name or instance.address
                    found.append((_state(end.conditions), pod, instance))
        # A pod appears once for each address family, and may appear in two slices while it moves between them.
        found.sort(key=lambda each: (each[0], each[2].address.startswith("[")))
        usable = min(found[0][0], TERMINATING) if found else READY
        pods: dict[str, Instance] = {}
        for state, pod, instance in found:
            pods.setdefault(pod, msgspec.structs.replace(instance, draining=state != usable))
        return list(pods.values())

    async def register(self, service: str, instance: Instance) -> None:
        """Do nothing; Kubernetes registers the pod."""

    async def withdraw(self) -> None:
        """Do nothing; Kubernetes deregisters the pod."""

    async def close(self) -> None:
        """Close all connections."""
        await self._closed()

    def _of_pod(self, name: str) -> str:
        try:
            return (self._account / name).read_text("latin-1").strip()
        except OSError as error:
            raise Unavailable(f"{error.filename}: {error.strerror}; outside a pod set registry.{name}") from None


def _state(conditions: _Conditions) -> int:
    if conditions.terminating:
        return TERMINATING if conditions.serving else UNUSABLE
    return UNUSABLE if conditions.ready is False else READY
