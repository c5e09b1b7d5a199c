"""Drives a load generator that keeps its connections open between rounds. See ``-rounds`` in ``bench/load/main.go``."""

from __future__ import annotations

import contextlib
import json
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import credentials
from deployments import Deployment

from relay.bench import load
from relay.bench.load import LoadFailed
from relay.bench.server import cpu_s, divide_cores, pin_to_cores, temp_directory

TIMEOUT_S = 120.0
"""How long a generator may take to connect, to finish a round or to disconnect."""


@attrs.frozen
class Round:
    """The result of one round.

    Attributes:
        count: The number of deliveries, replies, connections or ticks.
        server_cpu_s: The CPU time of all the server's processes.
        acknowledged: The number of acknowledgements that publishers received.
        update_bytes: In a game, the bytes that a player received for each tick.
    """

    count: int
    seconds: float
    server_cpu_s: float
    generator_cpu_s: float
    acknowledged: int
    p99_us: float | None
    update_bytes: float | None


class Generator:
    """A running load generator whose connections are open."""

    def __init__(self, process: subprocess.Popen[str], pids: Sequence[int]) -> None:
        self._process = process
        self._pids = pids

    def run_round(self) -> Round:
        """Measure once. Raises ``LoadFailed`` if there was an error or nothing arrived."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # the read below reports why the generator has exited
            self._process.stdin.write("\n")
            self._process.stdin.flush()
        self.wait_for("begin")
        before = sum(map(cpu_s, self._pids))
        self.wait_for("end")
        used = sum(map(cpu_s, self._pids)) - before
        result = self._read()
        if result.get("errors") or not result["count"]:
            raise LoadFailed(result.get("first_error", "nothing arrived during a round"))
        return Round(
            count=result["count"],
            seconds=result["seconds"],
            server_cpu_s=used,
            generator_cpu_s=result["cpu_s"],
            acknowledged=result.get("acknowledged", 0),
            p99_us=result.get("latency_us", {}).get("p99"),
            update_bytes=result.get("update_bytes"),
        )

    def wait_for(self, mark: str) -> None:
        """Skip the generator's output up to a mark."""
        while self._read().get("mark") != mark:
            pass

    def _read(self) -> dict[str, Any]:
        assert self._process.stdout is not None and self._process.stderr is not None
        watchdog = threading.Timer(TIMEOUT_S, self._process.kill)
        watchdog.start()
        try:
            line = self._process.stdout.readline()
        finally:
            watchdog.cancel()
        if not line:
            raise LoadFailed(self._process.stderr.read().strip()[-500:] or "the load generator stopped responding")
        return json.loads(line)


@contextlib.contextmanager
def connected(
    deployment: Deployment, transport: str, options: Mapping[str, object], command: Sequence[str] = ()
) -> Iterator[Generator]:
    """Start a generator on the load core and wait for it to connect. Leaving the block closes its sessions.

    Args:
        options: The generator's options. The extra option ``users`` is the number of tokens to issue.
        command: A program with the same interface as ``bench/load``, to run instead of it.
    """
    flags = {"address": deployment.address(transport), "dialect": deployment.dialects[transport], **options}
    flags |= deployment.options
    users = int(str(flags.pop("users")))
    prefix = str(flags.get("user", "u"))
    with temp_directory() as directory:
        if transport == "wss":
            flags["ca"] = deployment.ca
        if deployment.issue is not None:
            flags["logins"] = credentials.write_logins(Path(directory, "logins"), deployment.issue, users, prefix)
        argv = [
            *(command or deployment.client or load.choose_generator()[0]),
            "-rounds",
            *(f"-{name}={value}" for name, value in flags.items()),
        ]
        core, pipe = divide_cores()[1], subprocess.PIPE
        process = subprocess.Popen(
            argv, stdin=pipe, stdout=pipe, stderr=pipe, text=True, preexec_fn=lambda: pin_to_cores(core)
        )
        try:
            measured = (*deployment.servers, *deployment.stores, *deployment.companions)
            generator = Generator(process, [server.pid for server in measured])
            generator.wait_for("open")
            yield generator
            process.communicate(timeout=TIMEOUT_S)
        finally:
            if process.returncode is None:
                process.kill()
                process.communicate()
