"""Writes a small data directory with everything in it that a node stores, for ``relay/test/data/formatN``.

Only names that programs may use are imported, so it runs over the sources of the release whose format is kept::

    PYTHONPATH=CHECKOUT python -P relay/test/tools/make_format.py FOLDER

FOLDER gets ``node.tar.xz``, the data directory and the file of known servers that the command keeps, and
``written.json``: the configuration, what the node answered when it stored each thing, and every row of its store. The
node is stopped once in order and once by SIGKILL, with a message delivered and not acknowledged, so the logs of the
store and of the cluster are as after a crash. Its clock is set, and so is that of the node that reads the directory:
what is kept for a time is still there whenever that is.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import tarfile
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

from relay.bench.ports import free_port
from relay.client import aio
from relay.client.api import Client
from relay.test.support.servers.node_process import NodeProcess

BEGINNING = 1_735_689_600
"""When the node believes to start, in Unix time."""
CLOCK = """
import time
_real = time.time
_ahead = {} - _real()
time.time = lambda: _real() + _ahead
"""
DAY_S = 86_400
LATER_S = 20 * DAY_S
"""When a message for later is due."""
PASSWORD = "correct horse"
Written = dict[str, Any]  # Any: JSON


def configuration(webhook: int, peer: int, password: str) -> Written:
    """What is stored durably: all of it."""
    history = {"kind": "durable"}
    return {
        "auth": {
            "static": [
                {"name": "ann", "password_scrypt": password},
                {"name": "bob", "password_scrypt": password},
                {"name": "dan", "password_scrypt": password},
                {"name": "eve", "password_scrypt": password, "realm": "tenant"},
            ]
        },
        "channels": [
            {"pattern": "short", "history": {**history, "messages_max": 3}},
            {"pattern": "rooms.**", "history": history},
            {"pattern": "jobs.dead", "history": history},
        ],
        "history": {"idempotency_window_s": DAY_S},
        "queues": [
            {"pattern": "jobs", "idempotency_s": DAY_S, "dead_letter": "jobs.dead"},
            {"pattern": "$inbox", "idempotency_s": DAY_S},
        ],
        "webhooks": [
            {
                "name": "told", "url": f"http://127.0.0.1:{webhook}/", "secret": "0123456789abcdef",
                "channels": ["rooms.**"], "retry_s_max": 1,
            }
        ],
        "cluster": {
            "name": "kept", "node": 1, "listen": f"tcp:{peer}:interface=127.0.0.1",
            "peers": [{"node": 1, "address": f"tcp:127.0.0.1:{peer}"}],
            "keys": {"election_ttl_s": 3600},
        },
    }  # fmt: skip


async def place(client: Client, channel: str, value: Any, **options: Any) -> list[Any]:  # Any: as in ``publish``
    """Publish; the offset and the epoch."""
    done = await client.publish(channel, value, **options)
    assert done is not None
    return [done.offset, done.epoch]


async def channels(client: Client) -> Written:
    """Publications of all kinds; what a key was answered; a last value behind which others came."""
    found: Written = {}

    async def publish(channel: str, value: Any, **options: Any) -> None:  # Any: as above
        found.setdefault(channel, []).append(await place(client, channel, value, **options))

    await publish("rooms.blue", "first", tags={"lang": "en"}, metadata={"trace": "7"})
    await publish("rooms.blue", {"n": 2, "ü": [True, None]}, flags=("retained",), priority=1)
    await publish("rooms.blue", b"\x00\xff" * 40, filters=("gzip",))
    await publish("rooms.blue", "once", idempotency_key="k1")
    for number in range(7):
        await publish("short", f"{number}")
    return found


async def queues(client: Client) -> Written:
    """Messages that wait, that are done, dead, put off, in an inbox, and in a queue that is paused."""
    found: Written = {"jobs": []}
    for number in range(6):
        put = await client.enqueue("jobs", f"job {number}", ordering_key="a" if number < 2 else "", priority=2)
        found["jobs"].append(put.offset)
    found["later"] = (await client.enqueue("jobs", "job later", deliver_at=(BEGINNING + LATER_S) * 1000)).offset
    found["key"] = (await client.enqueue("jobs", "job with a key", idempotency_key="q1")).offset
    consumption = client.consume("jobs", credits=1, ack="explicit")
    async for delivery in consumption:
        if delivery.offset == found["jobs"][2]:
            await delivery.nack(dead=True, reason="no such file")
            break
        await delivery.ack()
    await consumption.stop()
    await client.enqueue("mails", "paused")
    await client.queue("mails", "pause")
    found["inbox"] = (await client.push("hello", "to ann", user="ann", level=2, idempotency_key="p1")).offset
    return found


async def cluster(client: Client) -> Written:
    """Keys, a lease, a duty, a client's session and a snapshot; then more, so that the log goes on behind it."""

    async def ask(name: str, **arguments: Any) -> dict[str, Any]:  # Any: JSON
        answer: dict[str, Any] = (await client.pull(f"$raft.{name}", arguments)).value
        return answer

    lease = (await ask("lease_grant", ttl_s=80_000))["lease"]
    session = (await ask("session_open"))["session"]
    found = {"lease": lease, "session": session}
    await ask("put", key="colour", value="blue")
    await ask("put", key="leased", value="for long", lease=lease)
    found["duty"] = await ask("campaign", election="chief", candidate="c1", lease=lease, value="here")
    found["numbered"] = await ask("put", key="counted", value="1", client=session, seq=1)
    await ask("snapshot")
    await ask("put", key="colour", value="green")
    found["pairs"] = await ask("range", prefix="")
    found["status"] = await ask("status")
    return found


def set_clock(node: NodeProcess, unix_s: float) -> None:
    """Let the node believe that it starts at this time."""
    (node.folder / "sitecustomize.py").write_text(CLOCK.format(unix_s))


async def first_life(node: NodeProcess) -> Written:
    """Everything that is stored in order."""
    async with await aio.connect(node.tcp, user="ann", password=PASSWORD) as ann:
        found = {"node": ann.welcome.node, "channels": await channels(ann), "cluster": await cluster(ann)}
    async with await aio.connect(node.tcp, user="dan", password=PASSWORD):
        pass  # was here
    async with await aio.connect(node.tcp, user="bob", password=PASSWORD) as bob:
        found["queues"] = await queues(bob)
    async with await aio.connect(node.tcp, user="eve", password=PASSWORD, realm="tenant") as eve:
        found["tenant"] = await place(eve, "rooms.blue", "another realm")
    return found


async def second_life(node: NodeProcess) -> Written:
    """What a crash leaves: a message that somebody holds, and publications that are only in the log."""
    ann = await aio.connect(node.tcp, user="ann", password=PASSWORD)
    online = await ann.online("dan")
    async for held in ann.consume("jobs", credits=1, ack="explicit"):
        last = await place(ann, "rooms.blue", "before the crash")
        node.signal(signal.SIGKILL)
        return {"held": held.offset, "last": last, "last_seen": online.last_seen}
    raise AssertionError("no message")


class Refusing(BaseHTTPRequestHandler):
    """A receiver of webhooks that is not ready: what it is told goes on waiting."""

    def do_POST(self) -> None:
        """503."""
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(503)
        self.end_headers()

    def log_message(self, format: str, *arguments: Any) -> None:  # Any: as its base
        """Nothing."""


def relay(*arguments: str, text: str = "", **environment: str) -> str:
    """What the command prints."""
    command = [sys.executable, "-P", "-c", "from relay.cli.main import main; main()", *arguments]
    environ = os.environ | environment
    return subprocess.run(command, input=text, capture_output=True, text=True, check=True, env=environ).stdout


def families(node: NodeProcess) -> list[str]:
    """The names of all metrics, with their kinds."""
    with urllib.request.urlopen(node.page + "metrics", timeout=10) as answer:
        return sorted(line.removeprefix("# TYPE ") for line in answer.read().decode().splitlines() if "# TYPE" in line)


def meet(port: int, config_home: Path) -> None:
    """Let the command take the key of the node at first use, or compare it with the one it knows."""
    url = f"tcp://127.0.0.1:{port}?key=first-use"
    relay("pub", "lobby", "hi", "--url", url, "--user", "ann", "--password", PASSWORD, XDG_CONFIG_HOME=str(config_home))


def main(folder: Path) -> None:
    """Write both files."""
    receiver = HTTPServer(("127.0.0.1", 0), Refusing)
    Thread(target=receiver.serve_forever, daemon=True).start()
    node, sealed = NodeProcess(), free_port()
    password = relay("config", "password", "--stdin", text=f"{PASSWORD}\n").strip()
    stored = configuration(receiver.server_port, free_port(), password)
    node.config |= stored
    address = f"tcp:{sealed}:interface=127.0.0.1"
    node.config["listeners"].append({"name": "sealed", "address": address, "protocols": ["relay"], "secure": {}})
    node.environment["PYTHONPATH"] = os.pathsep.join([str(node.folder), os.environ["PYTHONPATH"]])
    try:
        set_clock(node, BEGINNING)
        found = asyncio.run(first_life(node.start()))
        meet(sealed, node.folder)
        found["metrics"] = families(node)
        if node.stop():
            raise RuntimeError(node.log)
        set_clock(node, BEGINNING + 60)
        found |= asyncio.run(second_life(node.start()))
        node.stop()
        data = node.folder / "data"
        with tarfile.open(folder / "node.tar.xz", "w:xz") as archive:
            archive.add(data, "data")
            archive.add(node.folder / "relay", "relay")
        found["sealed"] = sealed
        found["identity"] = json.loads(relay("key", "show", "--data", str(data), "--json"))
        found["check"] = json.loads(relay("store", "check", str(data), "--json"))
        found["rows"] = [json.loads(line) for line in relay("store", "dump", str(data)).splitlines()]
        found["config"] = stored
    finally:
        node.close()
        receiver.shutdown()
    (folder / "written.json").write_text(json.dumps(found, indent=1, ensure_ascii=False) + "\n", "utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
