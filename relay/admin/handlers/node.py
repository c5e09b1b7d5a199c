"""Admin operations that report a node's state, statistics, recent rejections and log."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.monitoring.log_buffer import LogBuffer
from relay.admin.monitoring.rejection_log import RejectionLog
from relay.admin.monitoring.timeseries import MINUTE, Sample, TimeSeries
from relay.admin.schema import node as schema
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
from relay.util.process_limits import resident_bytes
from relay.util.version import installed_version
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
        self._is_draining = draining
        self._started_at = admission.hub.unix_time()
        self.time_series = TimeSeries(self._sample)
        self._path_totals: deque[dict[str, int]] = deque(maxlen=MINUTE + 1)
        self._rejection_log = refusals
        self._log_buffer = lines

        dispatcher.register(schema.SHOW_NODE, self._show)
        dispatcher.register(schema.FIGURES, self._statistics)
        dispatcher.register(schema.REFUSALS, self._list_rejections)
        dispatcher.register(schema.LOG, self._show_log)

    def _sample(self) -> Sample:
        hub = self._hub
        metrics = hub.metrics
        # Only stalled connections have data queued for any length of time.
        waiting = sum(outbox.queued_bytes for outbox in hub.flusher.stalled)
        self._path_totals.append(count_paths(self._admission.fast_path, metrics))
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
            sessions=len(hub.sessions),
            detached=admission.sessions.detached_count,
            connections=len(admission.connections),
            users=sum(len(realm.users) for realm in realms),
            channels=sum(len(realm.channels) for realm in realms),
            procedures=sum(len(realm.procedures) for realm in realms),
            queues=len(admission.router.queues.registry.queues),
            resident_bytes=resident_bytes(),
            listeners=listeners,
        )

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
        return FiguresShown(step_s=step_s, end_at_ms=now_ms, paths=self._count_recent_paths(), **series)

    def _count_recent_paths(self) -> tuple[PathCount, ...]:
        """Return how many messages took each routing path during the last minute."""
        if not self._path_totals:
            return ()

        oldest = self._path_totals[0]
        newest = self._path_totals[-1]
        counts = {path: total - oldest[path] for path, total in newest.items()}
        return tuple(PathCount(path=path, messages=count) for path, count in counts.items() if count > 0)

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
