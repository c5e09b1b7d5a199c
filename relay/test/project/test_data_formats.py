"""Opens data directories that earlier revisions wrote, and checks through real nodes that nothing is missing.

``relay/test/tools/make_format.py`` wrote the fixtures in ``relay/test/data``: ``formatN`` with version 0.N up
to 0.8, and then with 1.0.0rc1, 1.0.0 and 1.1.0. Never regenerate them; add a new fixture when the format changes.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re
import shutil
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client import aio
from relay.client.api import Client
from relay.client.files.receiving import Receiver
from relay.cluster.kv.internal_keys import is_internal
from relay.errors import Conflict, Unauthenticated
from relay.store.rollback_markers import MARKER_SUFFIX, _inode
from relay.test.support.fixtures.mqtt import ack, publish, subscribe
from relay.test.support.fixtures.mqtt_socket import PUBACK, PUBCOMP, PUBREC, PUBREL, SUBACK
from relay.test.support.paths import DATA
from relay.test.support.polling import wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.tools.make_format import (
    BEGINNING,
    CANCEL_KEY,
    FILE_CONTENT,
    LATER_S,
    LOGOUT_TIME,
    PASSWORD,
    PERMISSIONS,
    Written,
    add_secure_listener,
    busy_client,
    families,
    meet,
    mqtt,
    place,
    relay,
    start,
    token,
    wait_for_leaders,
)
from relay.util.ports import free_port

WAIT_S = 60.0


class WebhookHandler(BaseHTTPRequestHandler):
    """Accepts webhooks and appends their bodies to ``server.bodies``."""

    def do_POST(self) -> None:
        self.server.bodies.append(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *arguments: Any) -> None:
        """Keep the test output quiet."""


def adopt_rollback_markers(directory: Path) -> None:
    """Make an unpacked fixture look as if it had been written in place.

    A rollback marker records its own inode, and a node that finds a different one treats the data as a restored backup
    and starts new epochs. An upgrade leaves the inodes alone, so only that part of each marker is replaced.
    """
    for marker in directory.rglob(f"*{MARKER_SUFFIX}*"):
        words = marker.read_text().split()[:3] + [f"{number:020}" for number in _inode(str(marker))]
        marker.write_text(" ".join(words) + "\n")


def dump(data: Path) -> list[Written]:
    """Return the rows of the store in a data directory."""
    return [json.loads(line) for line in relay("store", "dump", str(data)).splitlines()]


def restore_redis(case, keys, unix_s):
    """Start a Redis that holds a fixture's keys. Its clock decides what has expired, so it is set back too."""
    redis = RedisProcess()
    case.addCleanup(redis.close)
    redis.shift_clock(unix_s - time.time())
    redis.start()
    for key, value in keys.items():
        redis.call("RESTORE", key.encode("latin-1"), 0, base64.b64decode(value))
    return redis


class FixtureCase(SynchronousTestCase):
    """Unpacks ``archive`` and offers checks against ``record``, which says what was stored in it."""

    archive: Path
    record: Path
    keys_have_digests = True
    """Whether idempotency keys were stored with a digest of their message."""

    def setUp(self) -> None:
        self.written: Written = json.loads(self.record.read_text("utf-8"))
        self.folder = Path(tempfile.mkdtemp(prefix="relay-format-"))
        self.addCleanup(shutil.rmtree, self.folder)
        with tarfile.open(self.archive) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.4 added the filters.
            archive.extractall(self.folder)
        adopt_rollback_markers(self.folder)

    def configuration(self) -> Written:
        """Start a webhook receiver, and return the recorded configuration with its address."""
        self.receiver = HTTPServer(("127.0.0.1", 0), WebhookHandler)
        self.receiver.bodies = []
        self.addCleanup(self.receiver.server_close)
        Thread(target=self.receiver.serve_forever, daemon=True).start()
        self.addCleanup(self.receiver.shutdown)
        config = self.written["config"]
        # These logins relied on the permissions that a credential had by default.
        for credential in (*config["auth"]["static"], *config["auth"].get("jwt", ())):
            credential.setdefault("permissions", PERMISSIONS)
        config["webhooks"][0]["url"] = f"http://127.0.0.1:{self.receiver.server_port}/"
        return config

    def check_webhooks(self, rows: list[Written]) -> None:
        """Every webhook event that was waiting in these rows of a store is delivered."""
        frames = [base64.b64decode(row["frame"]) for row in rows if row.get("queue") == "$webhook.told"]
        self.check_webhook_frames(frames)

    def check_webhook_frames(self, frames):
        waiting = {re.search(rb'"id":"[^"]+"', frame)[0] for frame in frames}
        self.assertGreater(len(waiting), 0)
        self.assertEqual(len(waiting), len(frames))

        def missing() -> set[bytes]:
            return {event for event in waiting if not any(event in body for body in self.receiver.bodies)}

        wait_until(lambda: not missing(), missing)

    def start_nodes(self, *nodes: NodeProcess) -> None:
        """Start the nodes with their clocks set to two minutes after the crash."""
        self.nodes = nodes
        start(nodes, BEGINNING + 180)

    def check_messages(self, voters: list[int] | None = None) -> None:
        """Check everything that relay's own clients see; with ``voters``, the cluster's keys too."""
        asyncio.run(asyncio.wait_for(self._check_messages(voters), WAIT_S))
        self.assertEqual(set(self.written["metrics"]) - set(families(self.nodes[0])), set())

    async def _check_messages(self, voters: list[int] | None) -> None:
        first, middle, last = (self.nodes[index].tcp for index in (0, len(self.nodes) // 2, -1))
        async with (
            await aio.connect(first, user="ann", password=PASSWORD) as ann,
            await aio.connect(middle, user="bob", password=PASSWORD) as bob,
            await aio.connect(last, user="eve", password=PASSWORD, realm="tenant") as eve,
        ):
            self.assertEqual(ann.welcome.node, self.written["node"])
            self.assertEqual((await ann.online("dan")).last_seen, self.written["last_seen"])
            await self.check_history(ann, eve)
            await self.check_positions(ann)
            await self.check_queues(bob)
            await self.check_paused_queue(bob)
            await self.check_inbox(ann, bob)
            if voters:
                await self.check_cluster(ann, voters)

    async def repeat(self, send: Callable[[str], Awaitable[Any]], original: str) -> Any:
        """Reuse an idempotency key through ``send``, and return the node's answer."""
        if not self.keys_have_digests:
            return await send("another message")
        with self.assertRaises(Conflict):
            await send("another message")
        return await send(original)

    async def check_history(self, ann: Client, eve: Client) -> None:
        """All publications are intact, including one that was only in the log. Trimmed ones stay gone."""
        page = await ann.history("rooms.blue")
        values = ["first", {"n": 2, "ü": [True, None]}, b"\x00\xff" * 40, "once", "before the crash"]
        self.assertEqual([event.value for event in page.events], values)
        self.assertEqual([page.events[-1].offset, page.epoch], self.written["last"])
        first = page.events[0]
        self.assertEqual((first.sender_user, first.metadata), ("ann", {"trace": "7"}))
        self.assertEqual(first.fields["tags"], {"lang": "en"})
        short = await ann.history("short")
        self.assertEqual([(event.offset, event.value) for event in short.events], [(5, "4"), (6, "5"), (7, "6")])
        self.assertEqual([event.value for event in (await ann.history("jobs.dead")).events], ["job 2"])
        (other,) = (await eve.history("rooms.blue")).events
        self.assertEqual((other.value, [other.offset, other.epoch]), ("another realm", self.written["tenant"]))

    async def check_positions(self, ann: Client) -> None:
        """Old positions, last values and idempotency keys still work, and offsets continue."""
        channels = self.written["channels"]
        offset, epoch = channels["rooms.blue"][2]
        async with ann.subscribe("rooms.blue", since=(offset, epoch)) as missed:
            self.assertTrue(missed.recovered)
            self.assertEqual([(await anext(missed)).value for _ in range(2)], ["once", "before the crash"])
        async with ann.subscribe("rooms.blue", retained=True) as marked:
            self.assertEqual((await anext(marked)).value, {"n": 2, "ü": [True, None]})
        again = await self.repeat(partial(place, ann, "rooms.blue", idempotency_key="k1"), "once")
        self.assertEqual(again, channels["rooms.blue"][3])
        offset, epoch = channels["short"][-1]
        self.assertEqual(await place(ann, "short", "7"), [offset + 1, epoch])

    async def check_queues(self, bob: Client) -> None:
        """Waiting and unacknowledged messages are delivered, and dead and delayed ones stay."""
        written = self.written["queues"]
        again = await self.repeat(partial(bob.enqueue, "jobs", idempotency_key="q1"), "job with a key")
        self.assertEqual(again.offset, written["key"])
        (dead,) = (await bob.queue("jobs", "dead"))["messages"]
        self.assertEqual((dead["offset"], dead["reason"]), (3, "no such file"))
        rest = {2: "job 1", 4: "job 3", 5: "job 4", 6: "job 5"}
        self.assertIn(self.written["held"], rest)
        async for delivery in bob.consume("jobs", ack="explicit"):
            self.assertEqual(delivery.value, rest.pop(delivery.offset))
            await delivery.ack()
            if not rest:
                break
        (late,) = (await bob.queue("jobs", "peek"))["messages"]
        self.assertEqual((late["offset"], late["deliver_at"]), (written["later"], (BEGINNING + LATER_S) * 1000))
        self.check_next_offset((await bob.enqueue("jobs", "new")).offset)

    def check_next_offset(self, offset):
        self.assertEqual(offset, 9)

    async def check_paused_queue(self, bob: Client) -> None:
        """A queue that was paused still is."""
        info = await bob.queue("mails", "info")
        self.assertEqual((info["paused"], info["waiting"]), (True, 1))
        await bob.queue("mails", "resume")
        delivery = await anext(aiter(bob.consume("mails", ack="explicit")))
        self.assertEqual(delivery.value, "paused")
        await delivery.ack()

    async def check_inbox(self, ann: Client, bob: Client) -> None:
        """A push that was stored for a user is delivered once."""
        again = await self.repeat(partial(bob.push, "hello", user="ann", level=2, idempotency_key="p1"), "to ann")
        self.assertEqual(again.offset, self.written["queues"]["inbox"])
        self.assertEqual((await ann.queue("$inbox", "info"))["waiting"], 1)
        delivery = await anext(aiter(ann.consume("$inbox", ack="explicit")))
        self.assertEqual(delivery.name, "hello")
        self.assertEqual(delivery.value, "to ann")
        self.assertEqual(delivery.sender_user, "bob")
        await delivery.ack()

    async def check_cluster(self, ann: Client, voters: list[int]) -> None:
        """Keys, revisions, the lease, the election, a client's numbered write and Raft's terms are preserved."""

        async def ask(name: str, **arguments: Any) -> dict[str, Any]:
            answer: dict[str, Any] = (await ann.pull(f"$raft.{name}", arguments)).value
            return answer

        was = self.written["cluster"]
        now = await ask("range", prefix="")
        recorded = was["pairs"]
        self.assertEqual(now["pairs"], [pair for pair in recorded["pairs"] if not is_internal(pair["key"])])
        # The only writes since the recording created internal keys, such as the one for the revoked token.
        status = await ask("status")
        created_keys = status["keys"] - was["status"]["keys"]
        other_writes = status["revision"] - recorded["revision"] - created_keys
        # Format 3 already has a key for the feature level, which the leader raises once, at any time after the start.
        self.assertIn(other_writes, (0, 1) if isinstance(self, Format3ClusterTests) else (0,))
        self.assertEqual((await ask("lease_keep", leases=[was["lease"]]))["lost"], [])
        duty = await ask("election", election="chief", candidate="c1")
        self.assertEqual({key: duty[key] for key in was["duty"]}, was["duty"])
        again = await ask("put", key="counted", value="2", client=was["session"], seq=1)
        self.assertEqual(again, was["numbered"])
        self.assertEqual((await ask("get", key="counted"))["value"], "1")
        status = await ask("status")
        self.assertGreater(status["term"], was["status"]["term"])
        self.assertGreater(status["committed"], was["status"]["committed"])
        self.assertGreaterEqual(status["snapshot"], was["status"]["snapshot"])
        self.assertEqual((status["cluster"], status["voters"]), ("kept", voters))

    def check_mqtt(self) -> None:
        """Sessions keep their subscriptions, waiting messages and packet ids, at whichever node they reconnect."""
        node = self.nodes[-1]
        with mqtt(node, "sleeper", clean=False) as sleeper, busy_client(node) as busy, mqtt(node, "new") as new:
            self.assertEqual((sleeper.session_present, busy.session_present), (True, True))
            first = sleeper.receive()
            second = sleeper.receive()
            self.assertEqual(first.topic, "sensors/a")
            self.assertEqual(first.payload, b"at least once")
            self.assertEqual(first.qos, 1)
            self.assertEqual(second.topic, "sensors/b")
            self.assertEqual(second.payload, b"exactly once")
            self.assertEqual(second.qos, 2)
            sleeper.send(ack(PUBACK, first.id))
            self.assertEqual(sleeper.request(ack(PUBREC, second.id))[:2], (PUBREL, second.id))
            sleeper.send(ack(PUBCOMP, second.id))
            resent = busy.receive()
            self.assertEqual(resent.payload, b"in flight")
            self.assertEqual(resent.again, True)
            self.assertEqual(resent.id, self.written["packet_id"])
            for subscriber, topic in ((sleeper, "sensors/c"), (busy, "orders/8")):
                self.assertEqual(new.request(publish(topic, b"new", 1, 1))[0], PUBACK)
                self.assertEqual(subscriber.receive().topic, topic)
            self.assertEqual(new.request(subscribe(2, "status/#")), (SUBACK, 2, 0))
            retained = new.receive()
            self.assertEqual(retained.topic, "status/door")
            self.assertEqual(retained.payload, b"open")
            self.assertEqual(retained.retain, True)

    async def check_other_files(self) -> None:
        """The stored file, the revoked token and the reverse proxy's table are there."""
        url = self.nodes[0].tcp
        inbox = self.folder / "inbox"
        inbox.mkdir()
        async with (
            await aio.connect(url, user="ann", password=PASSWORD) as ann,
            Receiver(ann, inbox, lambda file: file.user == "dan") as receiver,
        ):
            (stored,) = await receiver.waiting()
            await receiver.fetch(stored)
        self.assertEqual((inbox / "notes.bin").read_bytes(), FILE_CONTENT)
        async with await aio.connect(url, token=token("valid")) as tom:
            self.assertEqual(tom.welcome.user, "tom")
        with self.assertRaises(Unauthenticated):
            await aio.connect(self.nodes[-1].tcp, token=token("revoked"))
        async with await aio.connect(url, user="ops", password=PASSWORD) as ops:
            table = (await ops.pull("$admin.proxy.get", {})).value
        self.assertEqual({key: table[key] for key in self.written["proxy"]}, self.written["proxy"])

    async def check_revoked_users(self):
        """A user's revocation and a logout still refuse the earlier tokens, and only those."""
        url = self.nodes[-1].tcp
        for user, before, after in (
            ("banned", BEGINNING - 600, BEGINNING + 170),
            ("left", LOGOUT_TIME - 0.25, LOGOUT_TIME + 0.25),
        ):
            with self.assertRaises(Unauthenticated):
                await aio.connect(url, token=token("old", user, before))
            async with await aio.connect(url, token=token("new", user, after)) as client:
                self.assertEqual(client.welcome.user, user)

    async def check_keys(self):
        """The keys of a node without a cluster keep their values, revisions and leases."""
        async with await aio.connect(self.nodes[0].tcp, user="ops", password=PASSWORD) as ops:
            pairs = (await ops.pull("$raft.range", {"prefix": ""})).value["pairs"]
        self.assertEqual(pairs, self.written["pairs"])

    async def check_changed_jobs(self):
        """A cancelled job stays away, a failed one waits for its retry, and a cancel key still fits."""
        offsets = self.written["changed_jobs"]
        async with await aio.connect(self.nodes[0].tcp, user="ops", password=PASSWORD) as ops:
            jobs = (await ops.pull("$admin.queue.jobs", {"queue": "reports"})).value["jobs"]
            request = {"queue": "reports", "offset": offsets["with_key"], "cancel_key": CANCEL_KEY}
            withdrawn = (await ops.pull("$admin.queue.withdraw", request)).value
        states = [(job["offset"], job["state"]) for job in jobs]
        self.assertEqual(states, [(offsets["failed"], "retrying"), (offsets["with_key"], "waiting")])
        self.assertEqual(withdrawn["outcome"], "cancelled")

    async def check_key_group_document_and_error(self):
        """A key group keeps its key, application configuration its document, and a failed job its last error."""
        async with await aio.connect(self.nodes[0].tcp, user="ops", password=PASSWORD) as ops:
            key = (await ops.pull("$keys.orders.get", {"key": "state/17"})).value
            document = await ops.config.get("prices", dict[str, int])
            jobs = (await ops.pull("$admin.queue.jobs", {"queue": "reports"})).value["jobs"]
        self.assertEqual(key, self.written["grouped_key"])
        self.assertEqual(document.value, {"coffee": 3})
        self.assertEqual(jobs[0]["last_error"], "no printer")

    async def check_tracked_jobs(self):
        """Each handle still shows its job's state, and a finished job's result."""
        async with await aio.connect(self.nodes[0].tcp, user="bob", password=PASSWORD) as bob:
            for state, handle in self.written["tracked_jobs"].items():
                status = await bob.job_status(handle)
                self.assertEqual(status.state, state)
                self.assertEqual(status.result, {"pages": 3} if state == "done" else None)

    async def check_checkpointed_room(self):
        """The match that was running at the crash continues, with its state and its player's seat."""
        async with await aio.connect(self.nodes[0].tcp, user="bob", password=PASSWORD) as bob:
            while not (rooms := await bob.rooms.list("tally.*")):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            self.assertEqual([(room.room, room.players) for room in rooms], [(self.written["room"], 1)])
            room = await bob.rooms.join(self.written["room"])
            self.assertEqual(await anext(aiter(room)), {"points": 17})

    async def check_restricted_last_value(self):
        """The retained event is still shown only to the user whom its publisher chose."""
        async with (
            await aio.connect(self.nodes[0].tcp, user="dan", password=PASSWORD) as dan,
            await aio.connect(self.nodes[0].tcp, user="bob", password=PASSWORD) as bob,
        ):
            while not await dan.last_values("salary"):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            self.assertFalse(await bob.last_values("salary"))

    async def check_yaml_1_1_document(self):
        """A document keeps the value that YAML 1.1 gave it when it was stored."""
        async with await aio.connect(self.nodes[0].tcp, user="ops", password=PASSWORD) as ops:
            document = await ops.config.get("hours", dict[str, object])
        self.assertEqual(document.value, {"open": False})

    async def check_membership(self):
        """The server still subscribes the user."""
        async with await aio.connect(self.nodes[0].tcp, token=token("valid", "member")) as member:
            published = await member.publish("team", "hello")
        self.assertEqual(published.reached, 1)


class SingleNodeChecks:
    """Tests and checks for the fixtures of a single node."""

    def test_every_row_is_unchanged(self) -> None:
        data = str(self.folder / "data")
        rows = dump(self.folder / "data")
        self.assertEqual(len(rows), len(self.written["rows"]))
        for was, now in zip(self.written["rows"], rows, strict=True):
            self.assertEqual({key: now.get(key) for key in was}, was)
        report = json.loads(relay("store", "check", data, "--json"))
        before = self.written["check"]
        counts = ("sound", "realms", "channels", "publications", "queues", "messages", "dead", "keys", "users")
        self.assertEqual({key: report[key] for key in counts}, {key: before[key] for key in counts})

    def start_node(self, config: Written) -> None:
        """Start a node on the unpacked data."""
        node = NodeProcess({**config, "data": str(self.folder / "data")})
        self.addCleanup(node.close)
        self.secure_port = add_secure_listener(node)
        self.start_nodes(node)

    def check_node_key(self) -> None:
        """The node still has its key, and a client that pinned it still accepts it."""
        key = json.loads(relay("key", "show", "--data", str(self.folder / "data"), "--json"))
        self.assertEqual(key, self.written["identity"])
        known_keys = self.folder / "relay" / "known_keys.json"
        text = known_keys.read_text().replace(
            str(self.written["sealed"]), str(self.secure_port)
        )  # it listens there now
        self.assertIn(key["fingerprint"], text)
        known_keys.write_text(text)
        meet(self.secure_port, self.folder)
        self.assertEqual(known_keys.read_text(), text)
        known_keys.write_text(text.replace("SHA256:", "SHA256:A"))
        self.assertRaises(subprocess.CalledProcessError, meet, self.secure_port, self.folder)


class Format1Tests(SingleNodeChecks, FixtureCase):
    """A cluster of one node, written by version 0.1."""

    archive = DATA / "format1" / "node.tar.xz"
    record = DATA / "format1" / "written.json"
    keys_have_digests = False

    def test_write_ahead_log_is_intact(self) -> None:
        report = json.loads(relay("wal", "check", str(self.folder / "data" / "cluster" / "log"), "--json"))
        self.assertEqual((report["sound"], report["torn_bytes"]), (True, 0))
        self.assertGreater(report["records"], 10)

    def test_node_has_all_data(self) -> None:
        config = self.configuration()
        port = free_port()
        config["cluster"]["listen"] = f"tcp:{port}:interface=127.0.0.1"
        config["cluster"]["peers"][0]["address"] = f"tcp:127.0.0.1:{port}"
        self.start_node(config)
        self.check_messages(voters=[1])
        self.check_webhooks(self.written["rows"])
        self.check_node_key()


class Format2NodeTests(SingleNodeChecks, FixtureCase):
    """A node without a cluster, written by version 0.2."""

    archive = DATA / "format2" / "node.tar.xz"
    record = DATA / "format2" / "written.json"

    def test_node_has_all_data(self) -> None:
        self.start_node(self.configuration())
        self.check_messages()
        self.check_mqtt()
        asyncio.run(asyncio.wait_for(self.check_other_files(), WAIT_S))
        self.check_webhooks(self.written["rows"])
        self.check_node_key()


class Format2ClusterTests(FixtureCase):
    """A cluster of three nodes, written by version 0.2."""

    archive = DATA / "format2" / "cluster.tar.xz"
    record = DATA / "format2" / "cluster.json"

    def test_cluster_has_all_data(self) -> None:
        rows = dump(self.folder / "n1") + dump(self.folder / "n3")  # Each node queues its own webhook events.
        cluster = ClusterProcesses(3, **self.configuration())
        self.addCleanup(cluster.close)
        for number, node in cluster.nodes.items():
            node.config["data"] = str(self.folder / f"n{number}")
        self.start_nodes(*cluster.nodes.values())
        wait_for_leaders(self.nodes)
        self.check_messages(voters=[1, 2, 3])
        self.check_mqtt()
        self.check_will()
        self.check_webhooks(rows)
        asyncio.run(asyncio.wait_for(self.check_other_files(), WAIT_S))

    def check_will(self) -> None:
        """The will of a client that was connected during the crash is published."""
        with mqtt(self.nodes[1], "observer") as observer:
            self.assertEqual(observer.request(subscribe(1, "wills/#")), (SUBACK, 1, 0))
            will = observer.receive()
        self.assertEqual((will.topic, will.payload), ("wills/sensor", b"gone"))


class Format3NodeTests(Format2NodeTests):
    """A node without a cluster, written by version 0.3."""

    archive = DATA / "format3" / "node.tar.xz"
    record = DATA / "format3" / "written.json"


class Format3ClusterTests(Format2ClusterTests):
    """A cluster of three nodes, written by version 0.3. Its slot files are the only copy of their data."""

    archive = DATA / "format3" / "cluster.tar.xz"
    record = DATA / "format3" / "cluster.json"


class Format3RedisTests(SynchronousTestCase):
    """Histories in Redis, written by version 0.3."""

    record = DATA / "format3" / "redis.json"

    def test_histories_are_complete_and_continue(self):
        written = json.loads(self.record.read_text("utf-8"))
        redis = restore_redis(self, written["keys"], BEGINNING + 60)
        node = NodeProcess(written["config"] | {"redis": {"address": redis.address}})
        self.addCleanup(node.close)
        start([node], BEGINNING + 60)
        asyncio.run(asyncio.wait_for(self.check_histories(node), WAIT_S))

    async def check_histories(self, node):
        """Epochs are not compared, because they change whenever the data moves to another Redis process."""
        retained = {"n": 2, "ü": [True, None]}
        async with await aio.connect(node.tcp, user="ann") as ann:
            events = (await ann.history("rooms.blue")).events
            self.assertEqual([event.value for event in events], ["first", retained, b"\x00\xff" * 40, "once"])
            self.assertEqual((events[0].sender_user, events[0].metadata), ("ann", {"trace": "7"}))

            async with ann.subscribe("rooms.blue", retained=True) as subscription:
                self.assertEqual((await anext(subscription)).value, retained)

            await ann.publish("short", "7")
            events = (await ann.history("short")).events
            self.assertEqual([(event.offset, event.value) for event in events], [(6, "5"), (7, "6"), (8, "7")])


class Format4NodeTests(Format2NodeTests):
    """A node without a cluster, written by version 0.4."""

    archive = DATA / "format4" / "node.tar.xz"
    record = DATA / "format4" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_revoked_users()
        await self.check_keys()


class Format4ClusterTests(Format3ClusterTests):
    """A cluster of three nodes, written by version 0.4."""

    archive = DATA / "format4" / "cluster.tar.xz"
    record = DATA / "format4" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_revoked_users()
        await self.check_membership()


class Format4RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.4."""

    record = DATA / "format4" / "redis.json"


class Format4RedisStoreTests(FixtureCase):
    """All state in Redis, written by version 0.4. The node starts with an empty data directory."""

    record = DATA / "format4" / "redis_store.json"

    def setUp(self):
        self.written = json.loads(self.record.read_text("utf-8"))
        redis = restore_redis(self, self.written["keys"], BEGINNING + 180)
        (outbox,) = redis.call("KEYS", "*$webhook.told")
        self.webhook_frames = redis.call("ZRANGE", outbox, 0, -1)
        node = NodeProcess(self.configuration() | {"redis": {"address": redis.address}})
        self.addCleanup(node.close)
        self.start_nodes(node)

    def test_redis_has_all_data(self):
        asyncio.run(asyncio.wait_for(self.check_state(), WAIT_S))
        self.check_mqtt()
        self.check_webhook_frames(self.webhook_frames)
        # The reverse proxy's table was in the data directory, so the proxy is not running.
        metrics = {family for family in self.written["metrics"] if not family.startswith("relay_proxy_")}
        self.assertEqual(metrics - set(families(self.nodes[0])), set())

    def check_next_offset(self, offset):
        """A queue's offsets jump ahead in another Redis process, which may have lost the latest ones."""
        self.assertGreaterEqual(offset, 9)

    async def check_state(self):
        """Epochs are not compared, because they change whenever the data moves to another Redis process."""
        url = self.nodes[0].tcp
        async with (
            await aio.connect(url, user="ann", password=PASSWORD) as ann,
            await aio.connect(url, user="bob", password=PASSWORD) as bob,
        ):
            values = ["first", {"n": 2, "ü": [True, None]}, b"\x00\xff" * 40, "once", "before the crash"]
            self.assertEqual([event.value for event in (await ann.history("rooms.blue")).events], values)
            self.assertEqual((await ann.online("dan")).last_seen, self.written["last_seen"])
            await self.check_queues(bob)
            await self.check_paused_queue(bob)
            await self.check_inbox(ann, bob)

        with self.assertRaises(Unauthenticated):
            await aio.connect(url, token=token("revoked"))
        await self.check_revoked_users()
        await self.check_keys()
        await self.check_membership()


class Format5NodeTests(Format4NodeTests):
    """A node without a cluster, written by version 0.5."""

    archive = DATA / "format5" / "node.tar.xz"
    record = DATA / "format5" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_changed_jobs()


class Format5ClusterTests(Format4ClusterTests):
    """A cluster of three nodes, written by version 0.5."""

    archive = DATA / "format5" / "cluster.tar.xz"
    record = DATA / "format5" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_changed_jobs()


class Format5RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.5."""

    record = DATA / "format5" / "redis.json"


class Format5RedisStoreTests(Format4RedisStoreTests):
    """All state in Redis, written by version 0.5."""

    record = DATA / "format5" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_changed_jobs()


class Format6NodeTests(Format5NodeTests):
    """A node without a cluster, written by version 0.6."""

    archive = DATA / "format6" / "node.tar.xz"
    record = DATA / "format6" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_key_group_document_and_error()


class Format6ClusterTests(Format5ClusterTests):
    """A cluster of three nodes, written by version 0.6."""

    archive = DATA / "format6" / "cluster.tar.xz"
    record = DATA / "format6" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_key_group_document_and_error()


class Format6RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.6."""

    record = DATA / "format6" / "redis.json"


class Format6RedisStoreTests(Format5RedisStoreTests):
    """All state in Redis, written by version 0.6."""

    record = DATA / "format6" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_key_group_document_and_error()


class Format7NodeTests(Format6NodeTests):
    """A node without a cluster, written by version 0.7."""

    archive = DATA / "format7" / "node.tar.xz"
    record = DATA / "format7" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_tracked_jobs()


class Format7ClusterTests(Format6ClusterTests):
    """A cluster of three nodes, written by version 0.7."""

    archive = DATA / "format7" / "cluster.tar.xz"
    record = DATA / "format7" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_tracked_jobs()


class Format7RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.7."""

    record = DATA / "format7" / "redis.json"


class Format7RedisStoreTests(Format6RedisStoreTests):
    """All state in Redis, written by version 0.7."""

    record = DATA / "format7" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_tracked_jobs()


class Format8NodeTests(Format7NodeTests):
    """A node without a cluster, written by version 0.8."""

    archive = DATA / "format8" / "node.tar.xz"
    record = DATA / "format8" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_checkpointed_room()


class Format8ClusterTests(Format7ClusterTests):
    """A cluster of three nodes, written by version 0.8."""

    archive = DATA / "format8" / "cluster.tar.xz"
    record = DATA / "format8" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_checkpointed_room()


class Format8RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 0.8."""

    record = DATA / "format8" / "redis.json"


class Format8RedisStoreTests(Format7RedisStoreTests):
    """All state in Redis, written by version 0.8."""

    record = DATA / "format8" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_checkpointed_room()


class Format9NodeTests(Format8NodeTests):
    """A node without a cluster, written by version 1.0.0rc1."""

    archive = DATA / "format9" / "node.tar.xz"
    record = DATA / "format9" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_restricted_last_value()


class Format9ClusterTests(Format8ClusterTests):
    """A cluster of three nodes, written by version 1.0.0rc1."""

    archive = DATA / "format9" / "cluster.tar.xz"
    record = DATA / "format9" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_restricted_last_value()


class Format9RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 1.0.0rc1."""

    record = DATA / "format9" / "redis.json"


class Format9RedisStoreTests(Format8RedisStoreTests):
    """All state in Redis, written by version 1.0.0rc1."""

    record = DATA / "format9" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_restricted_last_value()


class Format10NodeTests(Format9NodeTests):
    """A node without a cluster, written by version 1.0.0."""

    archive = DATA / "format10" / "node.tar.xz"
    record = DATA / "format10" / "written.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_yaml_1_1_document()


class Format10ClusterTests(Format9ClusterTests):
    """A cluster of three nodes, written by version 1.0.0."""

    archive = DATA / "format10" / "cluster.tar.xz"
    record = DATA / "format10" / "cluster.json"

    async def check_other_files(self):
        await super().check_other_files()
        await self.check_yaml_1_1_document()


class Format10RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 1.0.0."""

    record = DATA / "format10" / "redis.json"


class Format10RedisStoreTests(Format9RedisStoreTests):
    """All state in Redis, written by version 1.0.0."""

    record = DATA / "format10" / "redis_store.json"

    async def check_state(self):
        await super().check_state()
        await self.check_yaml_1_1_document()


class Format11NodeTests(Format10NodeTests):
    """A node without a cluster, written by version 1.1.0."""

    archive = DATA / "format11" / "node.tar.xz"
    record = DATA / "format11" / "written.json"


class Format11ClusterTests(Format10ClusterTests):
    """A cluster of three nodes, written by version 1.1.0."""

    archive = DATA / "format11" / "cluster.tar.xz"
    record = DATA / "format11" / "cluster.json"


class Format11RedisTests(Format3RedisTests):
    """Histories in Redis, written by version 1.1.0."""

    record = DATA / "format11" / "redis.json"


class Format11RedisStoreTests(Format10RedisStoreTests):
    """All state in Redis, written by version 1.1.0."""

    record = DATA / "format11" / "redis_store.json"
