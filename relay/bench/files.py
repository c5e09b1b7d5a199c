"""Benchmarks a 2 GiB transfer from ``relay send`` to ``relay receive`` through a node over TCP.

It measures throughput, and how much data is resent when either side is killed. The node uses default limits. The amount
resent is the number of bytes that the node read, as counted by the kernel, minus the file's size.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import psutil

from relay.bench.measurement import Measurement
from relay.bench.server import Server, benchmark_node, cpu_s, temp_directory
from relay.bench.tunnel import RELAY
from relay.config import Slow
from relay.errors import ConfigError
from relay.util import platforms
from relay.wire.files import CHUNK_BYTES, WINDOW_BYTES

SIZE: Final = 2 * 2**30
KILLS: Final = 10
RATE_MIN: Final = 200.0
RESENT_MAX: Final = (CHUNK_BYTES + WINDOW_BYTES) / 2**20
"""The most data that may be resent after a process is killed, in MiB.

It is the size of the chunk that was being received, plus one flow-control window of data that was in flight.
"""
NAME: Final = "file.bin"


class _Run:
    """A running ``relay send`` or ``relay receive`` process."""

    def __init__(self, server: Server, *words: str) -> None:
        argv = [*RELAY, *words, "--through-node", "--json", "--url", server.addresses["tcp"]]
        self.process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)

    def until(self, event: str, done: int = 0) -> dict[str, Any]:
        """Wait for the next ``event`` that reports at least ``done`` bytes, and return it."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            output: dict[str, Any] = json.loads(line)
            if output["event"] == event and output.get("done", 0) >= done:
                return output
        raise ConfigError(f"{self.process.args!r} exited with {self.process.wait()} before reporting {event}")

    def kill(self) -> None:
        """Kill the process, to simulate a crash."""
        self.process.kill()
        self.process.communicate()


def measure(reactor: str, report: Callable[[str], object], size: int = SIZE) -> list[Measurement]:
    """Run the benchmark, reporting each step to ``report``.

    Raises ``ConfigError`` if the disk has no space for two copies of the file.
    """
    with (
        temp_directory() as directory,
        benchmark_node(reactor, more={"slow": {"queue_bytes_max": Slow().queue_bytes_max}}) as server,
    ):
        if shutil.disk_usage(directory).free < 2.2 * size:
            raise ConfigError(f"this benchmark needs {2.2 * size / 1e9:.1f} GB in {directory.parent}")
        size_label = f"{size / 2**30:g} GiB"
        report(f"writing a file of {size_label}")
        digest = _write(directory / NAME, size)

        report("sending it")
        with _pair(server, directory) as (sender, _):
            started_at, spent = time.monotonic(), cpu_s(server.pid)
            sender[0].until("progress")
            hashed = time.monotonic()
            sender[0].until("sent")
            ended, spent = time.monotonic(), cpu_s(server.pid) - spent
        corrupt = _hash(directory / "in" / NAME) != digest

        report(f"sending it again, killing a process {KILLS} times")
        before = _read_bytes(server.pid)
        with _pair(server, directory) as (sender, receiver):
            for kill in range(KILLS):
                sender[0].until("progress", (kill + 1) * size // (KILLS + 4))
                side, start = (receiver, _receiver) if kill % 2 else (sender, _sender)
                side[0].kill()
                side[0] = start(server, directory)
            sender[0].until("sent")
        resent_mib = (_read_bytes(server.pid) - before - size) / KILLS / 2**20
        corrupt_after_kills = _hash(directory / "in" / NAME) != digest

    resent = Measurement(f"data resent per kill ({KILLS} kills, alternating sides)", resent_mib, "MiB", most=RESENT_MAX)
    return [
        Measurement(f"{size_label}, from offer to disk", size / (ended - hashed) / 1e6, "MB/s", least=RATE_MIN),
        Measurement("including the sender's start-up and hashing", size / (ended - started_at) / 1e6, "MB/s"),
        Measurement("node throughput per core, by CPU time", size / max(spent, 0.01) / 1e6, "MB/s"),
        *([resent] if platforms.HAS_PROCFS else []),
        Measurement("files with a wrong SHA-256 (out of 2)", corrupt + corrupt_after_kills, "", most=0),
    ]


def _receiver(server: Server, directory: Path) -> _Run:
    run = _Run(server, "receive", str(directory / "in"), "--from", "ann", "--user", "bob")
    run.until("ready")
    return run


def _sender(server: Server, directory: Path) -> _Run:
    return _Run(server, "send", str(directory / NAME), "--to", "bob", "--user", "ann")


@contextlib.contextmanager
def _pair(server: Server, directory: Path) -> Iterator[tuple[list[_Run], list[_Run]]]:
    """Start a sender, and a receiver that writes to an empty directory.

    Each process is wrapped in a list, so that the caller can replace it after killing it.
    """
    shutil.rmtree(directory / "in", ignore_errors=True)
    (directory / "in").mkdir()
    with contextlib.ExitStack() as stack:
        receiver = [_receiver(server, directory)]
        stack.callback(lambda: receiver[0].kill())
        sender = [_sender(server, directory)]
        stack.callback(lambda: sender[0].kill())
        yield sender, receiver


def _write(path: Path, size: int) -> str:
    block = os.urandom(CHUNK_BYTES - 8)
    with path.open("wb") as file:
        for chunk in range(size // CHUNK_BYTES):
            file.write(chunk.to_bytes(8) + block)
        os.fsync(file.fileno())
    return _hash(path)


def _hash(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _read_bytes(pid: int) -> int:
    """Return how much a process has read, including from sockets. Only Linux counts that; elsewhere this is 0."""
    return int(psutil.Process(pid).io_counters().read_chars) if platforms.HAS_PROCFS else 0
