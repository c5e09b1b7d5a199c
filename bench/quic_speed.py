"""Measures relay's QUIC server with quic-go's client and with relay's own.

    bin/compile bench/quic_speed.py [--rounds 3] [--mbytes 100] [--mtu 1200]

It measures upload and download throughput, the handshake time, and the time to the first response with a session ticket
(0-RTT). Each row gives the median and range of the rounds. Rows marked ``of a core`` are MB per second of the server's
or of relay's client's CPU time, which does not depend on other load on the host.

The server is relay's QUIC port on relay's reactor, in a separate process (``relay.test.interop.peers.quic_peer``).
relay's client runs on asyncio.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
import time
from typing import Any, Final

from kcp_speed import cpu_s, pinned

from relay.client.aio import AsyncioRuntime
from relay.client.options import ClientOptions, TlsFiles
from relay.client.protocol.reconnect import parse
from relay.test.interop.quic_go import our_server, run
from relay.test.interop.run import build, go

COUNT: Final = 40
"""The number of connections over which the median handshake time is taken."""


class FlowLine:
    """A stand-in for the client's ``TransportAdapter`` that uploads ``coming`` bytes and downloads ``back`` bytes."""

    def __init__(self, back: int, coming: int) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.dropped = False
        self.back = back
        self.coming = coming
        self.full = False
        self.transport: Any = None
        self.ready = True
        self.opening: Any = None
        self.framing: Any = None

    def opened(self, transport: Any, reached: bool = True) -> None:
        """Send both sizes to the server, and start the upload."""
        self.transport = transport
        transport.write(self.back.to_bytes(8) + self.coming.to_bytes(8))
        self.proceed()

    def reached(self) -> None:
        """Ignore the notification that the server has responded."""

    def proceed(self) -> None:
        """Write until the upload is complete or the transport is full."""
        while self.coming > 0 and not self.full:
            chunk = bytes(min(65_536, self.coming))
            self.coming -= len(chunk)
            self.transport.write(chunk)

    def writable(self, yes: bool) -> None:
        """Pause or resume the upload."""
        self.full = not yes
        self.proceed()

    def received(self, data: bytes) -> None:
        """Count downloaded bytes, and finish when all have arrived."""
        self.back -= len(data)
        if self.back <= 0 and not self.done.done():
            self.done.set_result(None)

    def lost(self, reason: str) -> None:
        """Fail if the connection closes before the transfer is complete."""
        if not self.done.done():
            self.done.set_exception(ConnectionError(reason))


async def own(port: int, folder: str, back: int, coming: int) -> float:
    """Return the seconds that a transfer takes with relay's client."""
    options = ClientOptions(tls=TlsFiles(ca=f"{folder}/certificate.pem"))
    runtime = AsyncioRuntime(asyncio.get_running_loop(), options)
    line: Any = FlowLine(back, coming)
    start = time.monotonic()
    # With the JSON encoding, the transport passes on written bytes unchanged.
    line.opening = runtime.open(parse(f"quic://127.0.0.1:{port}?form=json"), line)
    await asyncio.wait_for(line.done, 120)
    seconds = time.monotonic() - start
    line.transport.abort()
    return seconds


def one_way(total: int, settings: dict[str, Any], client: str, upload: bool) -> dict[str, float]:
    """Transfer ``total`` bytes, and return the MB per second of wall time and of CPU time."""
    with tempfile.TemporaryDirectory() as folder:
        served = our_server(folder, [{"serve": "flow", "settings": settings}], preexec_fn=pinned(0))
        with served as (pid, (port,)):
            before, own_before = cpu_s(pid), time.process_time()
            figures: dict[str, float] = {}
            if client == "quic-go":
                seconds = run("upload" if upload else "download", port, folder, f"-bytes={total}")["seconds"]
            else:
                seconds = asyncio.run(own(port, folder, 1 if upload else total, total if upload else 0))
                figures["client, of a core"] = total / 1e6 / (time.process_time() - own_before)
            figures["MB/s"] = total / 1e6 / seconds
            figures["server, of a core"] = total / 1e6 / max(cpu_s(pid) - before, 0.01)
            return figures


def opening() -> dict[str, float]:
    """Measure the handshake and the first 0-RTT response, in milliseconds."""
    with tempfile.TemporaryDirectory() as folder:
        served = our_server(folder, [{"serve": "gate"}], preexec_fn=pinned(0))
        with served as (pid, (port,)):
            before = cpu_s(pid)
            found = run("early", port, folder, f"-count={COUNT}")
            return {
                "handshake ms": found["handshake_ms"],
                "0-RTT first answer ms": found["early_ms"],
                "fastest handshake ms": found["handshake_min_ms"],
                "fastest answer ms": found["early_min_ms"],
                "server ms a connection": (cpu_s(pid) - before) / (2 * COUNT + 1) * 1000,
            }


def main() -> int:
    parser = argparse.ArgumentParser(prog="bin/compile bench/quic_speed.py")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mbytes", type=int, default=100)
    parser.add_argument("--mtu", type=int, default=1200)
    options = parser.parse_args()
    compiler = go()
    if compiler is None:
        print("Go is not installed")
        return 1
    build(compiler, "quic")
    if (os.cpu_count() or 1) > 1:
        os.sched_setaffinity(0, {1})  # the clients' core, as in the other benchmarks
    settings = {"mtu_bytes": options.mtu}
    rows: dict[str, list[float]] = {}
    for _ in range(options.rounds):
        for client in ("quic-go", "relay"):
            for upload in (False, True):
                way = f"{client} to relay" if upload else f"relay to {client}"
                for what, figure in one_way(options.mbytes * 1_000_000, settings, client, upload).items():
                    rows.setdefault(f"{way}, {what}", []).append(figure)
        for what, figure in opening().items():
            rows.setdefault(what, []).append(figure)
    print(f"{'':40} {'median':>8} {'least':>8} {'most':>8}   (datagrams of {options.mtu} bytes)")
    for what, figures in rows.items():
        print(f"{what:40} {statistics.median(figures):8.1f} {min(figures):8.1f} {max(figures):8.1f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
