"""Runs quic-go's client against relay's QUIC server on loopback: ``python -m relay.test.interop quic``.

The client is a small Go program (``bench/quic``), which is built on demand. The servers are the product's port in a
process of its own (``relay.test.interop.peers.quic_peer``), and a node.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any, Final

import attrs

from relay.test.interop.run import TIMEOUT_S, build, go, process
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port
from relay.wire import handshake, kinds
from relay.wire.binary import BinaryDecoder, encode_frame, encode_stream
from relay.wire.message import Message

COUNT: Final = 40
DATAGRAMS_MIN: Final = COUNT - 4
"""On a busy host, a socket's buffer can overflow even on loopback."""
FIRST: Final = kinds.PREFACE + encode_stream(Message(kinds.PUBLISH, "room", b"first"))
ALONE: Final = encode_frame(Message(kinds.PUBLISH, "room", b"alone", flags=kinds.INDEPENDENT))
LOOSE: Final = encode_frame(Message(kinds.PUBLISH, "room", b"loose", flags=kinds.UNRELIABLE))


@attrs.frozen
class Row:
    """One case. ``serve`` and ``settings`` configure ``quic_peer``, unless ``node`` selects a whole node instead."""

    what: str
    command: str
    serve: str = "echo"
    settings: dict[str, Any] = attrs.field(factory=dict)
    node: bool = False


ROWS: Final = (
    Row("the session's stream", "echo"),
    Row("the same after Retry", "echo", settings={"retry": "always"}),
    Row("datagrams of 1452 bytes", "echo", settings={"mtu_bytes": 1452}),
    Row("streams of one message, DATAGRAM frames", "apart", "gate"),
    Row("0-RTT: the hello first", "early", "gate"),
    Row("a whole node: hello, welcome", "node", node=True),
)


def run(command: str, port: int, folder: str, *more: str) -> dict[str, Any]:
    """Run the Go program and return its JSON output, or raise ``RuntimeError`` with its error."""
    compiler = go()
    assert compiler is not None
    result = subprocess.run(
        [
            str(build(compiler, "quic")),
            command,
            f"-peer=127.0.0.1:{port}",
            f"-ca={folder}/certificate.pem",
            f"-first={FIRST.hex()}",
            *more,
        ],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S * 2,
    )
    if not result.stdout:
        raise RuntimeError(result.stderr.strip())
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def run_row(row: Row, port: int, folder: str, total: int) -> tuple[str, bool]:
    """Run a row, and return a summary and whether it passed."""
    if row.command == "echo":
        report = run("echo", port, folder, f"-bytes={total}")
        return f"{report['bytes']} bytes", report["equal"]
    if row.command == "apart":
        report = run(
            "apart", port, folder, f"-alone={ALONE.hex()}", f"-loose={LOOSE.hex()}", f"-count={COUNT}", "-within=20s"
        )
        summary = f"{report['streams']} and {report['datagrams']} of {COUNT}"
        return summary, report["streams"] == COUNT and report["datagrams"] >= DATAGRAMS_MIN
    if row.command == "early":
        report = run("early", port, folder, "-count=10")
        return f"{report['early']} of 10 early", report["early"] == 10
    hello = handshake.Hello(user="gopher", client="quic-go", features=("resume",))
    first = kinds.PREFACE + encode_stream(handshake.write(kinds.HELLO, hello))
    report = run("node", port, folder, f"-first={first.hex()}")
    messages = BinaryDecoder(65_536).receive(bytes.fromhex(report["got"]))
    return ", ".join(kinds.KINDS[message.kind] for message in messages), messages[0].kind == kinds.WELCOME


def with_node(row: Row, total: int) -> tuple[str, bool]:
    from relay.bench.certificates import make_certificate

    with tempfile.TemporaryDirectory() as folder:
        certificate, key = make_certificate(folder)
        port = free_port()
        node = NodeProcess()
        node.config["listeners"].append(
            {"address": f"udp:127.0.0.1:{port}", "transport": "quic", "tls": {"certificate": certificate, "key": key}}
        )
        try:
            node.start()
            return run_row(row, port, folder, total)
        finally:
            node.close()


@contextlib.contextmanager
def our_server(folder: str, specs: list[dict[str, Any]], **options: Any) -> Iterator[tuple[int, list[int]]]:
    """Run ``quic_peer`` during a ``with`` block, and yield its process ID and ports."""
    with process(
        [sys.executable, "-m", "relay.test.interop.peers.quic_peer", folder, json.dumps(specs)], **options
    ) as server:
        assert server.stdout is not None
        yield server.pid, json.loads(server.stdout.readline())


def outcomes(total: int) -> Iterator[tuple[Row, str, bool]]:
    """Yield each row with its summary and whether it passed. Requires Go."""
    served = [row for row in ROWS if not row.node]
    specs = [{"serve": row.serve, "settings": row.settings} for row in served]
    with tempfile.TemporaryDirectory() as folder, our_server(folder, specs) as (_, ports):
        for row, port in zip(served, ports, strict=True):
            yield row, *_caught(run_row, row, port, folder, total)
    for row in ROWS:
        if row.node:
            yield row, *_caught(with_node, row, total)


def _caught(function: Any, *arguments: Any) -> tuple[str, bool]:
    try:
        summary, passed = function(*arguments)
        return summary, passed
    except RuntimeError as error:
        return str(error), False


def table(total: int) -> int:
    """Print the results, and return the exit status."""
    if go() is None:
        print("quic-go: not run, Go is not installed")
        return 1
    wrong = 0
    print(f"{'peer':8} {'direction':9} {'what':40} {'came to':24} right")
    for row, summary, passed in outcomes(total):
        print(f"{'quic-go':8} {'to us':9} {row.what:40} {summary:24} {'yes' if passed else 'NO'}", flush=True)
        wrong += not passed
    print(f"{len(ROWS)} rows, {wrong} not right")
    return 1 if wrong else 0
