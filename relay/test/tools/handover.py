"""Measures how long an election takes to hand over leadership, on three real nodes with fsync.

    python -m relay.test.tools.handover [--rounds 200] [--json]

Two clients on different nodes are candidates in one election. The time runs from the leader's resignation until a
client on the third node learns of the new leader. The exit status is 0 if the 99th percentile is within the promised
100 ms.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from typing import Any

from relay.cli.raft_run import call_raft
from relay.client.aio import Client, connect
from relay.test.support.servers.cluster_processes import ClusterProcesses, cluster
from relay.test.support.servers.node_process import report

PROMISE_MS = 100.0


async def measure(processes: ClusterProcesses, rounds: int) -> dict[str, Any]:
    """Measure ``rounds`` handovers, and return the statistics."""
    await processes.leader()
    clients = [await connect(processes.url(node)) for node in (1, 2, 3)]
    try:
        return await _rounds(clients, rounds)
    finally:
        for each in clients:
            await each.close()


async def _rounds(clients: list[Client], rounds: int) -> dict[str, Any]:
    leases = [(await call_raft(client, "lease_grant", ttl_s=600))["lease"] for client in clients[:2]]

    async def campaign(who: int) -> dict[str, Any]:
        return await call_raft(clients[who], "campaign", election="job", candidate=f"c{who}", lease=leases[who])

    await campaign(0)
    took_ms: list[float] = []
    tokens = [(await call_raft(clients[2], "election", election="job"))["token"]]
    async with clients[2].pull_stream("$raft.watch", {"prefix": "$election/job/duty"}, timeout_s=600) as answers:
        events = aiter(answers)
        await anext(events)
        for number in range(rounds):
            on_duty, other = number % 2, (number + 1) % 2
            await campaign(other)
            began_s = time.perf_counter()
            resigning = asyncio.ensure_future(
                call_raft(clients[on_duty], "resign", election="job", candidate=f"c{on_duty}", lease=leases[on_duty])
            )
            answer = (await anext(events)).value
            took_ms.append((time.perf_counter() - began_s) * 1000)
            assert len(answer["events"]) == 1, answer
            found = await resigning
            assert found["candidate"] == f"c{other}", found
            tokens.append(found["token"])
    took_ms.sort()
    return {
        "hand-overs": rounds,
        "p50 ms": round(statistics.median(took_ms), 2),
        "p99 ms": round(took_ms[min(rounds - 1, rounds * 99 // 100)], 2),
        "max ms": round(took_ms[-1], 2),
        "tokens grow": tokens == sorted(tokens) and len({*map(tuple, tokens)}) == len(tokens),
        "ok": took_ms[min(rounds - 1, rounds * 99 // 100)] <= PROMISE_MS,
    }


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m relay.test.tools.handover", description=__doc__)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args(arguments)
    with cluster() as processes:
        figures = asyncio.run(measure(processes, given.rounds))
    return report(figures, given.json)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
