"""Schema of ``node.charts``, which has the statistics of the console's charts."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import TEXT_LETTERS_MAX, Missing, Operation, Reply, Request, field

MARKS_MAX: Final = 200


class AskCharts(Request, frozen=True, kw_only=True):
    """Request for the past statistics of all nodes, or of one."""

    span: Annotated[Literal["minutes", "day"], field(1, "ten minutes by second, or a day by minute")] = "minutes"
    of_node: Annotated[
        str,
        field(
            2,
            "name or number of the one node to show, including its statistics from before a restart; empty: all nodes",
            max_length=TEXT_LETTERS_MAX,
        ),
    ] = ""


class Series(Reply, frozen=True, kw_only=True):
    """The values of one figure."""

    figure: Annotated[str, field(1, "the name of a series in `node.figures`; here, `errors` excludes cancelled calls")]
    values: Annotated[tuple[float, ...], field(2, "oldest first; the sum over the nodes, or for `lag_ms` the greatest")]


class Mark(Reply, frozen=True, kw_only=True):
    """An event on the time axis."""

    at_ms: Annotated[int, field(1, "the time of the value at which it happened, Unix time in ms")]
    event: Annotated[
        Literal["start", "stop", "pause", "resume", "reload", "failover"],
        field(
            2,
            "stop: the node's statistics end; pause: they end until the same process resumes; "
            "failover: it took over as the leader of the key-value group",
        ),
    ]
    of_node: Annotated[str, field(3, "the node's name")]


class ChartsShown(Reply, frozen=True, kw_only=True):
    """Time series of equal length, including the nodes that have stopped. A minute has its means and its worst lag."""

    step_s: Annotated[int, field(1, "seconds between values")]
    end_at_ms: Annotated[int, field(2, "the time of the last values, Unix time in ms")]
    series: Annotated[tuple[Series, ...], field(3, "a series for each figure")]
    gaps: Annotated[tuple[int, ...], field(4, "the positions, from 0, at which nothing was measured; the value is 0")]
    marks: Annotated[
        tuple[Mark, ...], field(5, "the last 200, oldest first; none for a key that is limited to a realm")
    ]
    silent: Annotated[tuple[Missing, ...], field(6, "linked nodes that did not send their newest statistics")]


CHARTS: Final = Operation(
    name="node.charts",
    about="Show the statistics of the last ten minutes or the last day, with gaps, restarts and failovers.",
    request=AskCharts,
    reply=ChartsShown,
    permission="read",
    is_idempotent=True,
)
