"""Admin operations that report a node's state, statistics, recent rejections and log."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.metrics import resident_bytes
from relay.admin.monitoring.log_buffer import LogBuffer
from relay.admin.monitoring.rejection_log import RejectionLog
from relay.admin.monitoring.timeseries import MINUTE, Sample, TimeSeries
from relay.admin.schema import node as table
from relay.admin.schema.node import (
    AskFigures,
    AskLog,
    AskRefusals,
    FiguresShown,
    ListenerShown,
    LogShown,
    NodeShown,
    PathCount,
    RefusalsShown,
    ShowNode,
)
from relay.core.fastpath.route_cache import count_paths
from relay.util.version import release
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.config import Listener
    from relay.core.sessions.admission import ConnectionAdmission

Listeners = Callable[[], Mapping[str, tuple["Listener", int]]]
"""Returns each listener and its connection count, by label."""
MESSAGES: Final = (kinds.PUBLISH, kinds.EVENT, kinds.PUSH, kinds.PULL)
"""The kinds of frame that count as messages. The others are replies and control frames."""


class NodeOperations:
    """Handles most of the ``node.*`` operations. ``draining`` returns whether the node is shutting down."""

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        admission: ConnectionAdmission,
        node: str,
        listeners: Listeners,
        draining: Callable[[], bool],
        refusals: RejectionLog,
        lines: LogBuffer,
    ) -> None:
        self._admission = admission
        self._hub = admission.hub
        self._node = node
        self._listeners = listeners
        self._draining = draining
        self._started_at = admission.hub.wall()
        self.time_series = TimeSeries(self._sample)
        self._paths: deque[dict[str, int]] = deque(maxlen=MINUTE + 1)
        self._refusals = refusals
        self._lines = lines
        dispatcher.register(table.SHOW_NODE, self._show)
        dispatcher.register(table.FIGURES, self._statistics)
        dispatcher.register(table.REFUSALS, self._list_rejections)
        dispatcher.register(table.LOG, self._log)

    def _sample(self) -> Sample:
        hub = self._hub
        metrics = hub.metrics
        # Only stalled connections have data queued for any length of time.
        waiting = sum(outbox.queued_bytes for outbox in hub.flusher.stalled)
        self._paths.append(count_paths(self._admission.lane, metrics))
        return Sample(
            received=sum(metrics.frames_in),
            sent=sum(metrics.frames_out),
            errors=sum(metrics.errors.values()),
            refused=sum(metrics.refused.values()),
            messages_in=sum(metrics.frames_in[kind] for kind in MESSAGES),
            messages_out=sum(metrics.frames_out[kind] for kind in MESSAGES),
            bytes_in=sum(metrics.bytes_in),
            bytes_out=sum(metrics.bytes_out),
            cpu_percent=round(time.process_time() * 100),
            sessions=len(hub.sessions),
            connections=len(self._admission.connections),
            waiting_bytes=waiting,
            lag_ms=metrics.lag_s * 1000,
            resident_bytes=resident_bytes(),
        )

    def _show(self, request: ShowNode, caller: Caller) -> NodeShown:
        admission, hub = self._admission, self._hub
        realms = hub.realms.values()
        listeners = tuple(
            ListenerShown(
                name=label, address=each.address, transport=each.transport, protocols=each.protocols, connections=count
            )
            for label, (each, count) in self._listeners().items()
        )
        return NodeShown(
            node=self._node,
            version=release(),
            started_at_ms=int(self._started_at * 1000),
            draining=self._draining(),
            sessions=len(hub.sessions),
            detached=admission.sessions.detached,
            connections=len(admission.connections),
            users=sum(len(each.users) for each in realms),
            channels=sum(len(each.channels) for each in realms),
            procedures=sum(len(each.procedures) for each in realms),
            queues=len(admission.router.queues.registry.queues),
            resident_bytes=resident_bytes(),
            listeners=listeners,
        )

    def _statistics(self, request: AskFigures, caller: Caller) -> FiguresShown:
        samples = list(self.time_series.seconds if request.span == "minutes" else self.time_series.minutes)
        columns = zip(*samples, strict=True) if samples else [()] * len(Sample._fields)
        rows: dict[str, Any] = {name: tuple(column) for name, column in zip(Sample._fields, columns, strict=True)}
        totals = self._paths[-1] if self._paths else {}
        paths = tuple(
            PathCount(path=path, messages=count)
            for path, total in totals.items()
            if (count := total - self._paths[0][path]) > 0
        )
        return FiguresShown(
            step_s=1 if request.span == "minutes" else 60, end_at_ms=int(self._hub.wall() * 1000), paths=paths, **rows
        )

    def _list_rejections(self, request: AskRefusals, caller: Caller) -> RefusalsShown:
        part = request.search.casefold()
        found = (
            each
            for each in self._refusals
            if request.what in ("", each.what)
            and (caller.node_wide if not each.realm else caller.realm in ("", each.realm))
            and part in f"{each.text}\n{each.error}\n{each.name}\n{each.user}\n{each.address}".casefold()
        )
        return RefusalsShown(refusals=tuple(found))

    def _log(self, request: AskLog, caller: Caller) -> LogShown:
        caller.require_node_wide()
        lines = self._lines.find(request.level, request.search, request.after, request.limit)
        return LogShown(lines=lines, next=self._lines.count)
