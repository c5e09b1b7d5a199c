"""Injects process, network and disk faults into a three-node cluster while clients use keys, channels and queues.

    python -m relay.test.campaigns.faults --rounds 50
        every fault in turn, in an order determined by --seed
    python -m relay.test.campaigns.faults --rounds 200 --how kill-leader
        only these faults (comma-separated)
    python -m relay.test.campaigns.faults --rounds 0 --leader-kills 50 --acknowledged 1000000 --batched-rate 2000
        every fault once, 50 leader kills, and further rounds until a million messages are acknowledged
    python -m relay.test.campaigns.faults --list
        list the faults

After each round the fault is repaired, and the campaign checks that no acknowledged write is lost, that all nodes
report the same history and state, that each key is linearizable, and that each term has one leader. ``ledger``
checks that acknowledged messages are stored once and in order, and reach subscribers without gaps, and ``mqtt``
does the same for MQTT. Every node must become ready again. After the last round, the nodes' logs are compared entry by
entry.

For each fault, the report gives counts and three recovery times: until a new write is acknowledged, until a new
publication is acknowledged in each Raft group, and until a reconnected subscriber has caught up. The exit status is 1
on any problem. Each node runs in its own network namespace if that is permitted. Otherwise network faults are skipped,
and the reason is printed.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import math
import os
import random
import signal
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Final

from relay.errors import RelayError
from relay.test.campaigns.faults.catalog import FAULTS, Fault
from relay.test.campaigns.faults.keys import Traffic
from relay.test.campaigns.faults.messages import Messages
from relay.test.campaigns.faults.mqtt import MqttDevices
from relay.test.campaigns.faults.raft_cluster import FaultCluster, cancel
from relay.test.campaigns.faults.raft_logs import log_differences
from relay.test.campaigns.faults.scene import Scene
from relay.test.support.requirements import missing
from relay.test.support.servers.cluster_processes import keep_logs

SAME: Final = ("revision", "keys", "bytes", "leases", "sessions", "applied", "voters")
"""The status fields that must be equal on all nodes once they have caught up."""
TIMES: Final = {"": "write", "publish_": "publish", "back_": "back"}
"""Maps the key prefix of each recovery time in the results to its heading in the table."""
OF_MESSAGES: Final = (
    "publications",
    "puts",
    "in_memory",
    "reads",
    "stale_reads",
    "not_done",
    "unknown",
    "delivered_again",
    "memory_resets",
    "lost",
    "doubled",
    "gaps",
    "out_of_order",
    "not_linearizable",
)
OF_MQTT: Final = ("acknowledged", "lost", "doubled", "out_of_order")
LOOK_S: Final = 0.05
LEVEL_S: Final = 60.0


class Campaign:
    """Runs the rounds against one cluster, and collects the results."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.dice = random.Random(options.seed)
        self.skipped: dict[str, str] = {}
        self.times_s: dict[str, dict[str, list[float]]] = defaultdict(lambda: {name: [] for name in TIMES})
        self.of_messages: Counter[str] = Counter()
        self.of_mqtt: Counter[str] = Counter()
        self.rounds: Counter[str] = Counter()
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self.problems: list[str] = []
        self._logged: set[str] = set()
        self.leaders: dict[int, set[int]] = defaultdict(set)  # by term

    async def run(self) -> dict[str, Any]:
        """Run the rounds, and return the results."""
        begun = time.monotonic()
        options = self.options
        plan = self.plan()
        cluster = self.create_cluster()
        urls = {node: server.url for node, server in cluster.nodes.items()}
        traffic = Traffic(urls, options.workers, options.seed)
        messages = Messages(cluster, traffic.urls, options.rate, options.batched_rate, options.seed)
        devices = MqttDevices(cluster, options.rate)
        self.of_messages = messages.ledger.counts
        self.of_mqtt = devices.ledger.counts
        looking = asyncio.create_task(self._look(cluster, traffic))
        try:
            cluster.start()
            await cluster.healthy()
            await traffic.open()
            for number, fault in enumerate(plan):
                await self._round(number, fault, cluster, traffic, messages, devices)
                late = options.seconds and time.monotonic() - begun > options.seconds
                if late or (self.problems and not options.keep_going):
                    break
        except (TimeoutError, RelayError, asyncio.CancelledError) as error:  # a signal also ends with a report
            completed = self.rounds.total()
            frames = traceback.extract_tb(error.__traceback__)
            where = " > ".join(frame.name for frame in frames if "faults" in frame.filename)
            self.problems.append(f"after {completed} rounds, in {where}: {error!r}")
        finally:
            closed = await asyncio.gather(
                cancel([looking]), traffic.close(), messages.close(), devices.close(), return_exceptions=True
            )
            self.problems += [f"a client failed: {resource!r}" for resource in closed if resource is not None]
            if self.problems:
                keep_logs("faults", {server.node: server.log for server in (*cluster.nodes.values(), *cluster.retired)})
            await self._end(cluster)
        return self._figures(time.monotonic() - begun)

    @property
    def acknowledged(self) -> int:
        """The number of durable publications and puts that were acknowledged so far."""
        return self.of_messages["publications"] + self.of_messages["puts"] + self.of_mqtt["acknowledged"]

    def create_cluster(self) -> FaultCluster:
        """Create the cluster, without starting it."""
        return FaultCluster(namespaces="network" not in self.skipped, profile=self.options.profile)

    def plan(self) -> Iterable[Fault]:
        """Return the fault of each round, leaving out those that this machine does not permit."""
        why = {
            "network": "--no-namespaces" if self.options.no_namespaces else missing("namespaces"),
            "strace": missing("strace"),
            "mount": missing("mount"),
        }
        self.skipped = {need: reason for need, reason in why.items() if reason}
        names = self.options.how.split(",") if self.options.how else list(FAULTS)
        possible = [FAULTS[name] for name in names if FAULTS[name].needs not in self.skipped]
        rounds = self.options.rounds or len(possible)
        kill = FAULTS["kill-leader"]
        chosen: list[Fault] = []
        while possible and len(chosen) < rounds:
            chosen += self.dice.sample(possible, len(possible))
        del chosen[rounds:]
        for _ in range(self.options.leader_kills - chosen.count(kill)):
            chosen.insert(self.dice.randrange(len(chosen) + 1), kill)
        return self._extended(chosen, kill)

    def _extended(self, chosen: list[Fault], filler: Fault) -> Iterator[Fault]:
        yield from chosen
        while self.acknowledged < self.options.acknowledged:
            yield filler

    async def _round(
        self,
        number: int,
        fault: Fault,
        cluster: FaultCluster,
        traffic: Traffic,
        messages: Messages,
        devices: MqttDevices,
    ) -> None:
        begun = time.monotonic()
        await asyncio.gather(messages.begin(), devices.begin())
        leader = await cluster.leader()
        starts = {node: len(watcher.events) for node, watcher in traffic.watchers.items()}
        gone = {node: watcher.gone for node, watcher in traffic.watchers.items()}
        traffic.begin(f"r{number}.")
        scene = Scene(cluster, traffic, messages, self.dice, leader, self.options.hold)
        await scene.before()
        try:
            await fault.run(scene)
            cluster.start()
            await cluster.leader()
            await scene.wait(lambda: scene.published_s() is not None, "no publication was acknowledged after the fault")
            await cluster.healthy()
            mended = time.monotonic()
            _, of_messages, of_mqtt = await asyncio.gather(traffic.quiesce(), messages.end(), devices.end())
        finally:
            self.problems += [f"round {number}, {fault.name}: {problem}" for problem in scene.problems]
            for cleanup in scene.cleanups:
                await cleanup()
        problems = of_messages + of_mqtt + await self._compare(cluster, traffic, starts, gone)
        logged = {problem for node in cluster.nodes.values() for problem in node.mistakes()}
        problems += sorted(logged - self._logged)
        self._logged |= logged
        counts = self.counts[fault.name]
        counts.update(traffic.record.counts())
        counts["injected"] += scene.injected
        self.rounds[fault.name] += 1
        took_s = scene.recovered_s()
        published_s = scene.published_s()
        times_s = self.times_s[fault.name]
        times_s["publish_"] += [] if published_s is None else [published_s]
        times_s["back_"] += [seconds for follower in messages.followers for seconds in follower.back_s]
        if took_s is not None:
            times_s[""].append(took_s)
        else:
            problems.append("no write was acknowledged after the fault")
        if problems:
            self.problems += [f"round {number}, {fault.name}: {problem}" for problem in problems]
        if self.options.verbose:
            duration = "-" if took_s is None else f"{took_s * 1000:.0f} ms"
            nodes = f"leader {scene.leader.node}, follower {scene.follower.node}"
            lasted = f"{mended - begun:.1f} s, and {time.monotonic() - mended:.1f} s to drain and compare"
            total = f"{self.acknowledged} acknowledged so far"
            print(f"round {number}: {fault.name}, {nodes}: {duration}; {lasted}; {total}", flush=True)
        for watcher in traffic.watchers.values():
            watcher.events.clear()
        await traffic.forget(leader if leader in cluster.nodes else max(cluster.nodes))
        if not gc.isenabled():
            gc.collect()

    # --- invariants -------------------------------------------------------------------------------------------------

    async def _compare(
        self, cluster: FaultCluster, traffic: Traffic, starts: dict[int, int], gone: dict[int, int]
    ) -> list[str]:
        problems: list[str] = []
        revision = max([await traffic.final_reads(node) for node in cluster.nodes])
        histories = {}
        for node, watcher in traffic.watchers.items():
            if not await watcher.reached(revision):
                problems.append(f"node {node} does not tell what was changed up to revision {revision}")
            elif watcher.gone == gone.get(node) and node in starts:
                events = watcher.events[starts[node] :]
                histories[node] = [event for event in events if event[1].startswith(traffic.prefix)]
            else:
                self.counts["all"]["histories with a gap"] += 1
        if not histories:
            return [*problems, "no node told a whole history"]
        reference, *others = histories.values()
        if any(other != reference for other in others):
            problems.append(f"nodes tell different histories: {sorted(histories)}")
        lost = traffic.record.lost(reference)
        self.counts["all"]["lost"] += len(lost)
        problems += lost[:5] + traffic.record.problems(reference)
        pairs = [await traffic.pairs(node) for node in cluster.nodes]
        if any(pair != pairs[0] for pair in pairs):
            problems.append("nodes have different pairs")
        problems += await self._same_state(cluster)
        twice = {term: nodes for term, nodes in self.leaders.items() if len(nodes) > 1}
        return problems + [f"term {term} had the leaders {nodes}" for term, nodes in twice.items()]

    async def _same_state(self, cluster: FaultCluster) -> list[str]:
        """Wait until all nodes report the same state. Return a problem if they still differ after ``LEVEL_S``."""
        until = time.monotonic() + LEVEL_S
        while True:
            states = [await cluster.status(node) for node in cluster.nodes]
            seen = [tuple(map(str, (state[name] for name in SAME))) for state in states if state is not None]
            if len(seen) == len(states) and len(set(seen)) == 1:
                return []
            if time.monotonic() > until:
                return [f"nodes differ in {SAME}: {seen}"]
            await asyncio.sleep(LOOK_S)

    async def _look(self, cluster: FaultCluster, traffic: Traffic) -> None:
        """Poll the nodes, and record the leader that each reports for each term."""
        while True:
            for node in list(cluster.nodes):
                if node not in cluster.nodes or not cluster.nodes[node].running:
                    continue
                status = await traffic.status(node)
                if status is not None and status["leader"]:
                    self.leaders[status["term"]].add(status["leader"])
            await asyncio.sleep(LOOK_S)

    async def _end(self, cluster: FaultCluster) -> None:
        """Kill all nodes, compare their Raft logs, and clean up."""
        for node in cluster.nodes.values():
            node.kill()
        if not self.problems:
            directories = {node: server.data / "cluster" / "log" for node, server in cluster.nodes.items()}
            self.problems += log_differences(directories)
        cluster.close()

    def _figures(self, seconds: float) -> dict[str, Any]:
        totals: Counter[str] = Counter()
        for count in self.counts.values():
            totals.update(count)
        return {
            "seed": self.options.seed,
            "rounds": self.rounds.total(),
            "seconds": round(seconds, 1),
            "load_average": round(os.getloadavg()[0], 1),
            "faults": {
                name: {
                    "rounds": self.rounds[name],
                    **{f"{of}p{part}_ms": _percentile_ms(times[of], part) for of in TIMES for part in (50, 99)},
                    **{key: self.counts[name][key] for key in ("acknowledged", "unknown", "injected")},
                }
                for name, times in sorted(self.times_s.items())
            },
            **{key: totals[key] for key in ("acknowledged", "refused", "not_done", "unknown", "reads", "lost")},
            "messages": {key: self.of_messages[key] for key in OF_MESSAGES},
            "mqtt": {key: self.of_mqtt[key] for key in OF_MQTT},
            "durable_messages": self.acknowledged,
            "terms": len(self.leaders),
            "histories_with_a_gap": totals["histories with a gap"],
            "skipped": self.skipped,
            "problems": self.problems,
            "ok": not self.problems and self.rounds.total() > 0,
        }


def _percentile_ms(times: list[float], percent: int) -> float | None:
    """Return a percentile of ``times`` in milliseconds, by the nearest-rank method."""
    return round(sorted(times)[max(0, math.ceil(len(times) * percent / 100) - 1)] * 1000, 1) if times else None


def show(figures: dict[str, Any]) -> None:
    """Print the results as a table."""
    heads = "".join(f"{f'{name} p50, p99 ms':>22}" for name in TIMES.values())
    print(f"{'fault':20} {'rounds':>6}{heads} {'writes':>8} {'unknown':>8} {'injected':>8}")
    for name, fault in figures["faults"].items():
        pairs = [(fault[f"{of}p50_ms"], fault[f"{of}p99_ms"]) for of in TIMES]
        times = "".join(" " * 22 if p50 is None else f"{p50:15.0f}{p99:7.0f}" for p50, p99 in pairs)
        counts = f"{fault['acknowledged']:8} {fault['unknown']:8} {fault['injected'] or '':>8}"
        print(f"{name:20} {fault['rounds']:6}{times} {counts}")
    for key, value in figures.items():
        if key not in ("faults", "skipped", "problems"):
            print(f"{key:20} {value}")
    for need, reason in figures["skipped"].items():
        names = ", ".join(fault.name for fault in FAULTS.values() if fault.needs == need)
        print(f"skipped, no {need}: {reason}: {names}")
    if not figures["skipped"]:
        print("skipped              nothing")
    for problem in figures["problems"]:
        print(f"PROBLEM: {problem}")


def parser() -> argparse.ArgumentParser:
    argument_parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    argument_parser.add_argument("--rounds", type=int, default=20, help="0: one for each fault")
    argument_parser.add_argument("--how", default="", help="names of faults, with commas; default: all")
    argument_parser.add_argument(
        "--leader-kills", type=int, default=0, help="add kill-leader rounds until there are this many"
    )
    argument_parser.add_argument(
        "--acknowledged", type=int, default=0, help="keep killing leaders until this many messages are acknowledged"
    )
    argument_parser.add_argument(
        "--no-namespaces", action="store_true", help="on loopback, without faults of the network"
    )
    argument_parser.add_argument("--list", action="store_true", help="the names of the faults")
    add_load_options(argument_parser)
    return argument_parser


def add_load_options(argument_parser: argparse.ArgumentParser) -> None:
    """Add the options that every ``Campaign`` needs."""
    argument_parser.add_argument("--seed", type=int, default=1)
    argument_parser.add_argument("--seconds", type=float, default=0.0, help="begin no round after so many")
    argument_parser.add_argument(
        "--hold", type=float, default=1.0, help="seconds that faults last at most behind the next write"
    )
    argument_parser.add_argument(
        "--workers", type=int, default=2, help="clients of each node that write and read all the time"
    )
    argument_parser.add_argument(
        "--rate", type=float, default=600.0, help="single publications and puts a second, in all"
    )
    argument_parser.add_argument(
        "--batched-rate", type=float, default=0.0, help="further publications a second, in batches"
    )
    argument_parser.add_argument("--profile", choices=("lan", "wan"), default="lan", help="the nodes' timing")
    argument_parser.add_argument("--keep-going", action="store_true", help="continue after a round that has problems")
    argument_parser.add_argument("--json", action="store_true")
    argument_parser.add_argument("--verbose", action="store_true", help="a line for each round")


async def _run(campaign: Campaign) -> dict[str, Any]:
    """Run a campaign, and cancel it on SIGTERM so that it still cleans up."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return await campaign.run()


def run_and_report(campaign: Campaign) -> int:
    """Run a campaign, print its results, and return the exit status."""
    gc.disable()  # Collect only between rounds, so that the pauses do not count as recovery time.
    try:
        figures = asyncio.run(_run(campaign))
    finally:
        gc.enable()
    if campaign.options.json:
        print(json.dumps(figures))
    else:
        show(figures)
    return 0 if figures["ok"] else 1


def main(arguments: list[str]) -> int:
    options = parser().parse_args(arguments)
    if options.list:
        print("\n".join(FAULTS))
        return 0
    unknown = [name for name in options.how.split(",") if name and name not in FAULTS]
    if unknown:
        print(f"no fault is called {', '.join(unknown)}; --list has the names", file=sys.stderr)
        return 2
    return run_and_report(Campaign(options))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
