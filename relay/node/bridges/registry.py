"""Connects the node to a service registry.

The node uses the registry to discover other nodes and external services, and polls it for configuration.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec import structs
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.bridges.registries.base import DocumentCatalog, Poller, ServiceCatalog, ServiceDirectory, servers_of
from relay.bridges.registries.http_client import RegistryHttpClient, RegistryServers, load_tls_context
from relay.bridges.registries.kubernetes import Kubernetes
from relay.bridges.registries.node_discovery import CatalogNodeDiscovery
from relay.bridges.registries.servicecomb import ServiceComb
from relay.bridges.services.http_client import HttpServiceClient
from relay.bridges.services.provider import ServiceClient, ServiceProvider
from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config.registry import ACCOUNT, OutsideService, Registry
from relay.errors import ConfigError, Unavailable
from relay.interfaces import IRegistry
from relay.node.bridges.client_addresses import client_addresses
from relay.node.bridges.remote_config import KEY_VALUE_CATALOGS, RemoteConfig
from relay.node.config_sources.capacity import readable_bytes_max
from relay.node.core import CoreService
from relay.node.health import HealthService
from relay.node.listeners import ListenersService
from relay.node.service import NodeService, NodeServices
from relay.util.reactor_interface import IReactor

log = Logger()

POLLING_DESCRIPTION: Final = "polling the registry for configuration"


class RegistryService(NodeService):
    """Uses a service registry. Runs when the ``registry`` section is configured."""

    def __init__(self, node: NodeServices) -> None:
        section = node.config.registry
        assert section is not None
        self._node = node
        self._section = section
        self._reactor = reactor = node.reactor
        has_sources = any(not source.directory for source in node.config.config_sources)
        bytes_max = readable_bytes_max(section) if has_sources else section.answer_bytes_max
        self._catalog = catalog = catalog_for(structs.replace(section, answer_bytes_max=bytes_max), reactor)

        hub = node[CoreService].hub
        self._providers = []
        for service in section.services:
            directory = _directory_for(service, section, catalog)
            provider = ServiceProvider(service, section, directory, create_service_client(service, reactor), reactor)
            for procedure in service.procedures:
                if procedure.name in hub.local_providers:
                    raise ConfigError(
                        f"registry.services: {procedure.name} is already provided by a handler or another service"
                    )
            hub.add_local_providers({procedure.name: provider for procedure in service.procedures})
            self._providers.append(provider)
        self.collectors = (ServiceCollector(self._providers),)

        self._config_poller: Poller | None = None
        if section.config_key and node.config_file is not None:  # Secondary workers have no file.
            source = RemoteConfig(section, node.config.data, catalog, node.config_file.reload)  # type: ignore[arg-type]  # checked
            self._config_poller = Poller(POLLING_DESCRIPTION, source.poll, section.look_s, reactor)

    def node_discovery(self, name: str) -> IRegistry:
        """Return the discovery backend for the mesh or cluster called ``name``."""
        return CatalogNodeDiscovery(self._section, self._catalog, name, _RegisteredState(self._node), self._reactor)

    def documents(self) -> DocumentCatalog:
        """Return the registry's keys. Only etcd and Consul have these."""
        assert isinstance(self._catalog, DocumentCatalog)
        return self._catalog

    def startService(self) -> None:
        """Start polling the registry."""
        super().startService()
        for provider in self._providers:
            provider.start()
        if self._config_poller is not None:
            self._config_poller.start()

    def drain(self) -> None:
        """Stop polling for configuration changes."""
        if self._config_poller is not None:
            self._config_poller.stop()

    def stopService(self) -> Deferred[None]:
        """Deregister this node and close the connections."""
        super().stopService()
        self.drain()
        return Deferred.fromCoroutine(self._leave())

    async def _leave(self) -> None:
        for provider in self._providers:
            await provider.stop()
        try:
            await self._catalog.withdraw()
        except Unavailable as error:
            log.warn("deregistering failed; the entry expires after registry.ttl_s: {error}", error=str(error))
        await self._catalog.close()


class _RegisteredState:
    """The ``NodeState`` of this node. It asks services that start later than the registry."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node

    def is_draining(self) -> bool:
        health = self._node[HealthService]
        if not health.running:
            return self._node.config.offline or self._node.is_draining
        return health.state() in ("draining", "unready")  # A node that is only starting holds its clients briefly.

    def client_addresses(self, host: str) -> dict[str, tuple[str, ...]]:
        config = self._node.config
        services = self._node[ListenersService].listening.values()
        return client_addresses(
            [(service.listener_context.listener, service.port()) for service in services],
            host,
            is_host_configured=config.registry is not None and bool(config.registry.host),
            announced=config.addresses,
        )


def catalog_for(section: Registry, reactor: IReactor, account: str = ACCOUNT) -> ServiceCatalog:
    """Create the client for the configured kind of registry.

    Args:
        account: The directory of the pod's Kubernetes service account.

    Raises:
        ConfigError: If the CA certificates cannot be loaded.
    """
    if section.kind == "zookeeper":
        from relay.bridges.registries.zookeeper import ZooKeeper  # imported lazily: requires kazoo

        return ZooKeeper(section, reactor)

    ca = section.ca
    pod_ca = os.path.join(account, "ca.crt")
    if not ca and section.kind == "kubernetes" and os.path.exists(pod_ca):
        ca = pod_ca
    client = RegistryHttpClient(
        reactor, load_tls_context(ca, "registry.ca"), section.timeout_s, section.answer_bytes_max
    )
    servers = RegistryServers(servers_of(section, os.environ), client.send, client.close)

    if section.kind == "kubernetes":
        return Kubernetes(section, servers, Path(account))
    if section.kind == "servicecomb":
        return ServiceComb(section, servers)
    return KEY_VALUE_CATALOGS[section.kind](section, servers)


def _directory_for(service: OutsideService, section: Registry, catalog: ServiceCatalog) -> ServiceDirectory:
    for integration in BUILTIN_INTEGRATIONS:
        directory = integration.service_directory(service, section, catalog)
        if directory is not None:
            return directory
    return catalog


def create_service_client(service: OutsideService, reactor: IReactor) -> ServiceClient:
    """Create the client for an external service. Raise ``ConfigError`` if its CA cannot be loaded."""
    protocols = (b"h2",) if service.protocol == "grpc" else ()
    tls = load_tls_context(service.ca, "registry.services.ca", protocols)
    if service.protocol == "grpc":
        from relay.bridges.services.grpc_client import GrpcServiceClient  # imported lazily: requires h2

        return GrpcServiceClient(service, tls, reactor)
    if service.protocol == "rpcx":
        from relay.bridges.services.rpcx_client import RpcxServiceClient  # only needed with rpcx

        return RpcxServiceClient(service, tls, reactor)
    return HttpServiceClient(RegistryHttpClient(reactor, tls, service.timeout_s, service.reply_bytes_max), service.tls)


class ServiceCollector(Collector):
    """Collects the metrics of external services."""

    def __init__(self, providers: list[ServiceProvider]) -> None:
        self._providers = providers

    def collect(self) -> Iterator[Metric]:
        """Yield the instance and call counts."""
        instances = GaugeMetricFamily(
            "relay_service_instances", "Instances of an external service.", labels=["service", "state"]
        )
        calls = CounterMetricFamily(
            "relay_service_calls", "Calls to an external service, by outcome.", labels=["service", "outcome"]
        )

        for provider in self._providers:
            usable = len(provider.instances.usable())
            instances.add_metric([provider.name, "usable"], usable)
            instances.add_metric([provider.name, "unusable"], len(provider.instances.by_address) - usable)
            for outcome, count in provider.outcomes.items():
                calls.add_metric([provider.name, outcome], count)
        yield from (instances, calls)
