"""Administration: the operations of the table, who may ask for them, and the metrics."""

from __future__ import annotations

from collections.abc import Iterable

from twisted.logger import LogEvent, PredicateResult, globalLogPublisher

from relay.admin.api import Api
from relay.admin.asking import Asking
from relay.admin.channels import ChannelOperations
from relay.admin.cluster import ClusterOperations, Member
from relay.admin.configuration import ConfigOperations
from relay.admin.drain import DrainOperations
from relay.admin.errands import Errands
from relay.admin.everywhere import Everywhere
from relay.admin.keys import Keys
from relay.admin.log_lines import LogLines
from relay.admin.loggers import LoggerOperations
from relay.admin.messages import MessageOperations
from relay.admin.metrics import Exposition
from relay.admin.node import NodeOperations
from relay.admin.operations import PREFIX
from relay.admin.procedures import add_procedures
from relay.admin.providers import ProcedureOperations
from relay.admin.queues import QueueOperations
from relay.admin.refusals import Refusals
from relay.admin.sessions import SessionOperations
from relay.admin.tokens import TokenOperations
from relay.admin.traces import Traces
from relay.admin.users import UserOperations
from relay.admin.webhooks import WebhookOperations
from relay.config import Config
from relay.core.auth.authentication import asks_anonymous, elsewhere
from relay.core.own_procedures import Door
from relay.node.authentication import Authenticators
from relay.node.capability import Capabilities, Capability
from relay.node.centrifugo import Centrifugo
from relay.node.clients import Clients
from relay.node.core import Core
from relay.node.settings import settings
from relay.node.stores import Storage
from relay.node.webhooks import WebhookCalls


class Administration(Capability):
    """``api`` and ``metrics`` are served by listeners; the operations are procedures ``$admin.…``, too."""

    def __init__(self, node: Capabilities) -> None:
        config, core, gate = node.config, node[Core], node[Clients].gate
        desk, hub, asking = core.desk, core.hub, Asking(core.hub)
        self._core = core
        member = _member(node)
        workers = node.place is not None
        first = 0 if node.place is None else node.place.node or 1
        self._everywhere = Everywhere(
            hub, config.api, lambda: () if member is None else member.members(), first,
            lambda: 0 if member is None else member.leader(), config.cluster is not None,
        )  # fmt: skip
        desk.join(self._everywhere)
        hub.operators = Errands(desk, workers)
        MessageOperations(desk, hub, core.router, asking)
        ChannelOperations(desk, hub, core.router, core.sessions.memberships, asking)
        QueueOperations(desk, hub, core.router.queues, asking)
        authenticators = node[Authenticators]
        SessionOperations(desk, hub, core.sessions, authenticators.revocations)
        UserOperations(desk, hub, core.router, core.sessions.memberships)
        ProcedureOperations(desk, hub)
        WebhookOperations(desk, node[WebhookCalls])
        ClusterOperations(desk, member)
        TokenOperations(desk, lambda: node.config.auth.jwt, authenticators.of_token, hub.wall)
        self._traces = Traces(desk, hub, config.api, self._everywhere)
        ConfigOperations(desk, lambda: settings(node.config), node.file)
        self._lines = LogLines(config.api.log_lines_max, self._admits)
        self._levels = node.levels
        LoggerOperations(desk, node.levels, node.reactor, hub.wall)
        DrainOperations(desk, gate)
        refusals = self.refusals = Refusals(hub.wall, config.api.refusals_max)
        hub.on_refused, gate.on_closed, gate.on_turned_away = refusals.request, refusals.connection, refusals.arrival
        listeners = core.entrances
        operations = NodeOperations(
            desk, gate, core.node_id,
            lambda: {name: (each.listener, each.open) for name, each in listeners.items()},
            lambda: node.draining or gate.draining.on, refusals, self._lines,
        )  # fmt: skip
        self._figures = operations.figures
        add_procedures(core.application, desk)
        hub.provide(core.application.providers())
        self._open_door(config)
        keys = Keys(config.api, hub.wheel, node.tried_out, refusals.key, authenticators.of_token)
        self.api = Api(desk, keys, config.api.request_bytes_max)
        self.centrifugo = Centrifugo(desk, keys, config.api.request_bytes_max, hub.wall)
        of_workers = None
        if node.place is not None:
            from relay.node.workers import metrics

            of_workers = metrics.Everywhere(node, lambda: self.metrics.families()).all
        self.metrics = Exposition(gate, self._doors, node[Storage].stores.figures, of_workers)
        for collector in node.collectors():
            self.metrics.add(collector)

    def reconfigure(self, config: Config) -> None:
        """Other keys, and perhaps another door."""
        self._open_door(config)
        self.api.keys.configure(config.api)
        self._everywhere.configure(config.api)
        self._traces.configure(config.api)
        self._levels.set(config.log)
        self._lines.resize(config.api.log_lines_max)
        self.refusals.count_max = config.api.refusals_max

    def startService(self) -> None:
        """Remember what the log says from now on."""
        super().startService()
        globalLogPublisher.addObserver(self._lines)

    def stopService(self) -> None:
        """The opposite."""
        super().stopService()
        globalLogPublisher.removeObserver(self._lines)

    def tick(self, now_s: float) -> None:
        """One more second in the figures of the console; levels of the log that were set for a while end."""
        self._levels.expire(now_s)
        self._figures.take()

    def _open_door(self, config: Config) -> None:
        self._core.hub.doors[PREFIX] = Door(PREFIX, asks_anonymous(config.auth, not elsewhere(config)))

    def _admits(self, event: LogEvent) -> bool:
        return self._levels(event) is not PredicateResult.no

    def _doors(self) -> Iterable[tuple[str, dict[str, int]]]:
        for name, entrance in self._core.entrances.items():
            yield name, {"unknown": entrance.unknown, "timeout": entrance.expired, "refused": entrance.refused}


def _member(node: Capabilities) -> Member | None:
    """This node's part in a cluster, if it has one; what belongs to one is loaded only where it does."""
    if node.config.cluster is not None and not node.keeps_data:
        from relay.node.workers.keeping import Keeping

        return node[Keeping].member
    if node.config.cluster is not None:
        from relay.node.cluster_member import ClusterMember

        return node[ClusterMember]
    if node.config.bus is not None:
        from relay.node.bus import BusMember

        return node[BusMember]
    if node.config.redis is not None:
        from relay.node.redis import RedisParts

        return node[RedisParts]
    if node.config.mesh is not None:
        from relay.node.mesh import MeshMember

        return node[MeshMember].member
    if node.place is not None:
        from relay.node.workers.links import Links

        return node[Links].member
    return None
