"""Lists the node's services in start-up order. To add a service, write its module and list it here."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from relay.compat.registry import integrations_for
from relay.config import Config
from relay.node.admin import AdminService
from relay.node.admission import AdmissionService
from relay.node.auth import AuthService
from relay.node.bridges.tracing import TracingService
from relay.node.bridges.webhooks import WebhookService
from relay.node.core import CoreService
from relay.node.data_layout import has_other_nodes, is_replicated
from relay.node.handlers import HandlerService
from relay.node.health import HealthService
from relay.node.listeners import ListenersService
from relay.node.local_keys.service import LocalKeyValueService
from relay.node.nat.direct import DirectPathService
from relay.node.nat.files import FileService
from relay.node.nat.proxy.service import ProxyService
from relay.node.nat.tunnels.service import TunnelService
from relay.node.service import NodeService
from relay.node.storage import StorageService

if TYPE_CHECKING:
    from relay.node.workers.identity import WorkerIdentity


def service_classes(config: Config, worker: WorkerIdentity | None = None) -> Iterator[type[NodeService]]:
    """Yield the service classes that ``config`` needs.

    Services are created and started in this order, and stopped in reverse. A service may use any service that comes
    before it.

    Args:
        worker: This process's worker identity, or None in a single-process node.
    """
    # Optional services are imported only if they are configured.
    if config.log.syslog is not None or config.log.otlp is not None:
        from relay.node.bridges.log_export import LogExportService

        yield LogExportService
    yield StorageService
    if config.redis is not None:
        from relay.node.redis.storage import RedisStorageService

        yield RedisStorageService
    yield CoreService
    if config.redis is not None:
        from relay.node.redis.messaging import RedisService

        yield RedisService
    yield AuthService
    if config.store.kind == "redis":
        from relay.node.redis.state import RedisStateService

        yield RedisStateService
    yield WebhookService
    yield from _networking_services(config, worker)
    if config.cluster is None and config.store.kind != "redis":
        yield LocalKeyValueService
    if config.http_hooks:
        from relay.node.http_hooks import HttpHookService

        yield HttpHookService
    yield HandlerService
    yield DirectPathService
    yield ProxyService
    yield TunnelService
    yield FileService
    yield AdmissionService
    for integration in integrations_for(config):
        yield from integration.services(config)
    if config.rooms.classes:
        from relay.node.rooms import RoomService

        yield RoomService
    if worker is not None:
        from relay.node.workers.connection_counts import ConnectionCountService

        yield ConnectionCountService
    yield TracingService
    yield HealthService
    yield AdminService
    yield ListenersService
    if worker is not None and not worker.number:
        from relay.node.workers.supervisor import WorkerSupervisor

        yield WorkerSupervisor


def _networking_services(config: Config, worker: WorkerIdentity | None) -> Iterator[type[NodeService]]:
    """Yield the services that connect this process to other workers, nodes and external systems."""
    if config.registry is not None:
        from relay.node.bridges.registry import RegistryService

        yield RegistryService
    if config.cluster is not None and not (worker and worker.number):
        from relay.node.cluster.service import ClusterNodeService

        yield ClusterNodeService
    if config.mesh is not None:
        from relay.node.cluster.mesh import MeshService

        yield MeshService
    if worker is not None:
        from relay.node.workers.health import WorkerHealthService
        from relay.node.workers.links import WorkerLinkService
        from relay.node.workers.shared_state import SharedStateService

        yield WorkerLinkService
        yield WorkerHealthService
        yield SharedStateService
        if not is_replicated(config) and config.store.kind != "redis":
            from relay.node.workers.wills import WorkerWillService

            yield WorkerWillService
    if config.bus is not None:
        from relay.node.bridges.bus import BusService

        yield BusService
    if has_other_nodes(config) and config.store.kind != "redis":
        from relay.node.bridges.webhook_handover import WebhookHandoverService

        yield WebhookHandoverService
    if config.bridges:
        from relay.node.bridges.brokers import BridgeService

        yield BridgeService
