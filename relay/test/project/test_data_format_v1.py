"""What revision 5983718 stored is opened whole by this version: a data directory of format 1, kept in
``relay/test/data/format1``.

``relay/test/tools/make_format.py`` wrote it over the sources of that revision and says how. Here a copy is looked at
through the commands and the client's calls that programs use.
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
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any, ClassVar

from twisted.trial.unittest import SynchronousTestCase

from relay.bench.ports import free_port
from relay.client import aio
from relay.client.api import Client
from relay.test.support.paths import DATA
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.make_format import BEGINNING, LATER_S, PASSWORD, Written, families, meet, place, relay, set_clock

FORMAT = DATA / "format1"
WAIT_S = 60.0


class Receiver(BaseHTTPRequestHandler):
    """Takes webhooks at last."""

    bodies: ClassVar[list[bytes]] = []

    def do_POST(self) -> None:
        """200."""
        self.bodies.append(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *arguments: Any) -> None:  # Any: as its base
        """Nothing."""


class Format1(SynchronousTestCase):
    """Everything in the directory."""

    def setUp(self) -> None:
        """A copy."""
        self.written: Written = json.loads((FORMAT / "written.json").read_text("utf-8"))
        self.folder = Path(tempfile.mkdtemp(prefix="relay-format-"))
        self.addCleanup(shutil.rmtree, self.folder)
        with tarfile.open(FORMAT / "node.tar.xz") as archive:
            archive.extractall(self.folder, filter="data")

    def test_rows(self) -> None:
        """Every row of the store is read as it was, and the store is sound."""
        data = str(self.folder / "data")
        found = [json.loads(line) for line in relay("store", "dump", data).splitlines()]
        self.assertEqual(len(found), len(self.written["rows"]))
        for was, now in zip(self.written["rows"], found, strict=True):
            self.assertEqual({key: now.get(key) for key in was}, was)
        report, before = json.loads(relay("store", "check", data, "--json")), self.written["check"]
        counts = ("sound", "realms", "channels", "publications", "queues", "messages", "dead", "keys", "users")
        self.assertEqual({key: report[key] for key in counts}, {key: before[key] for key in counts})

    def test_log(self) -> None:
        """The cluster's write-ahead log is sound, with nothing torn."""
        report = json.loads(relay("wal", "check", str(self.folder / "data" / "cluster" / "log"), "--json"))
        self.assertEqual((report["sound"], report["torn_bytes"]), (True, 0))
        self.assertGreater(report["records"], 10)

    def test_node(self) -> None:
        """A node that is started over it, three minutes after the crash, has everything."""
        receiver = HTTPServer(("127.0.0.1", 0), Receiver)
        self.addCleanup(receiver.server_close)
        Thread(target=receiver.serve_forever, daemon=True).start()
        self.addCleanup(receiver.shutdown)
        config = self.written["config"]
        config["webhooks"][0]["url"] = f"http://127.0.0.1:{receiver.server_port}/"
        self.node, self.sealed = NodeProcess({**config, "data": str(self.folder / "data")}), free_port()
        self.addCleanup(self.node.close)
        address = f"tcp:{self.sealed}:interface=127.0.0.1"
        self.node.config["listeners"].append(
            {"name": "sealed", "address": address, "protocols": ["relay"], "secure": {}}
        )
        set_clock(self.node, BEGINNING + 180)
        self.node.start()
        asyncio.run(asyncio.wait_for(self.look(), WAIT_S))
        self.webhooks()
        self.keys()
        self.assertEqual(set(self.written["metrics"]) - set(families(self.node)), set())

    async def look(self) -> None:
        """All that clients see."""
        url = self.node.tcp
        async with (
            await aio.connect(url, user="ann", password=PASSWORD) as ann,
            await aio.connect(url, user="bob", password=PASSWORD) as bob,
            await aio.connect(url, user="eve", password=PASSWORD, realm="tenant") as eve,
        ):
            self.assertEqual(ann.welcome.node, self.written["node"])
            self.assertEqual((await ann.online("dan")).last_seen, self.written["last_seen"])
            await self.history(ann, eve)
            await self.positions(ann)
            await self.queues(bob)
            await self.paused(bob)
            await self.inbox(ann, bob)
            await self.cluster(ann)

    async def history(self, ann: Client, eve: Client) -> None:
        """All publications with all that belongs to them, also the one that only the log had; trimmed ones are gone."""
        found = await ann.history("rooms.blue")
        values = ["first", {"n": 2, "ü": [True, None]}, b"\x00\xff" * 40, "once", "before the crash"]
        self.assertEqual([each.value for each in found.events], values)
        self.assertEqual([found.events[-1].offset, found.epoch], self.written["last"])
        first = found.events[0]
        self.assertEqual((first.sender_user, first.metadata), ("ann", {"trace": "7"}))
        self.assertEqual(first.fields["tags"], {"lang": "en"})
        short = await ann.history("short")
        self.assertEqual([(each.offset, each.value) for each in short.events], [(5, "4"), (6, "5"), (7, "6")])
        self.assertEqual([each.value for each in (await ann.history("jobs.dead")).events], ["job 2"])
        (other,) = (await eve.history("rooms.blue")).events
        self.assertEqual((other.value, [other.offset, other.epoch]), ("another realm", self.written["tenant"]))

    async def positions(self, ann: Client) -> None:
        """Who was here before goes on from where it was, the last value is the marked one, a key is answered as
        it was, and the next offset is the next."""
        channels = self.written["channels"]
        offset, epoch = channels["rooms.blue"][2]
        async with ann.subscribe("rooms.blue", since=(offset, epoch)) as missed:
            self.assertTrue(missed.recovered)
            self.assertEqual([(await anext(missed)).value for _ in range(2)], ["once", "before the crash"])
        async with ann.subscribe("rooms.blue", retained=True) as marked:
            self.assertEqual((await anext(marked)).value, {"n": 2, "ü": [True, None]})
        self.assertEqual(await place(ann, "rooms.blue", "no", idempotency_key="k1"), channels["rooms.blue"][3])
        offset, epoch = channels["short"][-1]
        self.assertEqual(await place(ann, "short", "7"), [offset + 1, epoch])

    async def queues(self, bob: Client) -> None:
        """What waited is delivered, what was held comes again, and the dead and the late stay."""
        written = self.written["queues"]
        self.assertEqual((await bob.enqueue("jobs", "no", idempotency_key="q1")).offset, written["key"])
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
        self.assertEqual((await bob.enqueue("jobs", "new")).offset, 9)

    async def paused(self, bob: Client) -> None:
        """A queue that was paused still is."""
        info = await bob.queue("mails", "info")
        self.assertEqual((info["paused"], info["waiting"]), (True, 1))
        await bob.queue("mails", "resume")
        delivery = await anext(aiter(bob.consume("mails", ack="explicit")))
        self.assertEqual(delivery.value, "paused")
        await delivery.ack()

    async def inbox(self, ann: Client, bob: Client) -> None:
        """What was pushed to a user is there, once."""
        again = await bob.push("hello", "no", user="ann", level=2, idempotency_key="p1")
        self.assertEqual(again.offset, self.written["queues"]["inbox"])
        self.assertEqual((await ann.queue("$inbox", "info"))["waiting"], 1)
        delivery = await anext(aiter(ann.consume("$inbox", ack="explicit")))
        self.assertEqual((delivery.name, delivery.value, delivery.sender_user), ("hello", "to ann", "bob"))
        await delivery.ack()

    async def cluster(self, ann: Client) -> None:
        """Keys with their revisions, the lease, who is on duty, a client's numbered write, and the terms of Raft."""

        async def ask(name: str, **arguments: Any) -> dict[str, Any]:  # Any: JSON
            answer: dict[str, Any] = (await ann.pull(f"$raft.{name}", arguments)).value
            return answer

        was = self.written["cluster"]
        self.assertEqual(await ask("range", prefix=""), was["pairs"])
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
        self.assertEqual((status["cluster"], status["voters"]), ("kept", [1]))

    def webhooks(self) -> None:
        """Every event that waited is told."""
        rows = [each for each in self.written["rows"] if each.get("queue") == "$webhook.told"]
        frames = [base64.b64decode(each["frame"]) for each in rows]
        waiting = {found[1] for found in (re.search(rb'"id":"([^"]+)"', frame) for frame in frames) if found}
        self.assertEqual(len(waiting), len(rows))
        deadline = time.monotonic() + WAIT_S
        while missing := {each for each in waiting if not any(each in body for body in Receiver.bodies)}:
            self.assertLess(time.monotonic(), deadline, missing)
            time.sleep(0.05)

    def keys(self) -> None:
        """The node has its key, and the command that met it knows it again."""
        key = json.loads(relay("key", "show", "--data", str(self.folder / "data"), "--json"))
        self.assertEqual(key, self.written["identity"])
        known = self.folder / "relay" / "known_keys.json"
        text = known.read_text().replace(str(self.written["sealed"]), str(self.sealed))  # it listens there now
        self.assertIn(key["fingerprint"], text)
        known.write_text(text)
        meet(self.sealed, self.folder)
        self.assertEqual(known.read_text(), text)
        known.write_text(text.replace("SHA256:", "SHA256:A"))
        self.assertRaises(subprocess.CalledProcessError, meet, self.sealed, self.folder)
