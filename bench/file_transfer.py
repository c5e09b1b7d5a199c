"""Compares file transfers with plain TCP on limited uplinks. Needs root, iproute2 and nftables.

    bin/compile bench/file_transfer.py [--rounds 3] [LINK ...]

The sender and the receiver are behind NATs in network namespaces. relay's time runs from the call of ``send`` until the
file is verified and on disk, so it includes hashing and hole punching. TCP sends the same bytes from memory to the
node's host, with the system's congestion control. The exit status is 1 if the default transfer misses its target.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Coroutine
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from delay_line import delay_line

from relay.client.aio import connect
from relay.client.files.sending import send
from relay.test.support.faults.nat_lab import NODE, Host, Lab
from relay.test.support.faults.network import run

TARGET: Final = 0.85
"""The fraction of TCP's speed that the default transfer must reach on a limited link."""
RECEIVER_HOME: Final = 2
TCP_PORT: Final = 9000
MEBIBYTE: Final = 1 << 20
LOSS_RULES: Final = """
table ip loss {
    chain passing { type filter hook forward priority -5; numgen random mod 100 < %d drop; }
}
"""


class Uplink(NamedTuple):
    """A rate of 0 means no limit and no delay. Packets are lost in both directions."""

    file_mib: int
    mbit_per_s: int = 0
    round_trip_ms: int = 0
    loss_percent: int = 0


UPLINKS: Final = {
    "home": Uplink(file_mib=20, mbit_per_s=20, round_trip_ms=40),
    "lossy": Uplink(file_mib=20, mbit_per_s=20, round_trip_ms=40, loss_percent=1),
    "distant": Uplink(file_mib=40, mbit_per_s=50, round_trip_ms=150),
    "unlimited": Uplink(file_mib=200),
}


def limit_uplink(stack: ExitStack, lab: Lab, home: int, uplink: Uplink) -> None:
    """Apply the delay between a home's host and its router, and the rate and the loss in the router."""
    router = lab.network.space(home)
    host = lab.host_namespace(home)
    stack.enter_context(delay_line({router: "10.9.0.1/24", host: "10.9.0.2/24"}, uplink.round_trip_ms / 2000))
    run("ip", "-n", host, "route", "replace", "default", "via", "10.9.0.1")
    run(*f"tc -n {router} qdisc add dev wan root tbf rate {uplink.mbit_per_s}mbit burst 16k latency 100ms".split())
    if uplink.loss_percent:
        lab.nft(home, LOSS_RULES % uplink.loss_percent)


def start_receivers(stack: ExitStack, lab: Lab, inbox: Path) -> None:
    """Start ``relay receive``, and a TCP server that discards its input."""
    lab.home(RECEIVER_HOME, "port")
    command = [sys.executable, "-m", "relay", "receive", str(inbox), "--user=bob", "--yes", f"--url={lab.url}"]
    receiver = subprocess.Popen(lab.at_home(RECEIVER_HOME, command), stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    stack.enter_context(receiver)
    stack.callback(receiver.kill)
    assert receiver.stdout is not None
    receiver.stdout.readline()  # It prints a line when it is ready.

    async def discard(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while await reader.read(MEBIBYTE):
                pass

    node_host = stack.enter_context(Host(lab.network.space(NODE)))
    node_host.run(asyncio.start_server(discard, lab.address, TCP_PORT))


async def send_over_tcp(address: str, data: bytes) -> None:
    """Send ``data``, and wait until the server has read it."""
    reader, writer = await asyncio.open_connection(address, TCP_PORT)
    with closing(writer):
        for start in range(0, len(data), MEBIBYTE):
            writer.write(data[start : start + MEBIBYTE])
            await writer.drain()
        writer.write_eof()
        await reader.read()


def measure(lab: Lab, host: Host, inbox: Path, data: bytes, rounds: int) -> dict[str, list[float]]:
    """Return the Mbit/s of each round, for each kind of transfer."""
    path = inbox.parent / "file"
    path.write_bytes(data)
    speeds: dict[str, list[float]] = {}

    def record(name: str, transfer: Coroutine[Any, Any, object]) -> None:
        started_at = time.monotonic()
        host.run(transfer)
        speeds.setdefault(name, []).append(len(data) * 8e-6 / (time.monotonic() - started_at))

    for _ in range(rounds):
        record("TCP", send_over_tcp(lab.address, data))
        for name, direct in (("default", True), ("through the node", False)):
            client = host.run(connect(lab.url, user="ann"))
            record(name, send(client, path, "bob", direct=direct))
            host.run(client.close())
            (inbox / path.name).unlink()
    return speeds


def main() -> int:
    """Print the median and the range of the speeds on each link."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("links", nargs="*", default=list(UPLINKS), help=", ".join(UPLINKS))
    arguments = parser.parse_args()

    has_missed = False
    with ExitStack() as stack:
        inbox = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "inbox"
        inbox.mkdir()
        lab = stack.enter_context(closing(Lab()))
        lab.start_node(stack)
        start_receivers(stack, lab, inbox)

        for home, link_name in enumerate(arguments.links, RECEIVER_HOME + 1):
            uplink = UPLINKS[link_name]
            lab.home(home, "portnodrop")
            if uplink.mbit_per_s:
                limit_uplink(stack, lab, home, uplink)
            with lab.host(home) as host:
                speeds = measure(lab, host, inbox, os.urandom(uplink.file_mib * MEBIBYTE), arguments.rounds)

            ratio = median(speeds["default"]) / median(speeds["TCP"])
            cells = [f"{name} {median(runs):.1f} ({min(runs):.1f}-{max(runs):.1f})" for name, runs in speeds.items()]
            print(f"{link_name}: {', '.join(cells)} Mbit/s; the default reaches {ratio:.2f} of TCP", flush=True)
            if uplink.mbit_per_s and ratio < TARGET:
                has_missed = True
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
