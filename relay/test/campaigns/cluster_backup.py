"""Backs up a cluster under load, destroys it, restores it at another size, and then recovers from a lone survivor.

    python -m relay.test.campaigns.cluster_backup [--messages 100000] [--size 500] [--before 3] [--after 5] [--json]

The node that restores the backup is killed in the middle of the import, unless the import is over too soon. After the
restore, and again after all nodes but one have been lost, everything that was acknowledged must be there exactly once:
publications under their offsets, queued messages in order, a last value, a key, a persistent MQTT session with a
waiting message, and the revocation of a token.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt

from relay.client.aio import Client, connect
from relay.errors import Unauthenticated
from relay.test.support.fixtures.mqtt import publish, subscribe
from relay.test.support.fixtures.mqtt_socket import PUBACK, SUBACK, MqttSocket
from relay.test.support.polling import until, wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, inherited, report
from relay.test.support.settings import ALL_PERMISSIONS

CHANNELS: Final = [f"kept.{number}" for number in range(8)]
QUEUES: Final = ["jobs.a", "jobs.b"]
WINDOW: Final = 20
"""The requests in flight for each channel and queue."""
WAIT_S: Final = 600.0
SECRET: Final = "the secret of the backup campaign's tokens"
ACTIONS: Final = ("publish", "subscribe", "push", "enqueue", "consume", "manage")
SETTINGS: Final[dict[str, Any]] = {
    "channels": [{"pattern": "kept.*", "history": {"kind": "durable", "messages_max": 0, "bytes_max": 0}}],
    "auth": {
        "order": ["jwt", "anonymous"],
        "allow_anonymous": True,
        "anonymous": {
            "permissions": {**{action: ["**"] for action in ACTIONS}, "call": ["$admin.**", "$raft.**", "$backup.**"]}
        },
        "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
    },
}

Ledger = dict[str, dict[int, str]]
"""The acknowledged messages of each channel and queue, by offset."""


class Load(NamedTuple):
    """The number of messages before the backup, their size, and each writer's pause between windows."""

    messages: int
    size: int
    pause_s: float = 0.0


def token(token_id: str) -> str:
    """Return a login token."""
    return jwt.encode({"sub": "ann", "jti": token_id, "exp": 10**10}, jwt.Key.load(SECRET, "HS256"))


def relay(*arguments: object) -> dict[str, Any]:
    """Run a command with ``--json``, and return its result."""
    command = [sys.executable, "-P", "-c", "from relay.cli.main import main; main()", *map(str, arguments), "--json"]
    result = subprocess.run(command, capture_output=True, text=True, env=inherited(), check=False)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout.splitlines()[-1])


def start(*nodes: NodeProcess) -> None:
    """Start nodes concurrently, but not so many at once that they time out on a small machine."""
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(NodeProcess.start, nodes))


def kill(node: NodeProcess) -> None:
    """Crash a node."""
    node.signal(signal.SIGKILL)
    node.process.wait()


def unready(node: NodeProcess) -> str:
    """Return the reasons why a node is not ready, or ""."""
    try:
        urllib.request.urlopen(node.page + "readyz", timeout=30).close()
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()
    return ""


def wait_until_ready(*nodes: NodeProcess) -> None:
    """Wait until all of these nodes are ready."""

    def problems() -> list[object]:
        return [(reason, node.log) for node in nodes if (reason := unready(node))]

    wait_until(lambda: not any(map(unready, nodes)), problems, timeout_s=WAIT_S, interval_s=0.05)


def peak_megabytes(*nodes: NodeProcess) -> int:
    """Return the highest resident memory that any of the nodes has had."""
    statuses = (Path(f"/proc/{node.pid}/status").read_text() for node in nodes)
    return max(int(re.search(r"VmHWM:\s*(\d+)", status)[1]) for status in statuses) // 1024


async def write(client: Client, name: str, ledger: Ledger, load: Load, ending: asyncio.Event) -> None:
    """Write to one channel or queue until ``ending`` is set, recording each acknowledgement."""

    async def one(number: int) -> None:
        value = f"{name} {number} ".ljust(load.size, "x")
        send = client.enqueue if name in QUEUES else client.publish
        stored = await send(name, value, idempotency_key=str(number))
        ledger[name][stored.offset] = value

    while not ending.is_set():
        first = len(ledger[name])
        await asyncio.gather(*map(one, range(first, first + WINDOW)))
        await asyncio.sleep(load.pause_s)


async def back_up(cluster: ClusterProcesses, target: Path, load: Load) -> tuple[Ledger, dict[str, Any]]:
    """Back up the cluster while clients write. Return what was acknowledged before the backup began, and figures."""
    ledger: Ledger = {name: {} for name in (*CHANNELS, *QUEUES)}
    ending = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(await connect(cluster.url(node))) for node in cluster.nodes]
        await clients[0].call("$raft.put", {"key": "colour", "value": "blue"})
        await clients[0].call("$admin.token.revoke", {"token": "stolen"})
        await clients[0].publish("door", "open", flags=["retained"])
        # Each check takes one message, so that it has no effect on the next.
        for device in ("first", "second"):
            with MqttSocket(cluster.nodes[1].stream, device, clean=False) as sleeper:
                assert sleeper.request(subscribe(1, "alarms", options=1))[0] == SUBACK
                sleeper.disconnect()
        with MqttSocket(cluster.nodes[1].stream, "sensor") as sensor:
            assert sensor.request(publish("alarms", b"fire", 1, 1))[0] == PUBACK
        async with asyncio.TaskGroup() as writers:
            for at, name in enumerate(ledger):
                writers.create_task(write(clients[at % len(clients)], name, ledger, load, ending))
            await until(lambda: sum(map(len, ledger.values())) >= load.messages, timeout_s=WAIT_S)
            before = {name: dict(rows) for name, rows in ledger.items()}
            began = time.monotonic()
            await asyncio.to_thread(relay, "cluster", "backup", target, "--url", cluster.url(len(cluster.nodes)))
            took_s = time.monotonic() - began
            ending.set()
    acknowledged = sum(map(len, before.values()))
    return before, {
        "acknowledged before the backup": acknowledged,
        "acknowledged during the backup": sum(map(len, ledger.values())) - acknowledged,
        "backup s": round(took_s, 1),
    }


async def read(client: Client, name: str) -> tuple[str, dict[int, str]]:
    """Return the epoch and the messages of a channel or queue."""
    if name in CHANNELS:
        history = await client.history(name, limit=1 << 30)
        return history.epoch, {event.offset: event.value for event in history.events}
    rows: dict[int, str] = {}
    while page := (await client.queue(name, "peek", after=max(rows, default=0), limit=100))["messages"]:
        rows |= {message["offset"]: base64.b64decode(message["data"]).decode() for message in page}
    return "", rows


async def epochs_of(node: NodeProcess) -> set[str]:
    """Return the channels' epochs."""
    async with await connect(node.tcp) as client:
        return {(await client.history(name, limit=1)).epoch for name in CHANNELS}


async def check(node: NodeProcess, ledger: Ledger, old_epochs: set[str], device: str) -> list[str]:
    """Return what is wrong with the data on ``node``."""
    wrong = []
    async with await connect(node.tcp) as client:
        for name, expected in ledger.items():
            epoch, rows = await read(client, name)
            if lost := len(expected.items() - rows.items()):
                wrong.append(f"{name}: {lost} messages are lost or have moved")
            if len(set(rows.values())) < len(rows):
                wrong.append(f"{name}: messages are duplicated")
            if epoch in old_epochs:
                wrong.append(f"{name}: the epoch is unchanged")
        if (await client.call("$raft.get", {"key": "colour"})).value["value"] != "blue":
            wrong.append("the key has changed")
        if [event.value for event in await client.last_values("door")] != ["open"]:
            wrong.append("the last value is lost")
    async with await connect(node.tcp, token=token("valid")):
        with contextlib.suppress(Unauthenticated):
            async with await connect(node.tcp, token=token("stolen")):
                wrong.append("the revoked token is accepted")
    with MqttSocket(node.stream, device, clean=False) as sleeper:
        if not sleeper.session_present or sleeper.receive().payload != b"fire":
            wrong.append("the persistent session is lost")
    return wrong


def restore(cluster: ClusterProcesses, backup: Path) -> dict[str, Any]:
    """Restore the backup, with a crash of the importing node, and return figures."""
    importer = cluster.nodes[1]
    began = time.monotonic()
    relay("cluster", "restore", backup, importer.config["data"])
    start(*cluster.nodes.values())
    killed_at = None
    while killed_at is None and (why := unready(importer)):
        assert time.monotonic() - began < WAIT_S, (why, importer.log)
        if match := re.search(r"imported ([1-9][0-9]?)%", why):
            killed_at = int(match[1])
            kill(importer)
            importer.start()
        time.sleep(0.05)
    wait_until_ready(*cluster.nodes.values())
    return {"restore s": round(time.monotonic() - began, 1), "importer killed at percent": killed_at}


def recover(cluster: ClusterProcesses, ledger: Ledger) -> NodeProcess:
    """Acknowledge one more publication per channel, lose every node but the last, and make that one the only voter."""
    number = len(cluster.nodes)
    survivor = cluster.nodes[number]

    async def publish_more() -> None:
        async with await connect(survivor.tcp) as client:
            for name in CHANNELS:
                ledger[name][(await client.publish(name, "latest")).offset] = "latest"

    asyncio.run(publish_more())
    for node in cluster.nodes.values():
        kill(node)
    data = survivor.config["data"]
    section = survivor.config["cluster"]
    # The revocation must come from the replicated data. The node may have been killed before it saved its own copy.
    Path(data, "revoked.jsonl").unlink(missing_ok=True)
    relay("cluster", "recover", data)
    section["peers"] = [peer for peer in section["peers"] if peer["node"] == number]
    wait_until_ready(survivor.start())
    return survivor


def campaign(load: Load, before: int = 3, after: int = 5) -> dict[str, Any]:
    """Run the campaign and return its figures."""
    with contextlib.ExitStack() as stack:
        backup = Path(tempfile.mkdtemp(prefix="relay-backup-")) / "cluster.backup"
        stack.callback(shutil.rmtree, backup.parent)
        with contextlib.closing(ClusterProcesses(before, **SETTINGS)) as old:
            start(*old.nodes.values())
            wait_until_ready(*old.nodes.values())
            ledger, figures = asyncio.run(back_up(old, backup, load))
            figures["backup bytes"] = backup.stat().st_size
            epochs = asyncio.run(epochs_of(old.nodes[1]))
            figures["peak MB until the backup ended"] = peak_megabytes(*old.nodes.values())
            for node in old.nodes.values():
                kill(node)
        new = stack.enter_context(contextlib.closing(ClusterProcesses(after, **SETTINGS)))
        figures |= restore(new, backup)
        figures["peak MB during the restore"] = peak_megabytes(*new.nodes.values())
        restored = figures["wrong after the restore"] = asyncio.run(check(new.nodes[after], ledger, epochs, "first"))
        epochs |= asyncio.run(epochs_of(new.nodes[1]))
        survivor = recover(new, ledger)
        recovered = figures["wrong after the recovery"] = asyncio.run(check(survivor, ledger, epochs, "second"))
        figures["tracebacks"] = sum(node.log.count("Traceback") for node in new.nodes.values())
    return {**figures, "ok": not (restored or recovered or figures["tracebacks"])}


def main() -> int:
    """Run the campaign from the command line."""
    parser = argparse.ArgumentParser(prog="python -m relay.test.campaigns.cluster_backup")
    parser.add_argument("--messages", type=int, default=100_000, help="messages to store before the backup")
    parser.add_argument("--size", type=int, default=500, help="bytes per message")
    parser.add_argument("--before", type=int, default=3, help="nodes in the cluster that is backed up")
    parser.add_argument("--after", type=int, default=5, help="nodes in the cluster that is restored")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    return report(campaign(Load(options.messages, options.size), options.before, options.after), options.json)


if __name__ == "__main__":
    sys.exit(main())
