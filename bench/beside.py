"""Two revisions of relay beside each other: what a message costs each of them, in interleaved rounds.

Each round starts three nodes, this checkout, the revision, and the revision once more, and lets every workload run on
one after the other; who begins changes from round to round. New processes each time, because where things lie in memory
makes one process some percent faster than the next. What the revision shows against itself is what means nothing.
"""

from __future__ import annotations

import contextlib
import statistics
import subprocess
import sys
from pathlib import Path

import attrs
import report

from relay.bench import load as generator
from relay.bench.server import Server, node
from relay.bench.workloads import loads
from relay.errors import ConfigError

ROOT = Path(__file__).parent.parent
ROWS = ("fan-out", "one-to-one", "rpc")
MOST = 1.03
"""Of the revision's processor time for a message."""
LEAST_ROUNDS = 5
"""With fewer the ratios say little."""


def sources(revision: str, build: Path) -> tuple[str, Path]:
    """The short name of ``revision`` and its files, with compiled code as here."""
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
    _build_extensions(folder)
    return name, folder


def _build_extensions(checkout: Path) -> None:
    command = [sys.executable, "setup.py", "-q", "build_ext", "--inplace"]
    subprocess.run(command, cwd=checkout, check=True, stdout=subprocess.DEVNULL)


def compare(revision: str, build: Path, rounds: int, seconds: float, wanted: tuple[str, ...]) -> str:
    """Measure and say it in Markdown."""
    name, folder = sources(revision, build)
    _build_extensions(ROOT)
    found = {row: [[0.0, 0.0, 0.0] for _ in range(rounds)] for row in wanted}
    for number in range(rounds):
        with contextlib.ExitStack() as stack:
            nodes = [stack.enter_context(node("uv", source=each)) for each in (ROOT, folder, folder)]
            for row in wanted:
                for place in range(3):
                    which = (number + place) % 3
                    found[row][number][which] = cpu_us(row, nodes[which], seconds)
                now, then, again = found[row][number]
                print(f"{row:12} {number + 1}/{rounds}  now {now:7.2f} µs  {name} {then:7.2f} {again:7.2f}", flush=True)
    head = ("workload", "µs of CPU each, now", name, "now ÷ it", f"{name} ÷ itself", f"at most {MOST} ×")  # noqa: RUF001
    return report.table(head, [_line(row, each) for row, each in found.items()])


def cpu_us(row: str, server: Server, seconds: float) -> float:
    """Processor time of the server for a message."""
    asked = attrs.evolve(loads(row, server.addresses["tcp"], dialect="relay")[0], seconds=seconds, warmup=0.5)
    result = generator.run(asked, server.pid)
    if result.errors or not result.cpu_us:
        raise SystemExit(f"bench/compare: {row}: {result.first_error or 'nothing arrived'}")
    return result.cpu_us


def _line(row: str, rounds: list[list[float]]) -> tuple[str, ...]:
    """One workload: the medians, their ratio, and whether that is more than chance."""
    now, then, again = (statistics.median(each) for each in zip(*rounds, strict=True))
    ratio, itself = now / then, again / then
    noise = max(itself, 1 / itself)
    verdict = "met" if ratio <= max(MOST, noise) else "missed"
    if len(rounds) < LEAST_ROUNDS:
        verdict += f" (fewer than {LEAST_ROUNDS} rounds)"
    return (row, f"{now:.2f}", f"{then:.2f}", f"{ratio:.3f}", f"{itself:.3f}", verdict)
