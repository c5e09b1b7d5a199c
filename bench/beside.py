"""Compares the CPU time per message of this checkout with that of another revision.

Each round starts three nodes, one from this checkout and two from the revision, and runs every workload on all three at
once. They share a core, so a change in its speed affects them equally. The processes are new in each round, because
memory layout alone makes one process a few percent faster than the next. The difference between the revision's two
nodes shows the level of noise.
"""

from __future__ import annotations

import contextlib
import functools
import statistics
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import attrs
import deployments
import production
import report
from figures import Target

from relay.bench import load as generator
from relay.bench.server import Server, benchmark_node
from relay.bench.workloads import loads_for_workload
from relay.errors import ConfigError
from relay.test.support.paths import CHECKOUT

ROOT = Path(__file__).parent.parent
ROWS = ("fan-out", "one-to-one", "rpc")
MOST = 1.03
"""The highest acceptable ratio of this checkout's CPU time per message to the revision's."""
PRODUCTION_TARGET = Target(0.95, 1.0)
"""The least work per CPU second in a production row, as a multiple of the revision's."""
LEAST_ROUNDS = 5
"""With fewer rounds, the ratios are unreliable."""


def sources(revision: str, build: Path) -> tuple[str, Path]:
    """Extract ``revision`` under ``build``, compile it, and return its short hash and the directory to run."""
    done = subprocess.run(
        ["git", "rev-parse", "--short", "--verify", f"{revision}^{{commit}}"], cwd=ROOT, capture_output=True, text=True
    )
    if done.returncode:
        raise ConfigError(f"{revision} is not a revision of this repository; name a commit, a branch or a tag")
    name = done.stdout.strip()
    folder = build / "revisions" / name
    if not folder.exists():
        packed = subprocess.check_output(["git", "archive", name], cwd=ROOT)
        folder.mkdir(parents=True)
        subprocess.run(["tar", "-x"], input=packed, cwd=folder, check=True)
    return name, _compile(folder)


def _compile(checkout: Path) -> Path:
    """Compile an extracted revision in its own way, and return the directory to run."""
    run = functools.partial(subprocess.run, cwd=checkout, check=True, stdout=subprocess.DEVNULL)
    if (checkout / "bin" / "compile").exists():
        run([sys.executable, "-m", "relay.test.tools.compiled_copy"])
        return checkout / "build" / "compiled"
    # Up to 1.1, relay had C extensions. They were optional, so their build succeeds even if it has built nothing.
    run([sys.executable, "setup.py", "-q", "build_ext", "--inplace"])
    if (checkout / "relay/core/fastpath/check.py").exists():
        run([sys.executable, "-m", "relay.core.fastpath.check"])
    return checkout


def production_rows(rows: Sequence[production.Row], revision: str, build: Path) -> list[production.Row]:
    """Return ``rows`` with ``revision`` in place of their peers. Raises ``ConfigError`` if one cannot run on it."""
    name, source = sources(revision, build)
    changed: list[production.Row] = []
    for row in rows:
        if not isinstance(row, production.Comparison) or row.relay.deployment not in deployments.FOR_REVISIONS:
            raise ConfigError(f"the row {row.name} cannot run on another revision; leave it out of --only")
        deployment = deployments.add_revision(row.relay.deployment, name, source)
        baseline = attrs.evolve(row.relay, deployment=deployment, label=name)
        changed.append(attrs.evolve(row, baseline=baseline, target=PRODUCTION_TARGET))
    return changed


def with_revision(rows: Sequence[production.Row], revision: str, build: Path) -> list[production.Row]:
    """Return ``rows``, of which those that ``revision`` can run measure it beside their peers."""
    name, source = sources(revision, build)
    # The options of relay's own side may be for features that the revision lacks.
    return [_with_side(row, name, source, options={}) for row in rows]


def with_uncompiled(rows: Sequence[production.Row]) -> list[production.Row]:
    """Return ``rows``, of which those that can run from another directory also measure this checkout uncompiled."""
    return [_with_side(row, "uncompiled", CHECKOUT) for row in rows]


def _with_side(row: production.Row, label: str, source: Path, **changes: Any) -> production.Row:
    if isinstance(row, production.Procedure) or row.relay.deployment not in deployments.FOR_REVISIONS:
        return row
    deployment = deployments.add_revision(row.relay.deployment, label, source)
    side = attrs.evolve(row.relay, deployment=deployment, label=label, **changes)
    return attrs.evolve(row, others=(*row.others, side))


def compare(revision: str, build: Path, rounds: int, seconds: float, wanted: tuple[str, ...]) -> str:
    """Run the ``wanted`` workloads, and return the results as a Markdown table."""
    name, folder = sources(revision, build)
    times_by_row: dict[str, list[list[float]]] = {row: [] for row in wanted}
    for number in range(rounds):
        with contextlib.ExitStack() as stack:
            nodes = [stack.enter_context(benchmark_node("uv", source=source)) for source in (ROOT, folder, folder)]
            pool = stack.enter_context(ThreadPoolExecutor(len(nodes)))
            for row in wanted:
                # The load that starts first has the core to itself for a moment, so the order rotates.
                order = [(number + place) % len(nodes) for place in range(len(nodes))]
                futures = {index: pool.submit(cpu_us, row, nodes[index], seconds) for index in order}
                now, then, again = (futures[index].result() for index in sorted(futures))
                times_by_row[row].append([now, then, again])
                print(f"{row:12} {number + 1}/{rounds}  now {now:7.2f} µs  {name} {then:7.2f} {again:7.2f}", flush=True)
    head = ("workload", "µs of CPU each, now", name, "now ÷ it", f"{name} ÷ itself", f"at most {MOST} ×")  # noqa: RUF001
    return report.table(head, [_line(row, times) for row, times in times_by_row.items()])


def cpu_us(row: str, server: Server, seconds: float) -> float:
    """Run one workload, and return the server's CPU time per message."""
    asked = attrs.evolve(
        loads_for_workload(row, server.addresses["tcp"], dialect="relay")[0], seconds=seconds, warmup=0.5
    )
    result = generator.run(asked, server.pid)
    if result.errors or not result.cpu_us:
        raise SystemExit(f"bench/compare: {row}: {result.first_error or 'nothing arrived'}")
    return result.cpu_us


def _line(row: str, rounds: list[list[float]]) -> tuple[str, ...]:
    """Return a workload's table row: the median times and ratios, and a verdict that allows for the noise.

    Ratios are taken within each round, because the machine's speed drifts between rounds.
    """
    now, then, _ = (statistics.median(times) for times in zip(*rounds, strict=True))
    ratio = statistics.median(checkout / revision for checkout, revision, _ in rounds)
    itself = statistics.median(control / revision for _, revision, control in rounds)
    noise = max(itself, 1 / itself)
    verdict = "met" if ratio <= max(MOST, noise) else "missed"
    if len(rounds) < LEAST_ROUNDS:
        verdict += f" (fewer than {LEAST_ROUNDS} rounds)"
    return (row, f"{now:.2f}", f"{then:.2f}", f"{ratio:.3f}", f"{itself:.3f}", verdict)
