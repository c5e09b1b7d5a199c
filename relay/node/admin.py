"""The service that sets up the admin API, its authentication and the metrics endpoint."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import attrs
from twisted.logger import LogEvent, PredicateResult

from relay.admin.auth import SOURCE, ApiKeyAuthenticator
from relay.admin.fanout.coordinator import FanoutCoordinator
from relay.admin.fanout.remote_requests import RemoteRequestHandler
from relay.admin.handlers._bridges import BridgeOperations
from relay.admin.handlers._jobs import JobOperations
from relay.admin.handlers._problems import ProblemOperations
from relay.admin.handlers._retained import RetainedOperations
from relay.admin.handlers._schedules import ScheduleOperations
from relay.admin.handlers.application import ApplicationOperations, DescriptionOperation
from relay.admin.handlers.channels import ChannelOperations
from relay.admin.handlers.cluster import ClusterOperations
from relay.admin.handlers.config import ConfigOperations
from relay.admin.handlers.documents import DocumentOperations
from relay.admin.handlers.drain import DrainOperations
from relay.admin.handlers.keys import KeyOperations
from relay.admin.handlers.loggers import LoggerOperations
from relay.admin.handlers.messages import MessageOperations
from relay.admin.handlers.node import NodeOperations
from relay.admin.handlers.procedures import ProcedureOperations
from relay.admin.handlers.profiles import ProfileOperations
from relay.admin.handlers.queues import QueueOperations
from relay.admin.handlers.realm_deletion import RealmDeletion
from relay.admin.handlers.realm_list import RealmListOperation
from relay.admin.handlers.restart import RestartOperation
from relay.admin.handlers.revocations import RevocationOperations
from relay.admin.handlers.rooms import RoomOperations
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.handlers.sessions import SessionOperations
from relay.admin.handlers.tokens import TokenOperations
from relay.admin.handlers.traces import TraceOperations
from relay.admin.handlers.users import UserOperations
from relay.admin.handlers.webhooks import WebhookOperations
from relay.admin.metrics import CollectAll, MetricsEndpoint
from relay.admin.monitoring.log_buffer import LogBuffer
from relay.admin.monitoring.rejection_log import RejectionLog
from relay.admin.rest.api import RestApi
from relay.admin.rpc import add_procedures
from relay.admin.schema.catalog import PREFIX
from relay.config import Config
from relay.core.auth.chain import allows_anonymous, external_credential_setting
from relay.core.collaborators import HubCollaborators
from relay.core.queues.overdue import OverdueScanner
from relay.core.rpc.local_access import AnonymousLocalGuard
from relay.node.admission import AdmissionService
from relay.node.application_metrics import ApplicationMetrics
from relay.node.application_start import ApplicationStartService
from relay.node.application_view import ApplicationView
from relay.node.auth import AuthService
from relay.node.bridges.webhooks import WebhookService
from relay.node.charts import ChartService
from relay.node.config_view import list_settings
from relay.node.core import CoreService
from relay.node.health import HealthService
from relay.node.in_process.following import ChannelFollower
from relay.node.in_process.service import InProcessService
from relay.node.service import NodeService, NodeServices
from relay.node.storage import StorageService

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

    from relay.admin.schema._bridges import BridgeShown
    from relay.config.config_sources import ConfigSource
    from relay.core.rooms.manager import RoomManager
    from relay.keys.kv.state import KeyValueState


class AdminService(NodeService):
    """Registers all admin operations and exposes them over HTTP and as ``$admin.…`` procedures.

    Attributes:
        api: The REST API, served by HTTP listeners.
        metrics: The ``/metrics`` endpoint, served by HTTP listeners.
        log_buffer: A log observer that keeps recent events for the API. The code that owns the process must install it.
    """

    def __init__(self, node: NodeServices) -> None:
        config = node.config
        core = node[CoreService]
        gate = node[AdmissionService].admission
        dispatcher = core.dispatcher
        hub = core.hub
        requester = RouterRequester(core.hub)
        self._core = core

        cluster = node.deployment.cluster_backend(node)
        has_workers = False
        first_worker_node = 0
        if node.worker is not None:
            has_workers = True
            first_worker_node = node.worker.primary_process
        self._fanout = FanoutCoordinator(
            hub,
            config.api,
            lambda: () if cluster is None else cluster.members(),
            first_worker_node,
            lambda: 0 if cluster is None else cluster.leader(),
            node.deployment.groups_workers,
            cluster_status=lambda: dispatcher.execute_by_name("cluster.status", {}, ""),
        )
        dispatcher.set_remote_dispatcher(self._fanout)
        self._remote_requests = RemoteRequestHandler(dispatcher, has_workers)

        # Each of these objects registers its operations with the dispatcher.
        MessageOperations(dispatcher, hub, core.router, requester)
        auth = node[AuthService]
        problems = node[HealthService].current_problems
        revocations = RevocationOperations(
            dispatcher, hub, core.sessions, auth.revocation_sync, auth.token_lifetime_s, problems
        )
        channels = ChannelOperations(
            dispatcher,
            hub,
            core.router,
            core.sessions.memberships,
            requester,
            node.history_catalogs,
            revocations.remove_from_channel,
        )
        queues = QueueOperations(dispatcher, hub, core.router.queues, requester)
        JobOperations(dispatcher, core.router.queues, requester)
        ScheduleOperations(dispatcher, hub)
        RetainedOperations(dispatcher, hub, core.router, requester)
        KeyOperations(dispatcher, hub, node.open_keys)
        is_read_only = partial(_is_read_only_document, node.config.config_sources)
        DocumentOperations(dispatcher, core.router, requester, node.open_keys, is_read_only)
        self._samplers = channels.activity, queues.activity, OverdueScanner(core.router.queues.registry)
        SessionOperations(dispatcher, hub, core.sessions, auth.cookies)
        UserOperations(dispatcher, hub, core.router, core.sessions.memberships)
        RealmListOperation(dispatcher, hub, core.router, node.history_catalogs)
        RealmDeletion(dispatcher, hub, core.router, core.sessions.memberships, requester, node.history_catalogs)
        ProcedureOperations(dispatcher, hub, core.application.plugin_by_procedure)
        view = ApplicationView(node)
        ApplicationOperations(
            dispatcher, hub.clock, view.describe_parts, core.errors, core.host.running, core.prefix, view.worker
        )
        DescriptionOperation(dispatcher, core.application.methods_by_procedure())
        ChannelFollower(dispatcher, hub, node[InProcessService])
        RoomOperations(dispatcher, hub, _room_manager(node))
        WebhookOperations(dispatcher, node[WebhookService])
        BridgeOperations(dispatcher, hub.clock, _bridge_describer(node))
        ProblemOperations(dispatcher, node[HealthService].ended_problems)
        ClusterOperations(dispatcher, cluster, node[HealthService].summary)
        TokenOperations(dispatcher, lambda: node.config.auth.jwt, auth.identify_token, hub.unix_time)
        self._traces = TraceOperations(dispatcher, hub, config.api, self._fanout)
        ConfigOperations(dispatcher, lambda: list_settings(node.config), node.config_file, lambda: node.config.auth.jwt)
        RestartOperation(dispatcher, node.restart)

        self.log_buffer = LogBuffer(config.api.log_lines_max, self._passes_level_filter, core.secrets.mask)
        self._levels = node.log_levels
        LoggerOperations(dispatcher, node.log_levels, node.reactor, hub.unix_time)
        DrainOperations(dispatcher, gate)
        self._profiles = ProfileOperations(dispatcher, node.reactor, 0 if node.worker is None else node.worker.number)

        refusals = self.refusals = RejectionLog(hub.unix_time, config.api.refusals_max, hub.clock)
        dispatcher.rejections = refusals
        hub.on_refused = refusals.request
        gate.on_closed = refusals.connection
        gate.on_rejected = refusals.arrival
        listeners = core.listener_contexts
        operations = NodeOperations(
            dispatcher,
            gate,
            core.node_id,
            lambda: {name: (context.listener, context.open) for name, context in listeners.items()},
            lambda: node.is_draining or gate.draining.is_active,
            refusals,
            self.log_buffer,
            node[ChartService].recorder.departed_runs,
            plugin_procedures=core.application.plugin_by_procedure,
            has_application=bool(core.plugins or config.components),
            starting=lambda: node.is_restarting or node[ApplicationStartService].is_starting,
        )
        self._time_series = operations.time_series

        add_procedures(core.application, dispatcher, auth.api_keys)
        hub.add_local_providers(core.application.providers())
        self._install_guard(config)

        keys = ApiKeyAuthenticator(
            config.api,
            hub.wheel,
            node.without_config_file,
            refusals.record_invalid_key,
            auth.identify_token,
            hub.unix_time,
            node.collaborators().peer_requests,
            auth.revocations.is_token_revoked,
            auth.catch_up.check_login,
            lambda: hub.remote_nodes is not None and not hub.remote_nodes.startup.is_finished,
        )
        core.sessions.rights.reviewers[SOURCE] = keys.review
        self.api = RestApi(
            dispatcher, keys, config.api.request_bytes_max, lambda: {each.listener.realm for each in listeners.values()}
        )

        collect_all = _metrics_source(node, lambda: self.metrics.families())
        self.metrics: MetricsEndpoint = MetricsEndpoint(
            gate, self._listener_counts, node[StorageService].stores.statistics, collect_all
        )
        for collector in node.collectors():
            self.metrics.add(collector)

    def collaborators(self, collected: HubCollaborators) -> HubCollaborators:
        return attrs.evolve(collected, remote_admin=self._remote_requests)

    def reconfigure(self, config: Config) -> None:
        """Apply new API keys, access rules, log levels and buffer sizes."""
        self._install_guard(config)
        self.api.keys.configure(config.api)
        self._fanout.configure(config.api)
        self._traces.configure(config.api)
        self._levels.configure(config.log)
        self.log_buffer.resize(config.api.log_lines_max)
        self.refusals.resize(config.api.refusals_max)

    def tick(self, now_s: float) -> None:
        """Sample the statistics that the console shows, remove expired log level overrides, and copy logins."""
        self.api.keys.tick()
        self._levels.expire(now_s)
        self._time_series.record()
        for sampler in self._samplers:
            sampler.tick(now_s)

    def drain(self) -> None:
        """End a running profile, so that its caller gets an answer and the node need not wait for it."""
        self._profiles.finish()

    def stopService(self) -> None:
        """End a running profile, if the node stops without draining."""
        super().stopService()
        self._profiles.finish()

    def _install_guard(self, config: Config) -> None:
        self._core.hub.system_procedure_guards[PREFIX] = AnonymousLocalGuard(
            PREFIX, allows_anonymous(config.auth, not external_credential_setting(config), self._core.plugins)
        )

    def _passes_level_filter(self, event: LogEvent) -> bool:
        return self._levels(event) is not PredicateResult.no

    def _listener_counts(self) -> Iterable[tuple[str, dict[str, int]]]:
        for name, context in self._core.listener_contexts.items():
            yield name, {"unknown": context.unknown, "timeout": context.expired, "refused": context.refused}


def _metrics_source(node: NodeServices, families: Callable[[], Iterable[Metric]]) -> CollectAll | None:
    """Return the function that collects everything in ``/metrics``, or None if that is only ``families``."""
    application = None
    if node.config.handlers.export_metrics:
        worker = None if node.worker is None else node.worker.number
        application = ApplicationMetrics(node.reactor, node[CoreService].errors, worker)

    if node.worker is not None:
        from relay.node.workers.metrics import MetricsAggregator

        return MetricsAggregator(node, families, application).collect_all
    if application is None:
        return None

    async def collect_all() -> Iterable[Metric]:
        report = await application.collect()
        return application.merge(list(families()), [report])

    return collect_all


def _room_manager(node: NodeServices) -> RoomManager | None:
    """Return the room manager, or None if there are no room classes. The room runtime is imported only if needed."""
    if not node.config.rooms.classes:
        return None

    from relay.node.rooms import RoomService

    return node[RoomService].manager


def _bridge_describer(node: NodeServices) -> Callable[[], Iterable[BridgeShown]]:
    """Return a function that describes the sources and sinks. Their code is imported only if there are any."""
    if not node.config.bridges:
        return tuple

    from relay.node.bridges.brokers import BridgeService

    return node[BridgeService].describe_routes


def _is_read_only_document(sources: Sequence[ConfigSource], state: KeyValueState, realm: str, name: str) -> bool:
    # Imported lazily, because a node that never opens its keys does not need their code.
    from relay.node.config_sources.records import MirroredEntries

    return MirroredEntries(sources).is_read_only(state, realm, name)
