"""Runs the rounds of the fault campaign against one deployment, and collects the results."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import os
import random
import sys
import time
import traceback
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Final

import attrs

from relay.errors import RelayError
from relay.test.campaigns.faults import absent_members, poison_plugin, rollouts
from relay.test.campaigns.faults.catalog import DEPLOYMENTS, FAULTS, WORKLOADS, Fault
from relay.test.campaigns.faults.clients import WAIT_S, cancel
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.holders import has_plugin
from relay.test.campaigns.faults.key_groups import has_key_groups
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.workload import Workload
from relay.test.support.requirements import missing
from relay.test.support.servers.cluster_processes import keep_logs

ROUND_S_MAX: Final = 10 * WAIT_S
SLOW_CHECK_S: Final = 10
OUTSIDE_ROUNDS: Final = "start and end"


@attrs.define
class Result:
    """What happened in the rounds of one fault."""

    rounds: int = 0
    injected: int = 0
    problems: list[str] = attrs.Factory(list)
    times_s: dict[str, list[float]] = attrs.Factory(lambda: defaultdict(list))


class Campaign:
    """Injects one fault per round into the deployment called ``name``."""

    def __init__(self, options: argparse.Namespace, name: str) -> None:
        self.options = options
        self.name = name
        self.dice = random.Random(options.seed)
        self.skipped: dict[str, str] = {}
        """Why this machine does not permit a fault, by the fault's name."""
        self.results: dict[str, Result] = defaultdict(Result)
        self.workloads: dict[str, Workload] = {}
        self._stage = OUTSIDE_ROUNDS
        self._logged: set[str] = set()

    @property
    def problems(self) -> list[str]:
        """The problems so far."""
        return [f"{name}: {problem}" for name, result in self.results.items() for problem in result.problems]

    @property
    def acknowledged(self) -> int:
        """The number of durable publications and puts that the ledgers have recorded so far."""
        counted = (("messages", "publications"), ("messages", "puts"), ("mqtt", "acknowledged"))
        return sum(self.workloads[name].counts[kind] for name, kind in counted if name in self.workloads)

    async def run(self) -> dict[str, Any]:
        """Run the rounds, and return the results."""
        begun_s = time.monotonic()
        plan = self.plan()
        with contextlib.closing(self.create_deployment()) as deployment:
            try:
                await self._start(deployment)
                for number, fault in enumerate(plan):
                    self._stage = fault.name
                    async with asyncio.timeout(ROUND_S_MAX):
                        await self._run_round(f"r{number}", fault, deployment)
                    is_late = 0 < self.options.seconds < time.monotonic() - begun_s
                    if is_late or (self.problems and not self.options.keep_going):
                        break
                self._stage = OUTSIDE_ROUNDS
                await self._run_checks(lambda workload: workload.finish())
            except (TimeoutError, AssertionError, RelayError, asyncio.CancelledError) as error:
                # A signal also ends with a report.
                frames = traceback.extract_tb(error.__traceback__)
                where = " > ".join(frame.name for frame in frames if "faults" in frame.filename)
                self._report([f"aborted in {where}: {error!r}"])
            finally:
                await self._stop(deployment)
        return self._figures(time.monotonic() - begun_s)

    def create_deployment(self) -> Deployment:
        """Create the deployment, without starting it."""
        return DEPLOYMENTS[self.name](self.options, namespaces=not self._why_missing("network"))

    def plan(self) -> Iterable[Fault]:
        """Return the fault of each round, leaving out those that the deployment or this machine does not permit."""
        parts = DEPLOYMENTS[self.name].parts
        applicable = [FAULTS[name] for name in self.options.how if FAULTS[name].target in parts]
        reasons = {needs: self._why_any_missing(needs) for needs in {fault.needs for fault in applicable}}
        self.skipped = {fault.name: reasons[fault.needs] for fault in applicable if reasons.get(fault.needs)}
        possible = [fault for fault in applicable if fault.name not in self.skipped]

        rounds = self.options.rounds or len(possible)
        kill = FAULTS["kill-leader"]
        chosen: list[Fault] = []
        while possible and len(chosen) < rounds:
            chosen += self.dice.sample(possible, len(possible))
        del chosen[rounds:]
        # Its low limit applies to every realm, and after a few rounds the other workloads' own would be full too.
        chosen.sort(key=lambda fault: fault.name != "full-store")
        if kill.target not in parts:
            return chosen
        for _ in range(self.options.leader_kills - chosen.count(kill)):
            chosen.insert(self.dice.randrange(len(chosen) + 1), kill)
        return self._extended(chosen, kill)

    def _extended(self, chosen: list[Fault], filler: Fault) -> Iterator[Fault]:
        yield from chosen
        while self.acknowledged < self.options.acknowledged:
            yield filler

    def _why_any_missing(self, needs: str) -> str | None:
        return next(filter(None, map(self._why_missing, needs.split())), None)

    def _why_missing(self, need: str) -> str | None:
        if need == "plugin":
            return None if has_plugin(self.options.nodes_python) else "the installation of --python lacks the plugin"
        if need == "rollout":
            has_it = has_plugin(self.options.nodes_python, rollouts.PLUGIN_MODULE)
            return None if has_it else "the installation of --python lacks the plugin"
        if need == "limits":
            has_them = has_plugin(self.options.nodes_python, "relay.core.queues.limiter")
            return None if has_them else "the installation of --python lacks the limits of queues"
        if need == "matches":
            has_them = has_plugin(self.options.nodes_python, "relay.node.room_checkpoints")
            return None if has_them else "the installation of --python lacks checkpoints"
        if need == "poison":
            has_it = has_plugin(self.options.nodes_python, poison_plugin.__name__)
            return None if has_it else "the installation of --python sets nothing aside"
        if need != "network":
            return missing(need)
        return "--no-namespaces" if self.options.no_namespaces else missing("namespaces")

    async def _start(self, deployment: Deployment) -> None:
        await deployment.prepare()
        names = [name for name in deployment.workloads if name != "holders" or not self._why_missing("plugin")]
        if not has_key_groups(self.options.nodes_python):  # Sources of configuration came with the same version.
            names = [name for name in names if name not in ("key_groups", "documents")]
        if "wills" in names and self._why_missing("rollout"):  # Stored wills came with the same version.
            names.remove("wills")
        if not has_plugin(self.options.nodes_python, absent_members.__name__):  # Earlier versions fail both.
            names = [name for name in names if name not in ("absent_members", "memory_topics")]
        if not has_plugin(self.options.nodes_python, "relay.core.losses"):  # Earlier versions lose messages in silence.
            names = [name for name in names if name != "receivers"]
        needs = {need for name in self.options.how for need in FAULTS[name].needs.split()}
        if "rollout" in needs and "node" in deployment.parts and not self._why_missing("rollout"):
            names.append("rollouts")
        if "limits" in needs and "node" in deployment.parts and not self._why_missing("limits"):
            names += ["limits", "long_jobs"]
        if "matches" in needs and "node" in deployment.parts and not self._why_missing("matches"):
            has_other_faults = any("matches" not in FAULTS[name].needs for name in self.options.how)
            names = [*names, "matches"] if has_other_faults else ["matches"]
        if "poison-job" in self.options.how and "node" in deployment.parts and not self._why_missing("poison"):
            names.append("poison")
        self.workloads = {name: WORKLOADS[name](deployment) for name in names if name in self.options.only}
        deployment.workload_settings = await self._for_all(lambda workload: workload.prepare())
        deployment.start()
        await deployment.healthy()
        await self._for_all(lambda workload: workload.open())

    async def _run_round(self, tag: str, fault: Fault, deployment: Deployment) -> None:
        begun_s = time.monotonic()
        if fault.prepare is not None:
            await fault.prepare(deployment)
        await self._for_all(lambda workload: workload.begin(tag))
        deployment.epochs_may_change = False
        deployment.clocks_may_be_wrong = False
        deployment.is_calm = False
        scene = Scene(deployment, self.workloads, self.dice, await deployment.leader())
        await scene.before()
        try:
            await fault.run(scene)
            deployment.start()
            await scene.act()
            await deployment.leader()
            await scene.wait(scene.has_recovered, "writes or publications are not acknowledged after the fault")
            await deployment.healthy()
            await asyncio.gather(*scene.actions)
            mended_s = time.monotonic()
            await self._run_checks(lambda workload: workload.end())
        finally:
            self._report(scene.problems)
            await cancel(scene.actions)
            for cleanup in scene.cleanups:
                await cleanup()
        await self._for_all(lambda workload: workload.clean_up_round())

        self._record_round(scene)
        nodes = f"leader {scene.leader.node}, follower {scene.follower.node}"
        self._log(f"{tag}, {nodes}: {mended_s - begun_s:.1f} s, and {time.monotonic() - mended_s:.1f} s to converge")
        if not gc.isenabled():
            gc.collect()

    def _record_round(self, scene: Scene) -> None:
        logged = {problem for node in scene.deployment.nodes.values() for problem in node.mistakes()}
        self._report(sorted(logged - self._logged))
        self._logged |= logged

        result = self.results[self._stage]
        result.rounds += 1
        result.injected += scene.injected
        for name, times_s in scene.recovery_times_s().items():
            result.times_s[name] += times_s

    async def _for_all(self, step: Callable[[Workload], Awaitable[Any]]) -> list[Any]:
        tasks = [asyncio.ensure_future(step(workload)) for workload in self.workloads.values()]
        try:
            return await asyncio.gather(*tasks)
        finally:
            await cancel(task for task in tasks if not task.done())

    async def _run_checks(self, find_problems: Callable[[Workload], Awaitable[list[str]]]) -> None:
        begun_s = time.monotonic()
        names = {workload: name for name, workload in self.workloads.items()}

        async def check(workload: Workload) -> None:
            self._report([f"{names[workload]}: {problem}" for problem in await find_problems(workload)])
            took_s = time.monotonic() - begun_s
            if took_s > SLOW_CHECK_S:
                self._log(f"{names[workload]} took {took_s:.0f} s")

        await self._for_all(check)

    def _report(self, problems: list[str]) -> None:
        self.results[self._stage].problems += problems
        for problem in problems:
            self._log(f"PROBLEM: {problem}")

    def _log(self, text: str) -> None:
        if self.options.verbose:
            print(f"{time.strftime('%X')} {self.name}, {self._stage}: {text}", file=sys.stderr, flush=True)

    async def _stop(self, deployment: Deployment) -> None:
        errors = await asyncio.gather(
            *(workload.close() for workload in self.workloads.values()), return_exceptions=True
        )
        self._report([f"a client failed: {error!r}" for error in errors if error is not None])
        for node in deployment.nodes.values():
            node.kill()
        if not self.problems:
            self._report(deployment.check_files())
        if self.problems:
            nodes = (*deployment.nodes.values(), *deployment.retired)
            keep_logs(f"faults-{self.name}", {node.node: node.log for node in nodes})

    def _figures(self, seconds: float) -> dict[str, Any]:
        rounds = sum(result.rounds for result in self.results.values())
        return {
            "seed": self.options.seed,
            "rounds": rounds,
            "seconds": round(seconds, 1),
            "load_average": round(os.getloadavg()[0], 1),
            "durable_messages": self.acknowledged,
            **{name: dict(workload.counts) for name, workload in self.workloads.items()},
            "faults": {name: attrs.asdict(result) for name, result in self.results.items()},
            "skipped": self.skipped,
            "problems": self.problems,
            "ok": not self.problems and rounds > 0,
        }
