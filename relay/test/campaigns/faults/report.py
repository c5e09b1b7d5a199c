"""Prints the results of the fault campaign."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from relay.test.campaigns.faults.campaign import OUTSIDE_ROUNDS
from relay.test.campaigns.faults.catalog import DEPLOYMENTS, FAULTS

TIMES: Final = ("write", "publish", "back", "takeover")


def print_details(figures: dict[str, Any]) -> None:
    """Print one deployment's recovery times, counts and problems."""
    headings = "".join(f"{f'{name} p50, p99 ms':>22}" for name in TIMES)
    print(f"{'fault':20} {'rounds':>6}{headings} {'injected':>8}")
    for name, result in sorted(figures["faults"].items()):
        if result["rounds"]:
            times = "".join(_format_percentiles(result["times_s"].get(kind, [])) for kind in TIMES)
            print(f"{name:20} {result['rounds']:6}{times} {result['injected'] or '':>8}")
    for key, value in figures.items():
        if key not in ("faults", "problems"):
            print(f"{key:20} {value}")
    for problem in figures["problems"]:
        print(f"PROBLEM: {problem}")


def format_table(faults: Sequence[str], results: Mapping[str, dict[str, Any]]) -> str:
    """Return a Markdown table of faults by deployment. A dash means that the fault does not apply."""
    rows = [["fault", *results], ["---"] * (len(results) + 1)]
    for fault in dict.fromkeys([*faults, OUTSIDE_ROUNDS]):
        verdicts = [_verdict(fault, name, figures) for name, figures in results.items()]
        rows.append([fault, *verdicts])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths, strict=False))} |" for row in rows)


def _verdict(fault: str, deployment: str, figures: dict[str, Any]) -> str:
    if fault in figures["faults"]:
        return "FAILED" if figures["faults"][fault]["problems"] else "ok"
    if fault in FAULTS and FAULTS[fault].target not in DEPLOYMENTS[deployment].parts:
        return "-"
    return "skipped" if fault in figures["skipped"] else "not run"


def _format_percentiles(times_s: list[float]) -> str:
    """Format the median and the 99th percentile in milliseconds, by the nearest-rank method."""
    if not times_s:
        return " " * 22
    median_s, high_s = (sorted(times_s)[math.ceil(len(times_s) * share) - 1] for share in (0.5, 0.99))
    return f"{median_s * 1000:15.0f}{high_s * 1000:7.0f}"
