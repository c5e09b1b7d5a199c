"""Service discovery with Kubernetes, by reading a service's EndpointSlices. Kubernetes registers the pods itself.

An endpoint with unspecified conditions counts as ready and not terminating.

Source: https://kubernetes.io/docs/reference/kubernetes-api/service-resources/endpoint-slice-v1/.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from relay.bridges.registries.base import Instance, SkippedEntries, instance_at
from relay.bridges.registries.http_client import RegistryServers, decode_entries, decode_response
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
    items: list[msgspec.Raw]


class _Candidate(NamedTuple):
    state: int
    pod: str
    instance: Instance


class Kubernetes:
    """A ``ServiceCatalog`` backed by the Kubernetes API.

    Args:
        account: The service account directory, with the pod's token and namespace.
    """

    def __init__(self, section: Registry, servers: RegistryServers, account: Path) -> None:
        self._section = section
        self._servers = servers
        self._skipped = SkippedEntries()
        self._account = account

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        """List the service's pods, once each. A dual-stack pod is listed with its IPv4 address.

        A pod that is not ready is reported as draining. Other relay nodes still connect to such a pod, but it is not
        sent any calls. If no pod is ready, calls go to the terminating pods that are still serving.
        """
        namespace = self._section.namespace or self._read_account_file("namespace")
        token = str(self._section.token) or self._read_account_file("token")  # read each time, because it is rotated
        path = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        query = f"?labelSelector=kubernetes.io%2Fservice-name%3D{service}"
        response = await self._servers.request(b"GET", path + query, {b"Authorization": f"Bearer {token}".encode()})
        slices = decode_entries(decode_response(response, _Slices).items, _Slice, service, self._skipped)
        candidates = list(_candidates_in(slices, port_name))

        # A pod appears once for each address family, and may appear in two slices while it moves between them.
        candidates.sort(key=lambda candidate: (candidate.state, candidate.instance.address.startswith("[")))
        usable_state = min(candidates[0].state, TERMINATING) if candidates else READY
        pods: dict[str, Instance] = {}
        for state, pod, instance in candidates:
            pods.setdefault(pod, msgspec.structs.replace(instance, draining=state != usable_state))
        return list(pods.values())

    async def register(self, service: str, instance: Instance) -> None:
        """Do nothing; Kubernetes registers the pod."""

    async def withdraw(self) -> None:
        """Do nothing; Kubernetes deregisters the pod."""

    async def close(self) -> None:
        """Close all connections."""
        await self._servers.close()

    def _read_account_file(self, name: str) -> str:
        try:
            return (self._account / name).read_text("latin-1").strip()
        except OSError as error:
            raise Unavailable(f"{error.filename}: {error.strerror}; outside a pod set registry.{name}") from None


def _candidates_in(slices: list[_Slice], port_name: str) -> Iterator[_Candidate]:
    for endpoint_slice in slices:
        ports = endpoint_slice.ports or ()
        number = next((port.port for port in ports if not port_name or port.name == port_name), 0)
        for endpoint in endpoint_slice.endpoints or ():
            host = endpoint.addresses[0] if endpoint.addresses else ""
            instance = instance_at(host, number or 0, zone=endpoint.zone or "")
            if instance is not None:
                pod = endpoint.target.uid or endpoint.target.name or instance.address
                yield _Candidate(_state_of(endpoint.conditions), pod, instance)


def _state_of(conditions: _Conditions) -> int:
    if conditions.terminating:
        return TERMINATING if conditions.serving else UNUSABLE
    return UNUSABLE if conditions.ready is False else READY
