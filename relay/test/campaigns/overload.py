"""Overloads a node over every transport, and checks that it keeps working and recovers when the load drops.

    python -m relay.test.campaigns.overload [--seconds 60] [--sessions 280] [--transports all] [--json]

The node has a procedure that takes a millisecond. One client process per transport calls it and publishes. The campaign
first measures the node's capacity. It then runs at 50% of that, at 150% for ``--seconds``, and at 50% again. Each
session has at most ``--outstanding`` calls in flight; calls that find no free session are counted as ``held``.

The run passes if latency on every transport returns to normal within ``NORMAL_AFTER_S``, every reply is correct, every
answered call ran once, no rejected call ran, and every publication arrived once and in order.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

from relay.test.campaigns.helper_process import Helper
from relay.test.campaigns.transports import Way, chosen
from relay.test.support.servers.node_process import NodeProcess, run_campaign

NORMAL_AFTER_S: Final = 10
NORMAL_S: Final = 0.5
"""A latency up to this always counts as normal, however low it was before the overload."""
LAG_S_MAX: Final = 1.0
"""The clients' maximum scheduling delay. Above it, the host is too slow and the results say nothing about the node."""
MEASURE_S: Final = 4.0
UNLIMITED: Final = 100_000.0
UNDER_WAY: Final = 4
"""Calls in flight per transport while measuring capacity: enough to keep the node busy, without long queues."""
BEFORE_S: Final = 5.0
AFTER_S: Final = 20.0
CONFIG: Final[dict[str, Any]] = {
    "timing": {"drain_s": 0.2},
    "handlers": {"plugins": ["relay.test.campaigns.overload_work:Plugin"]},
    "log": {"level": "warn"},
}


def _clients(node: NodeProcess, way: Way, number: int, sessions: int, outstanding: int) -> Helper:
    certificate = str(node.folder / "certificate.pem")
    return Helper(
        "relay.test.campaigns.overload_clients",
        {
            "url": way.url(),
            "sessions": sessions,
            "outstanding": outstanding,
            "first": (number + 1) * 1_000_000_000,
            "certificate": certificate,
        },
    )


def campaign(
    node: NodeProcess, ways: Sequence[Way], sessions: int, outstanding: int, seconds: float, pace: float = 1.0
) -> dict[str, Any]:
    """Overload a running node, and return the results. ``pace`` scales every phase except the overload."""
    processes = [_clients(node, way, at, max(2, sessions // len(ways)), outstanding) for at, way in enumerate(ways)]
    try:
        for process in processes:
            process.hear()

        def ask(rate: float, lasting_s: float, in_flight: int = sessions * outstanding) -> float:
            """Send ``rate`` calls per second in total for ``lasting_s``, and return the replies per second."""
            order = rate / len(processes), in_flight
            answered_before = answered(order)
            began = time.monotonic()
            time.sleep(lasting_s)
            return (answered(order) - answered_before) / (time.monotonic() - began)

        def answered(order: tuple[float, int]) -> int:
            """Send a command to every client process, and return their total number of replies so far."""
            for process in processes:
                process.order(order)
            return sum(process.hear() for process in processes)

        ask(UNLIMITED, pace, UNDER_WAY)
        most = ask(UNLIMITED, MEASURE_S * pace, UNDER_WAY)
        ask(0.5 * most, BEFORE_S * pace)
        before = time.monotonic()
        over = ask(1.5 * most, seconds)
        after = time.monotonic()
        # Other programs may have taken some of the node's capacity since it was measured.
        ask(0.5 * min(most, over), AFTER_S * pace)
        for process in processes:
            process.finish()
        results = {way.name: process.hear() for way, process in zip(ways, processes, strict=True)}
    finally:
        for process in processes:
            process.kill()
    lag_s = max(result["lag_s"] for result in results.values())
    normal = {name: _normal_after(result.pop("seconds"), before, after) for name, result in results.items()}
    errors = node.log.count("Traceback")
    right = not errors and not any(result["wrong"] for result in results.values())
    return {
        "answers_a_second_at_most": round(most),
        "answers_a_second_under_150_percent": round(over),
        "normal_after_s": normal,
        **results,
        "lag_s": lag_s,
        "node_errors": errors,
        "overloaded_clients": lag_s > LAG_S_MAX,
        "ok": right and all(result is not None and result <= NORMAL_AFTER_S for result in normal.values()),
    }


def _normal_after(rows: Sequence[dict[str, Any]], before: float, after: float) -> float | None:
    """Return the seconds from the end of the overload to the last unusually slow reply, or None without replies."""
    usual = max((row["longest_s"] for row in rows if before - BEFORE_S + 2 <= row["at"] < before - 1), default=0.0)
    late = [row["at"] + 1 - after for row in rows if row["at"] > after and row["longest_s"] > max(2 * usual, NORMAL_S)]
    if not any(row["at"] > after for row in rows):
        return None
    return round(float(max(0.0, *late, 0.0)), 1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60, help="of the overload")
    parser.add_argument("--sessions", type=int, default=280)
    parser.add_argument("--outstanding", type=int, default=8, help="questions of one session under way at once")
    parser.add_argument("--transports", default="all", help="some of them, with commas, or all")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    node = NodeProcess(CONFIG)
    ways = chosen(options.transports, node, parser)
    return run_campaign(
        node, lambda: campaign(node, ways, options.sessions, options.outstanding, options.seconds), options.json
    )


if __name__ == "__main__":
    sys.exit(main())
