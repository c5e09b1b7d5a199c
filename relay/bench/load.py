"""Runs load generators and collects their results.

The Go generator is used where it is available, and the Python one otherwise. Both print lines of JSON. These mark the
phases of the run (``open``, ``begin`` and ``end``) and report progress. The last line is the result. See
``bench/load``.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

import relay
from relay.bench.server import cpu_s, divide_cores, pin_to_cores, resident_bytes
from relay.errors import RelayError

CHECKOUT: Final = Path(relay.__file__).parent.parent
SOURCE: Final = CHECKOUT / "bench" / "load"
BINARY: Final = CHECKOUT / "bench" / ".build" / "load"
COMPILED: Final = frozenset({"tcp", "unix", "ws"})
"""The transports that the Go generator supports. All others use the Python generator."""
NATS_VERSION: Final = "v2.15.3"
BUSY: Final = 0.9
"""A generator is considered the bottleneck if it uses the CPU for more than this fraction of the time."""


class LoadFailed(RelayError):
    """The load generator could not run the workload."""


@attrs.frozen
class Load:
    """The parameters for a load generator. ``bench/load/main.go`` describes each field."""

    workload: str
    address: str
    dialect: str = "relay"
    connections: int = 100
    window: int = 1
    rate: float = 0.0
    payload: int = 128
    seconds: float = 3.0
    warmup: float = 0.5
    channels: int = 1000
    token: str = attrs.field(default="", repr=False)
    user: str = "u"
    channel: str = "bench"
    procedure: str = "bench.echo"
    receivers: str = ""

    def arguments(self) -> list[str]:
        """Return the generator's command-line arguments."""
        return [f"-{name}={value}" for name, value in attrs.asdict(self).items() if value or name != "receivers"]


@attrs.frozen
class Result:
    """The result of one run of a load generator.

    ``cpu_s`` and ``resident_bytes`` are the server's CPU time and memory. They are None if its PID was not given.
    ``total_failure`` is the first error of a generator whose requests all failed, or "" if there is none.
    """

    load: Load
    rate: float
    count: int
    sent: int
    seconds: float
    errors: int
    latency_us: dict[str, float]
    generator_cpu_s: float
    histogram_ns: dict[int, int] = attrs.field(factory=dict, repr=False)
    cpu_s: float | None = None
    resident_bytes: int | None = None
    first_error: str = ""
    total_failure: str = ""

    def raise_if_failed(self, advice: str = "") -> None:
        """Raise ``LoadFailed``, with ``advice`` at the end of its message, if all requests of a generator failed."""
        if self.total_failure:
            message = f"every request of a load generator failed: {self.total_failure}"
            raise LoadFailed(f"{message}; {advice}" if advice else message)

    @property
    def cpu_us(self) -> float | None:
        """The server's CPU microseconds per delivery, response or connection."""
        return None if self.cpu_s is None or not self.count else self.cpu_s / self.count * 1e6

    @property
    def ceiling(self) -> float:
        """The delivery rate, per second, at which one generator process would use a whole core."""
        return self.count / self.generator_cpu_s if self.generator_cpu_s else float("inf")

    @property
    def generator_is_limit(self) -> bool:
        """Whether the generator, and not the server, was the bottleneck."""
        return self.generator_cpu_s > BUSY * self.seconds

    def as_json(self) -> dict[str, Any]:
        """Return the result as a JSON-compatible dict, without the histogram."""
        values = attrs.asdict(self, filter=lambda attribute, _: attribute.name != "histogram_ns")
        values["cpu_us"] = self.cpu_us
        values["ceiling"] = None if self.ceiling == float("inf") else self.ceiling
        values["generator_is_limit"] = self.generator_is_limit
        return values


def choose_generator() -> tuple[list[str], str]:
    """Choose a generator, building the Go one if it is missing or out of date.

    Returns:
        A pair of the generator's command line and the reason why the Go generator cannot be used. The reason is "" if
        the Go generator was chosen.
    """
    if not SOURCE.is_dir():
        return _python(), "the compiled generator needs a checkout of relay's repository"
    # The program is named after its sources, so that checkouts of different revisions can share a build directory.
    sources = b"".join(file.read_bytes() for file in sorted([*SOURCE.glob("*.go"), SOURCE / "go.mod"]))
    program = BINARY.with_name(f"{BINARY.name}-{hashlib.sha256(sources).hexdigest()[:12]}")
    if program.exists():
        return [str(program)], ""

    go = shutil.which("go") or shutil.which("go", path="/usr/local/go/bin")
    if go is None:
        return _python(), "Go is not installed"
    BINARY.parent.mkdir(exist_ok=True)
    built = subprocess.run([go, "build", "-o", str(program), "."], cwd=SOURCE, capture_output=True, text=True)
    if built.returncode:
        return _python(), f"go build failed: {built.stderr.strip()[:300]}"
    return [str(program)], ""


def go_program(module: str, version: str) -> Path:
    """Return the path of a Go module's program, building it on first use. Raises ``LoadFailed``."""
    program = BINARY.parent / "go" / version / module.split("/")[2]
    if not program.exists():
        go = shutil.which("go") or shutil.which("go", path="/usr/local/go/bin")
        if go is None:
            raise LoadFailed("Go is not installed")
        settings = {**os.environ, "GOBIN": str(program.parent)}
        built = subprocess.run([go, "install", f"{module}@{version}"], env=settings, capture_output=True, text=True)
        if built.returncode:
            raise LoadFailed(f"go install {module} failed: {built.stderr.strip()[-200:]}")
    return program


PYTHON_ONLY: Final = frozenset(("queue",))
"""The workloads that only the Python generator implements."""


def _python() -> list[str]:
    return [sys.executable, "-m", "relay.bench.python_load"]


def compiled_for(address: str) -> bool:
    """Return whether the Go generator supports the transport of ``address``."""
    scheme, _, rest = address.partition("://")
    return scheme in COMPILED and "key=" not in rest.partition("?")[2]


def run(
    load: Load,
    pid: int | None = None,
    progress: Callable[[float, float], None] | None = None,
    marked: Callable[[str], None] | None = None,
) -> Result:
    """Run one generator against a server. Raises ``LoadFailed``.

    Args:
        pid: The server's process ID, for measuring its CPU time and memory.
        progress: Called with (elapsed seconds, rate) about once a second.
        marked: Called with "begin" and "end" around the measured interval.
    """
    return run_all([load], pid, progress, marked)


def run_all(
    loads: list[Load],
    pid: int | Sequence[int] | None = None,
    progress: Callable[[float, float], None] | None = None,
    marked: Callable[[str], None] | None = None,
) -> Result:
    """Run several generators concurrently and sum their results.

    The first generator determines when the measurement begins and ends.

    ``pid`` may list several server processes, whose CPU time and memory are then summed.
    """
    pids = [pid] if isinstance(pid, int) else list(pid or ())
    use_python = any(load.workload in PYTHON_ONLY or not compiled_for(load.address) for load in loads)
    command = _python() if use_python else choose_generator()[0]
    own_cores = divide_cores()[1]
    processes = [
        subprocess.Popen(
            [*command, *load.arguments()],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            preexec_fn=lambda: pin_to_cores(own_cores),
        )
        for load in loads
    ]

    try:
        cpu = [0.0, 0.0]
        resident = None
        results = []
        for number, process in enumerate(processes):
            last: dict[str, Any] = {}
            assert process.stdout is not None
            for line in process.stdout:
                last = json.loads(line)
                if number == 0 and marked is not None and last.get("mark") in ("begin", "end"):
                    marked(last["mark"])
                if number == 0 and pids and last.get("mark") in ("begin", "end"):
                    cpu[last["mark"] == "end"] = sum(map(cpu_s, pids))
                    resident = sum(map(resident_bytes, pids))
                elif number == 0 and progress is not None and "progress" in last:
                    progress(last["progress"]["at_s"], last["progress"]["rate"])
            if process.wait() or "rate" not in last:
                assert process.stderr is not None
                raise LoadFailed(process.stderr.read().strip()[:500] or "the generator exited without a result")
            results.append(last)
    finally:
        for process in processes:
            if process.poll() is None:
                process.kill()
                process.wait()
            for pipe in (process.stdout, process.stderr):
                if pipe is not None:
                    pipe.close()
    return _combine_results(loads, results, cpu[1] - cpu[0] if pids else None, resident)


def _combine_results(
    loads: list[Load], results: list[dict[str, Any]], cpu: float | None, resident: int | None
) -> Result:
    histogram: Counter[int] = Counter()
    for result in results:
        histogram.update({int(ns): count for ns, count in result["histogram_ns"].items()})
    latency = results[0]["latency_us"]
    if len(results) > 1:
        latency = {name: percentile_us(histogram, part) for name, part in QUANTILES.items()}

    total_failures = (
        result["first_error"]
        for load, result in zip(loads, results, strict=True)
        if result["errors"] and not result["count"] and load.workload != "idle"  # Idle connections count nothing.
    )
    return Result(
        loads[0],
        sum(result["rate"] for result in results),
        sum(result["count"] for result in results),
        sum(result["sent"] for result in results),
        results[0]["seconds"],
        sum(result["errors"] for result in results),
        latency,
        sum(result["cpu_s"] for result in results),
        dict(histogram),
        cpu,
        resident,
        next((result["first_error"] for result in results if result.get("first_error")), ""),
        next(total_failures, ""),
    )


QUANTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p999": 0.999, "max": 1.0}


def percentile_us(histogram: Counter[int], part: float) -> float:
    """Return the quantile ``part`` (0 to 1) of a nanosecond histogram, in microseconds."""
    rank = part * histogram.total()
    seen = 0
    for ns in sorted(histogram):
        seen += histogram[ns]
        if seen >= rank:
            return ns / 1000
    return 0.0
