"""Admin operations that report a node's state, statistics, recent rejections and log."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.fanout.merge import merge_replies
from relay.admin.monitoring.chart_archive import Run, add_up, to_columns
from relay.admin.monitoring.log_buffer import LogBuffer
from relay.admin.monitoring.rejection_log import RejectionLog
from relay.admin.monitoring.timeseries import MINUTE, Sample, TimeSeries, read_sample
from relay.admin.schema import node as schema
from relay.admin.schema.node import (
    AskFigures,
    AskLog,
    AskRefusals,
    FiguresShown,
    ListenerShown,
    LogShown,
    NodeShown,
    RefusalsShown,
    ShowNode,
)
from relay.util.process_limits import resident_bytes
from relay.util.version import installed_version

if TYPE_CHECKING:
    from relay.config import Listener
    from relay.core.sessions.admission import ConnectionAdmission

Listeners = Callable[[], Mapping[str, tuple["Listener", int]]]
"""Returns each listener and its connection count, by label."""


class NodeOperations:
    """Handles most of the ``node.*`` operations.

    Args:
        draining: Returns whether the node is shutting down.
        departed_runs: Returns the past of the processes that have stopped, for a step in seconds.
        has_application: Whether the node has plugins or components.
        starting: Returns whether the node is about to restart, or its application has yet to start.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        admission: ConnectionAdmission,
        node: str,
        listeners: Listeners,
        draining: Callable[[], bool],
        refusals: RejectionLog,
        lines: LogBuffer,
        departed_runs: Callable[[int], list[Run]] = lambda step_s: [],
        plugin_procedures: Collection[str] = (),
        has_application: bool = False,
        starting: Callable[[], bool] = lambda: False,
    ) -> None:
        self._admission = admission
        self._hub = admission.hub
        self._node = node
        self._listeners = listeners
        self._is_draining = draining
        self._is_starting = starting
        self._started_at = admission.hub.unix_time()
        self.time_series = TimeSeries(self._sample)
        self._plugin_procedures = plugin_procedures
        self._has_application = has_application
        self._rejection_log = refusals
        self._log_buffer = lines
        self._departed_runs = departed_runs

        dispatcher.register(schema.SHOW_NODE, self._show)
        dispatcher.register(schema.FIGURES, self._statistics)
        dispatcher.register(schema.REFUSALS, self._list_rejections)
        dispatcher.register(schema.LOG, self._show_log)

    def _sample(self) -> Sample:
        return read_sample(self._admission)

    def _show(self, request: ShowNode, caller: Caller) -> NodeShown:
        admission = self._admission
        hub = self._hub
        realms = hub.realms.values()
        listeners = tuple(
            ListenerShown(
                name=label,
                address=listener.address,
                transport=listener.transport,
                protocols=listener.protocols,
                connections=count,
            )
            for label, (listener, count) in self._listeners().items()
        )

        return NodeShown(
            node=self._node,
            version=installed_version(),
            started_at_ms=int(self._started_at * 1000),
            draining=self._is_draining(),
            starting=self._is_starting(),
            sessions=len(hub.sessions),
            detached=admission.sessions.detached_count,
            connections=len(admission.connections),
            users=sum(len(realm.users) for realm in realms),
            channels=sum(len(realm.channels) for realm in realms),
            procedures=sum(len(realm.procedures) for realm in realms),
            plugin_procedures=len(self._plugin_procedures),
            queues=len(admission.router.queues.registry.queues),
            resident_bytes=resident_bytes(),
            listeners=listeners,
            features=self._features(caller),
        )

    def _features(self, caller: Caller) -> tuple[str, ...]:
        config = self._hub.config
        sections = {
            "application": self._has_application and caller.is_node_wide,
            "bridges": config.bridges,
            "peers": self._hub.remote_nodes is not None or config.cluster is not None,
            "rooms": config.rooms.classes,
            "tunnels": config.tunnels is not None,
            "turn": config.direct.turn is not None,
            "webhooks": config.webhooks,
        }
        return tuple(name for name, is_configured in sections.items() if is_configured)

    def _statistics(self, request: AskFigures, caller: Caller) -> FiguresShown:
        if request.span == "minutes":
            samples = self.time_series.seconds
            step_s = 1
        else:
            samples = self.time_series.minutes
            step_s = MINUTE

        columns = zip(*samples, strict=True) if samples else [()] * len(Sample._fields)
        series: dict[str, Any] = dict(zip(Sample._fields, columns, strict=True))
        now_ms = int(self._hub.unix_time() * 1000)
        figures = FiguresShown(step_s=step_s, end_at_ms=now_ms, **series)

        departed = add_up(self._departed_runs(step_s)) if request.node == "all" else {}
        if not departed:
            return figures
        assert samples.maxlen is not None
        end = now_ms // 1000 // step_s
        past: dict[str, Any] = to_columns(departed, range(max(end - samples.maxlen, min(departed)), end))
        return merge_replies([figures, FiguresShown(step_s=step_s, end_at_ms=now_ms, answered=0, **past)])

    def _list_rejections(self, request: AskRefusals, caller: Caller) -> RefusalsShown:
        search = request.search.casefold()
        matches = []
        for row in self._rejection_log:
            is_visible = caller.realm in ("", row.realm) if row.realm else caller.is_node_wide
            if not is_visible or request.what not in ("", row.what):
                continue
            if search in f"{row.text}\n{row.error}\n{row.name}\n{row.user}\n{row.client_id}\n{row.address}".casefold():
                matches.append(row)
        return RefusalsShown(refusals=tuple(matches))

    def _show_log(self, request: AskLog, caller: Caller) -> LogShown:
        caller.require_node_wide()
        lines = self._log_buffer.find(request.level, request.search, request.after, request.limit)
        return LogShown(lines=lines, next=self._log_buffer.count)
