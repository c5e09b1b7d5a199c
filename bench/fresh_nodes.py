"""Measures how long a test takes that gets a fresh node from ``relay.testing``. ``bench/bulk.py`` runs this.

The figure is the elapsed time per test. It includes a share of the first test, whose node has to import relay.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

TEST_COUNT: Final = 30
PUBLISH: Final = """
def test():
    with RelayServer() as server:
        server.backend.publish("news", "hello")
"""
JOIN_CHAT: Final = """
async def join_chat(server):
    async with await connect(server.url, token=server.token("ann")) as client:
        await client.subscribe("chat")

def test():
    with RelayServer(config="relay.yaml", key_name="backend") as server:
        asyncio.run(join_chat(server))
"""
RUN_TESTS: Final = """
import asyncio, sys, time
from relay.client import connect
from relay.testing import RelayServer
{test}
count, before = int(sys.argv[1]), time.perf_counter()
for _ in range(count):
    test()
print((time.perf_counter() - before) / count * 1000)
"""
CASES: Final = {"no plugin": PUBLISH, "the project of relay new": JOIN_CHAT}


def time_tests(source: Path, test: str) -> float:
    """Return the milliseconds per test, in a project that the checkout has created."""
    environment = os.environ | {"PYTHONPATH": str(source)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory() as directory:
        project = Path(directory, "project")

        def run_python(*arguments: str, cwd: Path = project) -> bytes:
            return subprocess.check_output([sys.executable, *arguments], cwd=cwd, env=environment)

        run_python("-m", "relay", "new", project.name, cwd=project.parent)
        program = RUN_TESTS.format(test=test)
        run_python("-c", program, "1")  # This caches the bytecode.
        return float(run_python("-c", program, str(TEST_COUNT)))


def measure(sources: dict[str, Path]) -> None:
    for case, test in CASES.items():
        print(f"fresh nodes, {case}")
        times_ms = []
        for name, source in sources.items():
            times_ms.append(time_tests(source, test))
            print(f"  {name:16} {times_ms[-1]:9.1f} ms  ({times_ms[-1] / times_ms[0]:.2f})", flush=True)
