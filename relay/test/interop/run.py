"""Runs relay against third-party implementations on loopback, and checks that data arrives unchanged.

    python -m relay.test.interop kcp [--bytes 1000000]
        prints a table; exit status 1 if any data differs
    python -m relay.test.interop quic
        the same for QUIC: relay.test.interop.quic_go
    python -m relay.test.interop clients
        WAMP, MQTT, Centrifuge: relay.test.interop.clients
    python -m relay.test.interop five [--only WORD]
        due, Teleport, Cable, Fabrica, Majula: relay.test.interop.compat

The KCP peers are Debian's ``kcptun`` and a small Go program that uses ``kcp-go`` and ``smux`` (``bench/kcp``). The
program is built on demand. The direction ``to us`` means that the peer is the client. Packet loss applies in both
directions, except with kcptun, where it applies only to relay's packets.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import attrs

from relay.client.options import KcpSettings
from relay.test.interop.peers.kcp_peer import EchoLine, echoed
from relay.test.support import requirements
from relay.test.support.paths import BENCH
from relay.test.support.servers.server_process import is_listening
from relay.testing._process import wait_for_startup
from relay.util.ports import free_port

BINARY: Final = BENCH / ".build" / "kcp"
KEY: Final = bytes(range(32)).hex()
PASSWORD: Final = "it's a secrect"  # kcptun's own default, spelled as there
CIPHERS: Final = (
    "null",
    "none",
    "xor",
    "salsa20",
    "aes-128",
    "aes-192",
    "aes",
    "aes-128-gcm",
    "aes-256-gcm",
)
TIMEOUT_S: Final = 60.0


@attrs.frozen
class Row:
    """One case. If ``to_us`` is set, the peer is the client."""

    peer: str
    to_us: bool
    cipher: str
    fec: str = "off"
    smux: int = 0
    loss: int = 0

    @property
    def mode(self) -> str:
        parts = [self.cipher]
        if self.fec != "off":
            parts.append(f"FEC {self.fec}")
        if self.smux:
            parts.append(f"smux {self.smux}")
        return ", ".join(parts)

    @property
    def settings(self) -> dict[str, Any]:
        """relay's KCP settings, for either role."""
        key = None if self.cipher in ("null", "none") else f"hex:{KEY}"
        if self.peer == "kcptun":
            key = PASSWORD
        settings = {"cipher": self.cipher, "error_correction": self.fec}
        return settings | ({"key": key} if key else {})


def rows_of_kcp_go() -> list[Row]:
    rows = [Row("kcp-go", to_us, cipher) for cipher in CIPHERS for to_us in (True, False)]
    for to_us in (True, False):
        rows += [
            Row("kcp-go", to_us, "null", loss=5),
            Row("kcp-go", to_us, "null", "10/3", loss=5),
            Row("kcp-go", to_us, "aes-256-gcm", "2/1", loss=10),
            Row("kcp-go", to_us, "null", smux=1),
            Row("kcp-go", to_us, "aes-256-gcm", smux=2),
            Row("kcp-go", to_us, "aes-256-gcm", "10/3", smux=2, loss=5),
        ]
    return rows


def rows_of_kcptun() -> list[Row]:
    return [
        Row("kcptun", to_us, cipher, fec, version, loss)
        for to_us in (True, False)
        for cipher, fec, version, loss in (
            ("aes", "10/3", 1, 0),
            ("aes", "10/3", 2, 3),
            ("salsa20", "10/3", 1, 0),
            ("salsa20", "off", 2, 0),
            ("aes-128", "10/3", 2, 0),
            ("xor", "10/3", 1, 0),
            ("none", "off", 1, 0),
        )
    ]


def go() -> str | None:
    return requirements.find("go")


def build(compiler: str, name: str = "kcp") -> Path:
    """Return the path of a Go program from ``peers/`` or ``bench/``, building it if its sources have changed."""
    source = Path(__file__).parent / "peers" / name
    if not source.is_dir():
        source = BENCH / name
    binary = BENCH / ".build" / name
    sources = [*source.glob("*.go"), source / "go.mod"]
    if not binary.exists() or any(file.stat().st_mtime > binary.stat().st_mtime for file in sources):
        binary.parent.mkdir(exist_ok=True)
        subprocess.run([compiler, "build", "-o", str(binary), "."], cwd=source, check=True)
    return binary


@contextlib.contextmanager
def process(command: list[str], **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Run a process during a ``with`` block, keeping its standard input open."""
    child = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, **options
    )
    try:
        yield child
    finally:
        child.kill()
        child.communicate()


@contextlib.contextmanager
def our_servers(specs: list[dict[str, Any]]) -> Iterator[list[int]]:
    """Run relay's servers in a child process, and yield their ports."""
    with process([sys.executable, "-m", "relay.test.interop.peers.kcp_peer", json.dumps(specs)]) as served:
        assert served.stdout is not None
        yield json.loads(served.stdout.readline())


def go_flags(row: Row) -> list[str]:
    data, _, parity = row.fec.partition("/") if row.fec != "off" else ("0", "", "0")
    return [
        f"-cipher={row.cipher}",
        f"-key={KEY}",
        f"-data={data}",
        f"-parity={parity}",
        f"-smux={row.smux}",
        f"-loss={row.loss}",
        f"-seconds={TIMEOUT_S:.0f}",
    ]


def our_client(row: Row, port: int, total: int) -> bool:
    """Return whether a loopback server echoes what relay's client sends."""

    async def run() -> bool:
        line = EchoLine(total, row.smux, 3, half_close=row.peer != "kcptun")
        return await echoed(port, KcpSettings(**row.settings), line, row.loss, TIMEOUT_S)

    return asyncio.run(run())


def with_kcp_go(row: Row, total: int, port: int) -> bool:
    """Run a row. ``port`` is relay's server, if the peer is the client."""
    if row.to_us:
        command = [str(BINARY), "echo", f"-peer=127.0.0.1:{port}", f"-bytes={total}", *go_flags(row)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S * 2)
        return bool(result.stdout) and bool(json.loads(result.stdout)["equal"])
    with process([str(BINARY), "serve", *go_flags(row)]) as served:
        assert served.stdout is not None
        place = served.stdout.readline().split()[-1]
        return our_client(row, int(place.rpartition(":")[2]), total)


# --- kcptun -------------------------------------------------------------------------------------------------------


def kcptun_flags(row: Row) -> list[str]:
    data, _, parity = row.fec.partition("/") if row.fec != "off" else ("0", "", "0")
    return [
        "--key",
        PASSWORD,
        "--crypt",
        row.cipher,
        "--datashard",
        data,
        "--parityshard",
        parity,
        "--nocomp",
        "--smuxver",
        str(row.smux),
        "--mode",
        "fast3",
    ]


@contextlib.contextmanager
def tcp_echo() -> Iterator[int]:
    """Run a TCP echo server, and yield its port."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve(connection: socket.socket) -> None:
            with connection, contextlib.suppress(OSError):
                while data := connection.recv(65536):
                    connection.sendall(data)

        def accept() -> None:
            with contextlib.suppress(OSError):
                while True:
                    connection, _ = server.accept()
                    threading.Thread(target=serve, args=(connection,), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        yield int(server.getsockname()[1])
        # A thread that waits in accept is not woken by close.
        server.shutdown(socket.SHUT_RDWR)


def tcp_client(port: int, total: int) -> bool:
    """Return whether data that is sent over TCP comes back unchanged."""
    line = bytes(index * 7 % 256 for index in range(65_536))
    sent = (line * (total // len(line) + 1))[:total]
    with socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT_S) as connection:
        sender = threading.Thread(target=connection.sendall, args=(sent,), daemon=True)
        sender.start()
        received = bytearray()
        with contextlib.suppress(TimeoutError):
            while len(received) < total and (data := connection.recv(65536)):
                received += data
    return received == sent


def wait_for_tcp(port: int, served: subprocess.Popen[str]) -> None:
    failure = wait_for_startup(served, lambda: is_listening(port), TIMEOUT_S)
    if failure is not None:
        raise RuntimeError(f"kcptun-client {failure}")


def with_kcptun(row: Row, total: int, port: int) -> bool:
    """Run a row. ``port`` is relay's server, if the peer is the client."""
    if row.to_us:
        local = free_port()
        command = ["kcptun-client", "-r", f"127.0.0.1:{port}", "-l", f"127.0.0.1:{local}", *kcptun_flags(row)]
        with process(command) as client:
            wait_for_tcp(local, client)
            return tcp_client(local, total)
    port = free_port()
    with tcp_echo() as target:
        command = ["kcptun-server", "-t", f"127.0.0.1:{target}", "-l", f"127.0.0.1:{port}", *kcptun_flags(row)]
        with process(command):
            # KCP sends again until the server is there.
            return our_client(row, port, total)


# --- the table ----------------------------------------------------------------------------------------------------

RUN: Final = {"kcp-go": with_kcp_go, "kcptun": with_kcptun}


def missing(peer: str) -> str:
    """Return what must be installed for a peer, or ""."""
    return requirements.missing("kcptun" if peer == "kcptun" else "go")


def outcomes(rows: list[Row], total: int) -> Iterator[tuple[Row, bool]]:
    """Yield each row with whether the data was unchanged. The peers must be installed."""
    if any(row.peer == "kcp-go" for row in rows):
        compiler = go()
        assert compiler is not None
        build(compiler)
    to_us = [row for row in rows if row.to_us]
    with our_servers([{"settings": row.settings, "loss": row.loss} for row in to_us]) as ports:
        of_row = dict(zip(map(id, to_us), ports, strict=True))
        for row in rows:
            yield row, RUN[row.peer](row, total, of_row.get(id(row), 0))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m relay.test.interop.run")
    parser.add_argument("protocol", choices=["kcp", "quic", "clients", "five"])
    parser.add_argument("--only", default="", help="of five: the rows that have these words")
    parser.add_argument("--bytes", type=int, default=1_000_000)
    options = parser.parse_args()
    if options.protocol == "quic":
        from relay.test.interop import quic_go

        return quic_go.table(options.bytes)
    if options.protocol == "clients":
        from relay.test.interop import clients

        return clients.table()
    if options.protocol == "five":
        from relay.test.interop.compat import table

        return table.table(options.only)
    rows: list[Row] = []
    if not missing("kcp-go"):
        rows += rows_of_kcp_go()
    if not missing("kcptun"):
        rows += rows_of_kcptun()
    for peer in RUN:
        if missing(peer):
            print(f"{peer}: not run, {missing(peer)}")
    wrong = 0
    print(f"{'peer':8} {'direction':9} {'mode':32} {'loss':>5} {'bytes':>9}  equal")
    for row, equal in outcomes(rows, options.bytes):
        count = options.bytes * (3 if row.smux and (row.peer == "kcp-go" or not row.to_us) else 1)
        way = "to us" if row.to_us else "from us"
        print(f"{row.peer:8} {way:9} {row.mode:32} {row.loss:4}% {count:9}  {'yes' if equal else 'NO'}", flush=True)
        wrong += not equal
    print(f"{len(rows)} rows, {wrong} not equal")
    return 1 if wrong or not rows else 0


if __name__ == "__main__":
    sys.exit(main())
