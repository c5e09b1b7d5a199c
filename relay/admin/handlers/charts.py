"""The admin operation that reads the archive of the console's charts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, Literal

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.monitoring.chart_archive import Event, Run, add_up, to_columns
from relay.admin.monitoring.chart_recorder import ChartRecorder
from relay.admin.schema.base import Missing
from relay.admin.schema.charts import CHARTS, MARKS_MAX, AskCharts, ChartsShown, Mark, Series
from relay.wire.internode import node_of

DELAY_S: Final = 3
"""The charts end this long before the present, because each process records a second at a different moment after it."""

EventName = Literal["start", "stop", "pause", "resume", "reload", "failover"]
EVENT_NAMES: Final[dict[Event, EventName]] = {Event.START: "start", Event.RELOAD: "reload", Event.FAILOVER: "failover"}


class ChartOperations:
    """Handles ``node.charts``. It runs in a node's primary process, which has the figures of all others."""

    def __init__(self, dispatcher: AdminDispatcher, recorder: ChartRecorder, unix_time: Callable[[], float]) -> None:
        self._recorder = recorder
        self._unix_time = unix_time
        dispatcher.register(CHARTS, self._show)

    async def _show(self, request: AskCharts, caller: Caller) -> ChartsShown:
        # The time is read first, so that the processes have recorded the last slot when they are asked for it.
        now_s = int(self._unix_time())
        current_runs, failures = await self._recorder.refresh()
        archive = self._recorder.archive
        resolution = archive.seconds if request.span == "minutes" else archive.minutes
        step_s = resolution.step_s

        runs = resolution.runs
        totals = resolution.totals
        if request.of_node:
            runs = _runs_of_node(runs, request.of_node, by_name=caller.is_node_wide)
            totals = add_up(runs.values())

        end = (now_s - DELAY_S + 1) // step_s
        slots = range(max(end - resolution.width, min(totals, default=end)), end)
        marks = [mark for mark in _find_marks(runs, current_runs) if mark[0] in slots and caller.is_node_wide]
        marks.sort(key=lambda mark: mark[0])  # Within a slot, a node's stop must stay before its next start.
        reasons = {node_of(peer): str(error) for peer, error in failures.items()}
        return ChartsShown(
            step_s=step_s,
            end_at_ms=(end - 1) * step_s * 1000,
            series=tuple(Series(figure=name, values=values) for name, values in to_columns(totals, slots).items()),
            gaps=tuple(position for position, slot in enumerate(slots) if slot not in totals),
            marks=tuple(
                Mark(at_ms=slot * step_s * 1000, event=event, of_node=name) for slot, event, name in marks[-MARKS_MAX:]
            ),
            silent=tuple(Missing(node=str(node), why=why) for node, why in reasons.items()),
        )


def _runs_of_node(runs: dict[str, Run], node: str, by_name: bool) -> dict[str, Run]:
    """Select a node's runs. Its earlier runs are found by their name, because its number may change at each start."""
    names = {run.source.name for run in runs.values() if run.source.node == node} - {""}
    if by_name:
        names.add(node)
    return {name: run for name, run in runs.items() if run.source.node == node or run.source.name in names}


def _find_marks(runs: dict[str, Run], current_runs: set[str]) -> Iterator[tuple[int, EventName, str]]:
    """Yield the slot, the kind and the node's name for each event of a primary process, the oldest run first.

    A process that has several runs did not stop between them: it was suspended, or too busy to record anything.
    """
    names = [name for name, run in runs.items() if run.source.is_primary]
    names.sort(key=lambda name: (runs[name].first, runs[name].end, name in current_runs, runs[name].source.name))
    first_runs = {runs[name].source: name for name in reversed(names)}
    last_runs = {runs[name].source: name for name in names}

    for name in names:
        run = runs[name]
        label = run.source.name or "the node"
        if name != first_runs[run.source]:
            yield run.first, "resume", label
        for slot, event in run.events():
            yield slot, EVENT_NAMES[event], label
        if name != last_runs[run.source]:
            yield run.end - 1, "pause", label
        elif name not in current_runs:
            yield run.end - 1, "stop", label
