"""Lists the node's services in start-up order. To add a service, write its module and list it here."""

from __future__ import annotations

from collections.abc import Iterator

from relay.compat.registry import integrations_for
from relay.config import Config
from relay.node.admin import AdminService
from relay.node.admission import AdmissionService
from relay.node.application_start import ApplicationStartService
from relay.node.bridges.tracing import TracingService
from relay.node.bridges.webhooks import WebhookService
from relay.node.capacity import CapacityService
from relay.node.charts import ChartService
from relay.node.deployment import Deployment, choose_deployment
from relay.node.handlers import HandlerService
from relay.node.health import HealthService
from relay.node.hooks import HookService
from relay.node.in_process.service import InProcessService
from relay.node.listeners import ListenersService
from relay.node.nat.direct import DirectPathService
from relay.node.nat.files import FileService
from relay.node.nat.proxy.service import ProxyService
from relay.node.nat.tunnels.service import TunnelService
from relay.node.restart_wait import RestartWaitService
from relay.node.service import NodeService
from relay.node.singletons.service import SingletonService
from relay.node.threads import ThreadService


def service_classes(config: Config, deployment: Deployment | None = None) -> Iterator[type[NodeService]]:
    """Yield the service classes that ``config`` needs.

    Services are created and started in this order, and stopped in reverse. A service may use any service that comes
    before it.

    Args:
        deployment: The default is that of ``config``, in a single process.
    """
    deployment = deployment or choose_deployment(config)
    yield ThreadService
    # Optional services are imported only if they are configured.
    if config.log.syslog is not None or config.log.otlp is not None:
        from relay.node.bridges.log_export import LogExportService

        yield LogExportService
    yield from deployment.core_services()
    yield WebhookService
    if config.registry is not None:
        from relay.node.bridges.registry import RegistryService

        yield RegistryService
    yield from deployment.link_services()
    if config.bridges:
        from relay.node.bridges.brokers import BridgeService

        yield BridgeService
    yield from deployment.key_services
    yield CapacityService
    yield HookService
    yield InProcessService
    yield HandlerService
    if config.components:
        from relay.node.in_process.components import ComponentService

        yield ComponentService
    yield DirectPathService
    yield ProxyService
    yield TunnelService
    yield FileService
    yield AdmissionService
    yield RestartWaitService
    for integration in integrations_for(config):
        yield from integration.services(config)
    if config.rooms.classes:
        from relay.node.rooms import RoomService

        yield RoomService
    yield from deployment.process.counting_services
    yield TracingService
    yield ApplicationStartService
    yield HealthService
    yield ChartService
    yield AdminService
    yield ListenersService
    yield from deployment.process.supervisor_services
    if config.config_sources:
        from relay.node.config_sources.service import ConfigSourceService

        yield ConfigSourceService
    yield SingletonService
