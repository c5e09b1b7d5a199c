"""Runs wrk and an nginx backend for the proxy and tunnel benchmarks."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from relay.bench.server import Server, divide_cores, pin_to_cores
from relay.errors import ConfigError
from relay.nat.proxy.child_process import find_executable

LARGE_BYTES: Final = 16 * 2**20

BACKEND: Final = """\
daemon off; master_process off; pid nginx.pid; error_log stderr warn;
events {{ worker_connections 4096; }}
http {{
    access_log off; keepalive_requests 100000000; sendfile on;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; scgi_temp_path temp; uwsgi_temp_path temp;
    server {{
        listen 127.0.0.1:{0}; listen 127.0.0.1:{1};
        location / {{ return 200 "{2}"; }}
        location = /large {{ root .; }}
    }}
}}
"""


class WrkResult(NamedTuple):
    """The totals reported by wrk."""

    requests: int
    failed: int
    seconds: float


def start_wrk(port: int, seconds: int, path: str, *arguments: str) -> subprocess.Popen[str]:
    """Start wrk on the core for load generators, with 32 connections unless ``arguments`` overrides that."""
    command = ["wrk", "-t", "1", "-c", "32", "-d", str(seconds), "--timeout", "10", *arguments]
    return subprocess.Popen(
        [*command, f"http://127.0.0.1:{port}{path}"],
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: pin_to_cores(divide_cores()[1]),
    )


def wait_for_wrk(wrk: subprocess.Popen[str]) -> WrkResult:
    """Wait for wrk to exit and parse its output. Raises ``ConfigError``."""
    output = wrk.communicate()[0]
    requests, rate = re.search(r"(\d+) requests in", output), re.search(r"Requests/sec: +([\d.]+)", output)
    if requests is None or rate is None:
        raise ConfigError(f"wrk failed: {output}")
    failed = re.findall(r"(?:connect|read|write|timeout|responses:) (\d+)", output)
    return WrkResult(int(requests[1]), sum(map(int, failed)), int(requests[1]) / max(float(rate[1]), 1e-9))


@contextlib.contextmanager
def running_nginx(at: Path, ports: tuple[int, int]) -> Iterator[None]:
    """Run nginx on the core for load generators.

    It serves ``LARGE_BYTES`` bytes at ``/large``, and 100 bytes at any other path.
    """
    (at / "nginx.conf").write_text(BACKEND.format(*ports, "x" * 100))
    (at / "large").write_bytes(bytes(LARGE_BYTES))
    command = [str(find_executable("nginx")), "-p", f"{at}/", "-c", "nginx.conf", "-e", "stderr"]
    with Server(command, {"http": f"http://127.0.0.1:{ports[0]}"}, at, pinned=False) as server:
        if divide_cores()[1]:
            os.sched_setaffinity(server.pid, divide_cores()[1])
        yield
