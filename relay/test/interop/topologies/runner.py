"""Runs the behaviours on one fleet, phase by phase."""

import asyncio
import contextlib
import os
import signal
import traceback

from relay.node.checks.per_node import per_node_warnings
from relay.node.data_layout import has_separate_stores
from relay.test.interop.topologies import admin, changes, features, following, ice, promises, routing, steady, tunnels
from relay.test.interop.topologies.behaviour import SETTLE_S, Behaviour
from relay.test.interop.topologies.endpoints import has_descriptors
from relay.test.interop.topologies.fleet import SINGLE_NODE, Fleet, config_of
from relay.test.support.polling import until
from relay.test.support.requirements import require


def behaviours_in(*modules):
    return {name: value for module in modules for name, value in vars(module).items() if isinstance(value, Behaviour)}


BEHAVIOURS = behaviours_in(steady, routing, features, admin, ice, tunnels, changes, following, *promises.MODULES)
SAMPLE = behaviours_in(steady, changes, following)
"""The behaviours that the tests check in each of their topologies, besides the promises."""
PROMISES = behaviours_in(*promises.MODULES)
PARALLEL_MAX = 6
MALFORMED_RECORD = "a record from another process cannot be read"
STEP_TIMEOUT_S = 60
FREEZE_S = 20
"""Long enough for the other nodes to forget the frozen one."""
WOKEN_EARLY = (
    "the frozen node did not stay stopped, so the checks of that phase prove nothing. The kernel resumes a stopped "
    "process when the shell that started the suite in the background exits; use the foreground, or setsid"
)
SHARED = "shared"


def support_for(topology, feature):
    """Return what relay claims about a feature: ``shared``, ``per node`` or ``no``."""
    config = config_of(topology)
    if feature == "keys and elections" and has_separate_stores(config):
        return "no"
    is_per_node = any(warning.startswith(f"{feature} are per node") for warning in per_node_warnings(config))
    return "per node" if is_per_node else SHARED


def run_topology(topology, behaviours, *, freeze):
    """Check the behaviours that are claimed to be shared. Return each behaviour's failure, or "" if it passed."""

    async def run():
        async with contextlib.AsyncExitStack() as cleanup:
            fleet = Fleet(topology, cleanup)
            await fleet.start()
            return await Runner(fleet, behaviours).run(freeze)

    return asyncio.run(run())


def assert_conforms(topology, behaviours):
    """Run the behaviours without freezing a node, and raise ``AssertionError`` with every failure."""
    require("procfs", "checkout")
    results = run_topology(topology, behaviours, freeze=False)
    failures = [f"{name}:\n{failure}" for name, failure in results.items() if failure]
    if failures:
        raise AssertionError("\n".join(failures))


class Runner:
    def __init__(self, fleet, behaviours):
        self._fleet = fleet
        self._behaviours = behaviours
        self._results = {}
        self._slots = asyncio.Semaphore(PARALLEL_MAX)

    async def run(self, freeze):
        await self._run_in_sequence("first")
        await self._run_steps(self._create_checks("steady"))
        await self._run_in_sequence("exclusive")

        phases = {behaviour.phase for behaviour in self._behaviours.values()}
        if "restart" in phases:
            await self._restart_nodes()
        if "outage" in phases:
            await self._cause_outage()
        # A crashed node stays missing, which would mask what the frozen one causes.
        if freeze and "freeze" in phases and self._fleet.topology not in SINGLE_NODE:
            await self._freeze_node()
        if phases & {"join", "leave", "crash"}:
            if self._fleet.topology == "workers":
                await self._replace_worker()
            elif self._fleet.topology != "one":
                await self._add_and_remove_nodes()
        await self._run_in_sequence("last")

        logs = [node.log for node in self._fleet.nodes if "Traceback" in node.log]
        self._results["no_exception_is_logged"] = "".join(log[log.index("Traceback") :][:3000] for log in logs)
        lines = [line for node in self._fleet.nodes for line in node.log.splitlines()]
        self._results["no_record_is_malformed"] = "\n".join(line for line in lines if MALFORMED_RECORD in line)
        return self._results

    async def _run_in_sequence(self, phase):
        for name, check in self._create_checks(phase).items():
            await self._run_step(name, check)

    async def _restart_nodes(self):
        async with self._phase("restart"):
            await asyncio.gather(*(asyncio.to_thread(node.stop) for node in self._fleet.nodes))
            await self._fleet.start_again()

    async def _cause_outage(self):
        nodes = self._fleet.nodes
        async with self._phase("outage"):
            # No process may live long enough to react to the death of another.
            pids = [pid for node in nodes for pid in (node.pid, *node.child_pids())]
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    os.kill(pid, number)
            await asyncio.gather(*(asyncio.to_thread(node.kill) for node in nodes))
            await until(lambda: not any(map(has_descriptors, pids)), "the workers to end")
            await self._fleet.start_again()

    async def _replace_worker(self):
        fleet = self._fleet
        node = fleet.a.node
        workers = node.child_pids()
        fleet.changed = await fleet.worker(node, workers[1])
        async with self._phase("join"), self._phase("crash"):
            os.kill(fleet.changed.pid, signal.SIGKILL)
            (replacement,) = await until(lambda: set(node.child_pids()) - set(workers))
            fleet.changed = await fleet.worker(node, replacement)
            # Until the replacement has started, the connections that the kernel assigns to it get no response.
            _, writer = await fleet.changed.open_connection()
            writer.close()

    async def _add_and_remove_nodes(self):
        fleet = self._fleet
        async with self._phase("join"):
            fleet.changed = await fleet.add_node()
        async with self._phase("leave"):
            await asyncio.to_thread(fleet.changed.node.stop)

        fleet.changed = await fleet.add_node()
        async with self._phase("crash"):
            _signal_all(fleet.changed.node, signal.SIGKILL)

    async def _freeze_node(self):
        fleet = self._fleet
        fleet.changed = fleet.c
        async with self._phase("freeze") as checks:
            _signal_all(fleet.c.node, signal.SIGSTOP)
            try:
                await asyncio.sleep(FREEZE_S)
                await self._advance(checks)
                if not fleet.c.node.is_suspended():
                    self._results["node_stays_frozen"] = WOKEN_EARLY
            finally:
                _signal_all(fleet.c.node, signal.SIGCONT)
            await fleet.wait_for_links()

    @contextlib.asynccontextmanager
    async def _phase(self, phase):
        checks = self._create_checks(phase)
        await self._advance(checks)
        await asyncio.sleep(SETTLE_S)
        yield checks
        await self._advance(checks)

    def _create_checks(self, phase):
        return {
            name: behaviour.check(self._fleet)
            for name, behaviour in self._behaviours.items()
            if behaviour.phase == phase and support_for(self._fleet.topology, behaviour.feature) == SHARED
        }

    async def _advance(self, checks):
        """Run each check up to its next ``yield`` or its end."""
        await self._run_steps({name: anext(check, None) for name, check in checks.items()})

    async def _run_steps(self, steps):
        await asyncio.gather(*(self._run_step(name, step) for name, step in steps.items()))

    async def _run_step(self, name, step):
        self._results.setdefault(name, "")
        try:
            async with self._slots, asyncio.timeout(STEP_TIMEOUT_S):
                await step
        except Exception:  # noqa: BLE001 - the failure is reported, and the other behaviours continue
            self._results[name] = traceback.format_exc() + self._recent_warnings()

    def _recent_warnings(self):
        """Return the nodes' last warnings, which may explain a failure."""
        warnings = []
        for node in self._fleet.nodes:
            warnings += [line for line in node.log.splitlines() if " warn " in line][-10:]
        return "\n".join(warnings)


def _signal_all(node, number):
    for pid in (node.pid, *node.child_pids()):
        os.kill(pid, number)
