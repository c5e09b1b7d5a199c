"""Writes small data directories that hold everything a release stores, for ``relay/test/data/formatN``::

    python -m relay.test.tools.make_format CHECKOUT DIRECTORY

The nodes and commands run the sources in CHECKOUT; the clients are today's. DIRECTORY gets four fixtures:

- ``node.tar.xz`` and ``written.json``: a node without a cluster, and the command's file of known server keys.
- ``cluster.tar.xz`` and ``cluster.json``: three nodes.
- ``redis.json``: the keys of a Redis that holds histories, as its DUMP command serializes them.
- ``redis_store.json``: the same for a Redis that holds all the state of a node.

The JSON files hold the configuration and what the nodes answered when they stored each item. The nodes are stopped once
gracefully and once with SIGKILL while messages are unacknowledged, so their logs need recovery. Their clocks are set
to a fixed date, as are those of the nodes in ``test_data_formats``, so nothing in a fixture ever expires.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from email.message import Message
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import jwt

from relay.client import aio
from relay.client.api import Client
from relay.client.files.sending import send
from relay.dialects.mqtt import codec
from relay.dialects.wamp.codes import PUBLISH, PUBLISHED
from relay.test.support.fixtures.mqtt import V3, V5, ack, publish, subscribe
from relay.test.support.fixtures.mqtt_socket import PUBACK, PUBCOMP, PUBREC, PUBREL, SUBACK, MqttSocket
from relay.test.support.fixtures.wamp_socket import MsgPackWampSocket, WampSocket
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.util.ports import free_port

BEGINNING = 1_735_689_600
"""The Unix time that the nodes' clocks show at the first start."""
CLOCK = """
import time
_real = time.time
_ahead = {} - _real()
time.time = lambda: _real() + _ahead
"""
GAME = """
from relay.rooms import Room, checkpointed

@checkpointed(every_s=1)
class Tally(Room):
    pattern = "tally.*"
    hold_s = 3600
    state: dict[str, int]

    def created(self):
        self.state = {"points": 17}
"""
CARD_GAME = """
from pydantic import BaseModel

from relay.rooms import Room, checkpointed

class Deck(BaseModel):
    _top_card: str = ""

@checkpointed(every_s=1)
class Cards(Room):
    pattern = "cards.*"
    hold_s = 3600
    state: Deck

    def created(self):
        self.state = Deck()
        self.state._top_card = "queen"

    def asked(self, member, name, value):
        return self.state._top_card
"""
DAY_S = 86_400
LATER_S = 20 * DAY_S
"""The time after ``BEGINNING`` at which the scheduled message is due."""
LOGOUT_TIME = BEGINNING + 10.5
PASSWORD = "correct horse"
JWT_SECRET = "the secret of the stored data fixtures"
PERMISSIONS = ALL_PERMISSIONS | {"call": ["**", "$raft.**"]}
CANCEL_KEY = "the key that cancels a stored job"
HOURS = "open: no"
"""A document that YAML 1.1 and 1.2 read differently."""
FILE_CONTENT = bytes(range(256)) * 4
LARGE_ARGS = [{1: "x" * 8192}]
"""WAMP arguments with a key that JSON cannot represent. They are too large to be stored as metadata."""
UPLOAD_MEDIA_TYPE = "application/offset+octet-stream"
CLUSTER = {"name": "kept", "secret": "the secret of the stored cluster", "keys": {"election_ttl_s": 3600}}
RAFT_GROUPS = 4
"""One group for the keys, and three for histories, queues and sessions."""
Written = dict[str, Any]


def configuration(webhook: int, password: str) -> Written:
    """Return the settings for ``first_run`` and ``crash``. ``test_upgraded_sites`` gives them to the last release."""
    history = {"kind": "durable"}
    operator = {
        "call": ["$admin.**", "$raft.**", "$keys.orders.**", "$config.**"],
        "publish": ["config.**"],
        "subscribe": ["config.**"],
        "enqueue": ["reports"],
        "consume": ["reports"],
    }
    return {
        "auth": {
            "static": [
                {"name": "ann", "password_scrypt": password, "permissions": PERMISSIONS},
                {"name": "bob", "password_scrypt": password, "permissions": PERMISSIONS},
                {"name": "dan", "password_scrypt": password, "permissions": PERMISSIONS},
                {"name": "eve", "password_scrypt": password, "realm": "tenant", "permissions": PERMISSIONS},
                {"name": "ops", "password_scrypt": password, "permissions": operator},
            ],
            "jwt": [{"algorithms": ["HS256"], "secret": JWT_SECRET, "leeway_s": 60, "permissions": PERMISSIONS}],
        },
        "files": {"free_bytes_min": 0},
        "key_groups": [{"name": "orders"}],
        "rooms": {"classes": ["stored_game:Tally"], "key_group": "orders"},
        "channels": [
            {"pattern": "short", "history": {**history, "messages_max": 3}},
            {"pattern": "rooms.**", "history": history},
            {"pattern": "jobs.dead", "history": history},
        ],
        "history": {"idempotency_window_s": DAY_S},
        "schedules": [{"name": "summer", "cron": "0 3 1 7 *", "queue": "summer"}],
        "queues": [
            {"pattern": "jobs", "idempotency_s": DAY_S, "dead_letter": "jobs.dead"},
            {"pattern": "$inbox", "idempotency_s": DAY_S},
        ],
        "webhooks": [
            {
                "name": "told",
                "url": f"http://127.0.0.1:{webhook}/",
                "secret": "0123456789abcdef",
                "channels": ["rooms.**"],
                "retry_s_max": 1,
            }
        ],
    }


def with_settings_for_2_0(config: Written, password: str) -> Written:
    """Return ``config`` with the settings that ``data_since_2_0`` and ``second_run`` need."""
    warden = {
        "name": "warden",
        "password_scrypt": password,
        "realm": "restored",
        "permissions": {"call": ["$admin.**"]},
    }
    # This run is due as the nodes restart, a minute after BEGINNING.
    new_year = {"name": "new-year", "cron": "1 0 1 1 *", "queue": "greetings"}
    return config | {
        "auth": config["auth"] | {"static": [*config["auth"]["static"], warden]},
        "channels": [*config["channels"], {"pattern": "ledger.*", "history": {"kind": "durable"}}],
        "rooms": config["rooms"] | {"classes": [*config["rooms"]["classes"], "stored_card_game:Cards"]},
        "schedules": [*config["schedules"], new_year],
    }


async def place(client: Client, channel: str, value: Any, **options: Any) -> list[Any]:
    """Publish ``value``, and return its offset and epoch."""
    done = await client.publish(channel, value, **options)
    assert done is not None
    return [done.offset, done.epoch]


async def channels(client: Client) -> Written:
    """Publish with various options, including a retained message that others follow, and return the positions."""
    found: Written = {}

    async def publish(channel: str, value: Any, **options: Any) -> None:
        found.setdefault(channel, []).append(await place(client, channel, value, **options))

    await publish("rooms.blue", "first", tags={"lang": "en"}, metadata={"trace": "7"})
    await publish("rooms.blue", {"n": 2, "ü": [True, None]}, flags=("retained",), priority=1)
    await publish("rooms.blue", b"\x00\xff" * 40, filters=("gzip",))
    await publish("rooms.blue", "once", idempotency_key="k1")
    for number in range(7):
        await publish("short", f"{number}")
    async with asyncio.timeout(60):  # SQLite trims in the background.
        while len((await client.history("short")).events) > 3:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return found


async def queues(client: Client) -> Written:
    """Store waiting, acknowledged, dead and scheduled messages, and one each in an inbox and a paused queue."""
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


async def changed_jobs(node: NodeProcess) -> Written:
    """Store a job with a cancel key, a cancelled job, and one that waits for its retry. Return their offsets."""
    async with await aio.connect(node.tcp, user="ops", password=PASSWORD) as ops:
        failed = await ops.enqueue("reports", "failed")
        consumption = ops.consume("reports", credits=1, ack="explicit")
        delivery = await anext(aiter(consumption))
        await delivery.nack(DAY_S, reason="no printer")
        await consumption.stop()

        cancelled = await ops.enqueue("reports", "cancelled")
        await ops.pull("$admin.queue.cancel", {"queue": "reports", "offset": cancelled.offset})
        request = {"queue": "reports", "body": "with a key", "cancel_key": CANCEL_KEY}
        with_key = (await ops.pull("$admin.enqueue", request)).value
        return {"failed": failed.offset, "cancelled": cancelled.offset, "with_key": with_key["offset"]}


async def tracked_jobs(node: NodeProcess) -> Written:
    """Store a tracked job's result, a cancelled tracked job and a waiting one. Return their handles by state."""
    async with await aio.connect(node.tcp, user="bob", password=PASSWORD) as bob:
        done = await bob.enqueue("exports", "done", track=True)
        consumption = await bob.consume("exports", lambda job: {"pages": 3}, track=True)
        async for _ in bob.follow_job(done.handle):
            pass
        await consumption.stop()

        cancelled = await bob.enqueue("exports", "cancelled", track=True)
        await bob.cancel_job(cancelled.handle)
        waiting = await bob.enqueue("exports", "waiting", track=True)
        return {"done": done.handle, "cancelled": cancelled.handle, "waiting": waiting.handle}


async def cluster(client: Client) -> Written:
    """Store keys, a lease, an election and a client session, take a snapshot, and write once more after it."""

    async def ask(name: str, **arguments: Any) -> dict[str, Any]:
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


async def keys(node: NodeProcess) -> list[Written]:
    """Store a plain key and a leased one on a node without a cluster, and return them."""
    async with await aio.connect(node.tcp, user="ops", password=PASSWORD) as ops:
        lease = (await ops.pull("$raft.lease_grant", {"ttl_s": 80_000})).value["lease"]
        await ops.pull("$raft.put", {"key": "colour", "value": "blue"})
        await ops.pull("$raft.put", {"key": "leased", "value": "for long", "lease": lease})
        return (await ops.pull("$raft.range", {"prefix": ""})).value["pairs"]


async def key_group_and_document(node: NodeProcess) -> Written:
    """Store a key in a key group and two documents of application configuration, and return the key."""
    async with await aio.connect(node.tcp, user="ops", password=PASSWORD) as ops:
        await ops.config.put("prices", "coffee: 3", format="yaml")
        await ops.config.put("hours", HOURS, format="yaml")
        await ops.key_group("orders").put("state/17", "closed")
        return (await ops.pull("$keys.orders.get", {"key": "state/17"})).value


def mqtt(node: NodeProcess, client: str, level: int = V3, **options: Any) -> MqttSocket:
    """Connect an MQTT client as the user ann."""
    return MqttSocket(node.stream, client, level, user="ann", password=PASSWORD.encode(), **options)


def busy_client(node: NodeProcess) -> MqttSocket:
    """Connect the MQTT 5 client that is online when the nodes crash."""
    return mqtt(node, "busy", V5, clean=False, properties={codec.SESSION_EXPIRY: DAY_S})


def offline_session(subscriber_node: NodeProcess, publisher_node: NodeProcess) -> None:
    """Leave an MQTT 3.1.1 session with a subscription and two waiting messages, and a retained message."""
    with mqtt(subscriber_node, "sleeper", clean=False) as sleeper:
        assert sleeper.request(subscribe(1, "sensors/#", options=2)) == (SUBACK, 1, 2)
        sleeper.disconnect()
    with mqtt(publisher_node, "sensor") as sensor:
        assert sensor.request(publish("sensors/a", b"at least once", 1, 1))[0] == PUBACK
        assert sensor.request(publish("sensors/b", b"exactly once", 2, 2))[0] == PUBREC
        assert sensor.request(ack(PUBREL, 2))[0] == PUBCOMP
        assert sensor.request(publish("status/door", b"open", 1, 3, retain=True))[0] == PUBACK
        sensor.disconnect()


def restricted_last_value(node: NodeProcess) -> None:
    """Retain a WAMP event that only the user dan may see."""
    with contextlib.closing(WampSocket(node.stream, timeout_s=60)) as publisher:
        publisher.with_ticket("ann", PASSWORD)
        options = {"retain": True, "acknowledge": True, "eligible_authid": ["dan"]}
        assert publisher.ask(PUBLISH, options, "salary", [17])[0] == PUBLISHED


def token(token_id: str, user: str = "tom", issued_at: float = BEGINNING, **claims: str) -> str:
    """Return a token. It expires in 2286, because PyJWT reads the real clock."""
    payload = {"sub": user, "jti": token_id, "iat": issued_at, "exp": 10**10, **claims}
    return jwt.encode(payload, jwt.Key.load(JWT_SECRET, "HS256"))


async def operations(node: NodeProcess) -> Written:
    """Revoke tokens in each way, subscribe a user, and replace the reverse proxy's table."""
    table = {"routes": [{"pool": "site"}], "pools": [{"name": "site", "backends": [{"address": "procedure:site"}]}]}
    async with await aio.connect(node.tcp, user="ops", password=PASSWORD) as ops:
        await ops.pull("$admin.token.revoke", {"token": "revoked"})
        await ops.pull("$admin.token.revoke", {"user": "banned"})
        await ops.pull("$admin.token.revoke", {"user": "left", "issuer_time_us": int(LOGOUT_TIME * 1_000_000)})
        await ops.pull("$admin.channel.subscribe", {"user": "member", "channel": "team"})
        await ops.pull("$admin.proxy.set", {"table": table})
        return {"proxy": (await ops.pull("$admin.proxy.get", {})).value}


async def revoke_channel_and_realm(node: NodeProcess) -> None:
    """Revoke a user's subscription tokens for one channel, and all tokens of a realm."""
    async with await aio.connect(node.tcp, user="ops", password=PASSWORD) as ops:
        await ops.pull("$admin.channel.remove", {"user": "removed", "channel": "board"})
    async with await aio.connect(node.tcp, user="warden", password=PASSWORD, realm="restored") as warden:
        await warden.pull("$admin.token.revoke", {"everybody": True})


def journaled_publications(subscriber_node: NodeProcess, publisher_node: NodeProcess) -> None:
    """Leave an MQTT session with a publication that a history has too, and one that is only for the session's user."""
    with mqtt(subscriber_node, "auditor", clean=False) as auditor:
        assert auditor.request(subscribe(1, "ledger/+", options=1)) == (SUBACK, 1, 1)
        auditor.disconnect()
    with contextlib.closing(WampSocket(publisher_node.stream, timeout_s=60)) as publisher:
        publisher.with_ticket("bob", PASSWORD)
        assert publisher.ask(PUBLISH, {"acknowledge": True}, "ledger.cash", ["for all"])[0] == PUBLISHED
        for user in ("dan", "ann"):
            options = {"acknowledge": True, "eligible_authid": [user]}
            assert publisher.ask(PUBLISH, options, "ledger.cash", [f"for {user}"])[0] == PUBLISHED


def shared_subscription(member_node: NodeProcess, publisher_node: NodeProcess) -> None:
    """Leave a message for a shared subscription whose only member is away. A cluster and Redis keep it in a queue."""
    with mqtt(member_node, "crew-member", clean=False) as member:
        assert member.request(subscribe(1, "$share/crew/tasks/#", options=1)) == (SUBACK, 1, 1)
        member.disconnect()
    with mqtt(publisher_node, "dispatcher") as dispatcher:
        assert dispatcher.request(publish("tasks/1", b"sweep", 1, 1))[0] == PUBACK
        dispatcher.disconnect()


def pump_client(node: NodeProcess) -> MqttSocket:
    """Connect the MQTT 5 device that provides a procedure."""
    return mqtt(node, "pump", V5, clean=False, properties={codec.SESSION_EXPIRY: DAY_S})


def device_procedure(node: NodeProcess) -> None:
    """Leave an MQTT session that provides a procedure."""
    with pump_client(node) as pump:
        assert pump.request(subscribe(1, "pump/blink", level=V5)) == (SUBACK, 1, 0)
        pump.disconnect()


def large_originals(node: NodeProcess) -> None:
    """Retain ``LARGE_ARGS``, sent as MessagePack, in a channel with a history and in one without."""
    with contextlib.closing(MsgPackWampSocket(node.stream, timeout_s=60)) as publisher:
        publisher.with_ticket("ann", PASSWORD)
        for channel in ("rooms.plans", "plans"):
            assert publisher.ask(PUBLISH, {"retain": True, "acknowledge": True}, channel, LARGE_ARGS)[0] == PUBLISHED


def request_file(
    node: NodeProcess, method: str, path: str, headers: dict[str, str], body: bytes | None = None
) -> tuple[Message, bytes]:
    """Send a request to the file store as the user tom, and return the response's headers and body."""
    common = {"Authorization": f"Bearer {token('valid')}", "Tus-Resumable": "1.0.0", "Content-Type": UPLOAD_MEDIA_TYPE}
    request = urllib.request.Request(node.page + path, body, common | headers, method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.headers, response.read()


def unfinished_upload(node: NodeProcess) -> str:
    """Upload ``FILE_CONTENT`` as the start of a file whose length is deferred, and return the file's path."""
    headers, _ = request_file(node, "POST", "files", {"Upload-Defer-Length": "1"}, FILE_CONTENT)
    return headers["Location"]


def start(nodes: Sequence[NodeProcess], unix_s: float) -> None:
    """Start the nodes together, with their clocks set to ``unix_s``."""
    for node in nodes:
        (node.folder / "sitecustomize.py").write_text(CLOCK.format(unix_s))
        (node.folder / "stored_game.py").write_text(GAME)
        (node.folder / "stored_card_game.py").write_text(CARD_GAME)
    with ThreadPoolExecutor() as pool:
        list(pool.map(NodeProcess.start, nodes))


def add_secure_listener(node: NodeProcess) -> int:
    """Add a listener for the secure channel, which uses the node's stored key, and return its port."""
    port = free_port()
    address = f"tcp:{port}:interface=127.0.0.1"
    node.config["listeners"].append({"name": "sealed", "address": address, "protocols": ["relay"], "secure": {}})
    return port


def allow_device_procedure(nodes: Sequence[NodeProcess]) -> None:
    """Let an MQTT device provide ``pump.blink`` on the nodes' stream listeners."""
    for node in nodes:
        [listener] = [each for each in node.config["listeners"] if each["name"] == "stream"]
        listener["mqtt"] = {"device_procedures": ["pump.blink"]}


def data_since_2_0(first: NodeProcess, last: NodeProcess) -> Written:
    """Store the kinds of data that 2.0 has added or changed.

    Call this before ``first_run``, which records a cluster's revision.
    """
    asyncio.run(revoke_channel_and_realm(first))
    journaled_publications(first, last)
    shared_subscription(first, last)
    device_procedure(first)
    large_originals(first)
    return {"upload": unfinished_upload(first)}


async def first_run(first: NodeProcess, last: NodeProcess) -> Written:
    """Store the other data that precedes the graceful stop. Without a cluster, both arguments are the same node."""
    async with await aio.connect(first.tcp, user="ann", password=PASSWORD) as ann:
        found = {"node": ann.welcome.node, "channels": await channels(ann)}
        found["grouped_key"] = await key_group_and_document(first)
        if "cluster" in first.config:
            found["cluster"] = await cluster(ann)
    if "cluster" not in first.config:
        found["pairs"] = await keys(first)
    async with await aio.connect(first.tcp, user="dan", password=PASSWORD) as dan:
        (first.folder / "notes.bin").write_bytes(FILE_CONTENT)
        await send(dan, first.folder / "notes.bin", "ann", store="always")
    async with await aio.connect(last.tcp, user="bob", password=PASSWORD) as bob:
        found["queues"] = await queues(bob)
    async with await aio.connect(last.tcp, user="eve", password=PASSWORD, realm="tenant") as eve:
        found["tenant"] = await place(eve, "rooms.blue", "another realm")
    found["changed_jobs"] = await changed_jobs(first)
    found["tracked_jobs"] = await tracked_jobs(first)
    offline_session(first, last)
    restricted_last_value(first)
    return found | await operations(first)


async def crash(nodes: Sequence[NodeProcess]) -> Written:
    """Kill the nodes while deliveries are unacknowledged and the last publication is only in the log."""
    first = nodes[0]
    with busy_client(first) as busy, mqtt(first, "sensor", will=("wills/sensor", b"gone", 1, True)) as sensor:
        assert busy.request(subscribe(1, "orders/+", options=1, level=V5)) == (SUBACK, 1, 1)
        assert sensor.request(publish("orders/7", b"in flight", 1, 1))[0] == PUBACK
        packet_id = busy.receive().id
        ann = await aio.connect(first.tcp, user="ann", password=PASSWORD)
        online = await ann.online("dan")
        held = await anext(aiter(ann.consume("jobs", credits=1, ack="explicit")))
        room = await ann.rooms.create("tally.*")
        await asyncio.sleep(3)  # Several checkpoints are due in this time.
        last = await place(ann, "rooms.blue", "before the crash")
        for node in nodes:
            node.signal(signal.SIGKILL)
        for node in nodes:
            node.stop()
    return {"held": held.offset, "last": last, "last_seen": online.last_seen, "packet_id": packet_id, "room": room.name}


async def second_run(nodes: Sequence[NodeProcess]) -> Written:
    """Wait for a schedule's run, open a room whose state has a private attribute, and then ``crash``."""
    bob = await aio.connect(nodes[0].tcp, user="bob", password=PASSWORD)
    async with asyncio.timeout(60):
        while not (jobs := (await bob.queue("greetings", "peek"))["messages"]):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    room = await bob.rooms.create("cards.*")
    return {"scheduled_jobs": jobs, "card_room": room.name} | await crash(nodes)


class Refusing(BaseHTTPRequestHandler):
    """A webhook receiver that is never ready, so that deliveries stay pending."""

    def do_POST(self) -> None:
        """Respond with status 503."""
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(503)
        self.end_headers()

    def log_message(self, format: str, *arguments: Any) -> None:
        """Suppress the request log."""


def relay(*arguments: str, text: str = "", **environment: str) -> str:
    """Run the ``relay`` command, and return its output."""
    command = [sys.executable, "-P", "-c", "from relay.cli.main import main; main()", *arguments]
    environ = os.environ | environment
    return subprocess.run(command, input=text, capture_output=True, text=True, check=True, env=environ).stdout


def families(node: NodeProcess) -> list[str]:
    """Return the name and type of every metric."""
    with urllib.request.urlopen(node.page + "metrics", timeout=10) as answer:
        return sorted(line.removeprefix("# TYPE ") for line in answer.read().decode().splitlines() if "# TYPE" in line)


def meet(port: int, config_home: Path, **environment: str) -> None:
    """Connect with the command, which stores the node's key on first use and verifies it afterwards."""
    url = f"tcp://127.0.0.1:{port}?key=first-use"
    environment["XDG_CONFIG_HOME"] = str(config_home)
    relay("pub", "lobby", "hi", "--url", url, "--user", "ann", "--password", PASSWORD, **environment)


def use_sources(nodes: Sequence[NodeProcess], checkout: str) -> None:
    """Make the nodes run the sources in ``checkout``."""
    for node in nodes:
        node.environment["PYTHONPATH"] = os.pathsep.join([str(node.folder), checkout])


def restart(nodes: Sequence[NodeProcess]) -> None:
    """Stop the nodes gracefully, and start them again a minute after their first start."""
    for node in nodes:
        node.signal()
    for node in nodes:
        if node.process.wait(60):
            raise RuntimeError(node.log)
    start(nodes, BEGINNING + 60)


def write_node(checkout: str, config: Written, archive: Path) -> Written:
    """Write the data of a node without a cluster to ``archive``, and return what was stored."""
    with contextlib.closing(NodeProcess(config)) as node:
        sealed = add_secure_listener(node)
        allow_device_procedure([node])
        use_sources([node], checkout)
        start([node], BEGINNING)
        found = data_since_2_0(node, node)
        found |= asyncio.run(first_run(node, node))
        meet(sealed, node.folder, PYTHONPATH=checkout)
        found |= {"config": config, "sealed": sealed, "metrics": families(node)}
        restart([node])
        found |= asyncio.run(second_run([node]))
        data = str(node.folder / "data")
        pack(archive, {"data": node.folder / "data", "relay": node.folder / "relay"})
        return found | {
            "identity": json.loads(relay("key", "show", "--data", data, "--json", PYTHONPATH=checkout)),
            "check": json.loads(relay("store", "check", data, "--json", PYTHONPATH=checkout)),
            "rows": [json.loads(line) for line in relay("store", "dump", data, PYTHONPATH=checkout).splitlines()],
        }


def write_cluster(checkout: str, config: Written, archive: Path) -> Written:
    """Write the data of three nodes to ``archive``, and return what was stored."""
    config = config | {"cluster": CLUSTER}
    with contextlib.closing(ClusterProcesses(3, **config)) as processes:
        nodes = list(processes.nodes.values())
        allow_device_procedure(nodes)
        use_sources(nodes, checkout)
        start(nodes, BEGINNING)
        wait_for_leaders(nodes)
        found = data_since_2_0(nodes[0], nodes[-1])
        found |= asyncio.run(first_run(nodes[0], nodes[-1]))
        found |= {"config": config, "metrics": families(nodes[0])}
        restart(nodes)
        wait_for_leaders(nodes)
        found |= asyncio.run(second_run(nodes))
        pack(archive, {f"n{number}": node.folder / "data" for number, node in processes.nodes.items()})
        return found


def start_redis() -> RedisProcess:
    """Start a Redis whose clock shows ``BEGINNING``, because the nodes take their time from it."""
    redis = RedisProcess()
    redis.shift_clock(BEGINNING - time.time())
    return redis.start()


def write_redis(checkout: str) -> Written:
    """Store histories in a Redis, and return its keys together with what was stored."""
    config = {
        "channels": [
            {"pattern": "short", "history": {"kind": "redis", "messages_max": 3}},
            {"pattern": "rooms.**", "history": {"kind": "redis"}},
        ]
    }

    async def publish_all(node: NodeProcess) -> Written:
        async with await aio.connect(node.tcp, user="ann") as ann:
            return await channels(ann)

    with (
        contextlib.closing(start_redis()) as redis,
        contextlib.closing(NodeProcess(config | {"redis": {"address": redis.address}})) as node,
    ):
        use_sources([node], checkout)
        start([node], BEGINNING)
        positions = asyncio.run(publish_all(node))
        # A node records the kind of Redis in the background, and can be ready before that.
        node.wait_until(lambda: redis.call("KEYS", "*{layout}:state"))
        node.stop()
        return {"config": config, "channels": positions, "keys": dump_keys(redis)}


def write_redis_store(checkout: str, config: Written) -> Written:
    """Store all of a node's state in a Redis, and return its keys together with what was stored."""
    config = config | {"store": {"kind": "redis"}}
    with (
        contextlib.closing(start_redis()) as redis,
        contextlib.closing(NodeProcess(config | {"redis": {"address": redis.address}})) as node,
    ):
        allow_device_procedure([node])
        use_sources([node], checkout)
        start([node], BEGINNING)
        found = data_since_2_0(node, node)
        found |= asyncio.run(first_run(node, node))
        found |= {"config": config, "metrics": families(node)}
        restart([node])
        found |= asyncio.run(second_run([node]))
        return found | {"keys": dump_keys(redis)}


def dump_keys(redis: RedisProcess) -> dict[str, str]:
    """Return every key, decoded as Latin-1, with its serialized value in Base64."""
    names = sorted(redis.call("KEYS", "*"))
    return {name.decode("latin-1"): base64.b64encode(redis.call("DUMP", name)).decode() for name in names}


def wait_for_leaders(nodes: Sequence[NodeProcess]) -> None:
    """Wait until every node has joined all Raft groups and knows their leaders."""
    for node in nodes:
        node.wait_until(functools.partial(_has_leaders, node))


def _has_leaders(node: NodeProcess) -> bool:
    known = [value for name, value in node.metrics().items() if name.startswith("relay_cluster_group_has_leader")]
    return len(known) >= RAFT_GROUPS and all(known)


def pack(archive: Path, directories: dict[str, Path]) -> None:
    """Archive ``directories`` under the given names. The files are sparse, because log segments are mostly zeros."""
    with tempfile.TemporaryDirectory() as staging:
        for name, directory in directories.items():
            subprocess.run(["cp", "-r", "--sparse=always", directory, f"{staging}/{name}"], check=True)
        subprocess.run(["tar", "--sparse", "-cJf", archive, "-C", staging, *directories], check=True)


def main(checkout: str, directory: Path) -> None:
    """Write all fixtures."""
    password = relay("config", "password", "--stdin", text=f"{PASSWORD}\n", PYTHONPATH=checkout).strip()
    directory.mkdir(exist_ok=True)
    with HTTPServer(("127.0.0.1", 0), Refusing) as receiver:
        Thread(target=receiver.serve_forever, daemon=True).start()
        config = with_settings_for_2_0(configuration(receiver.server_port, password), password)
        for write, name, record in ((write_node, "node", "written"), (write_cluster, "cluster", "cluster")):
            found = write(checkout, config, directory / f"{name}.tar.xz")
            (directory / f"{record}.json").write_text(json.dumps(found, indent=1, ensure_ascii=False) + "\n", "utf-8")
        found = write_redis_store(checkout, config)
        (directory / "redis_store.json").write_text(json.dumps(found, indent=1) + "\n", "utf-8")
        receiver.shutdown()
    (directory / "redis.json").write_text(json.dumps(write_redis(checkout), indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    main(os.path.abspath(sys.argv[1]), Path(sys.argv[2]))
