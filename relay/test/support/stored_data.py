"""Checks, through real nodes, that everything which ``tools/make_format.py`` stores is still there."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import re
from collections.abc import Awaitable, Callable
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.client import aio
from relay.client.api import Client
from relay.client.files.receiving import Receiver
from relay.config.proxy import Table
from relay.dialects.mqtt import codec
from relay.dialects.wamp.codes import SUBSCRIBE, SUBSCRIBED
from relay.errors import Conflict, Denied, NoProvider, Unauthenticated
from relay.keys.kv.internal_keys import is_internal
from relay.test.support.fixtures.mqtt import V5, ack, publish, subscribe
from relay.test.support.fixtures.mqtt_socket import PUBACK, PUBCOMP, PUBREC, PUBREL, SUBACK
from relay.test.support.fixtures.wamp_socket import MsgPackWampSocket
from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.make_format import (
    BEGINNING,
    CANCEL_KEY,
    FILE_CONTENT,
    LARGE_ARGS,
    LATER_S,
    LOGOUT_TIME,
    PASSWORD,
    PERMISSIONS,
    Written,
    busy_client,
    families,
    mqtt,
    place,
    pump_client,
    relay,
    request_file,
    start,
    token,
)

WAIT_S = 60.0


class WebhookHandler(BaseHTTPRequestHandler):
    """Accepts webhooks and appends their bodies to ``server.bodies``."""

    def do_POST(self) -> None:
        self.server.bodies.append(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *arguments: Any) -> None:
        """Keep the test output quiet."""


def dump(data: Path) -> list[Written]:
    """Return the rows of the store in a data directory."""
    return [json.loads(line) for line in relay("store", "dump", str(data)).splitlines()]


def decode_table(table):
    return msgspec.json.decode(json.dumps(table), type=Table)


def webhook_frames(rows):
    """Return the webhook events that wait in these rows of a store."""
    return [base64.b64decode(row["frame"]) for row in rows if row.get("queue") == "$webhook.told"]


class StoredDataCase(SynchronousTestCase):
    """Offers checks against ``written``, which says what was stored. They keep their own files in ``folder``."""

    written: Written
    folder: Path
    keys_have_digests = True
    """Whether idempotency keys were stored with a digest of their message."""
    after_revocations = BEGINNING + 170
    after_logout = LOGOUT_TIME + 0.25
    """A Unix time after all revocations, at which a token that is valid now can have been issued."""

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
        self.check_webhook_frames(webhook_frames(rows))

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
        self.check_revision(await ask("status"))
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

    def check_revision(self, status):
        """The only writes since the recording created internal keys, or gave a schedule's row a node's start time."""
        was = self.written["cluster"]
        created_keys = status["keys"] - was["status"]["keys"]
        other_writes = status["revision"] - was["pairs"]["revision"] - created_keys
        schedule_writes_max = len(self.written["config"].get("schedules", ())) * len(self.nodes)
        self.assertIn(other_writes, range(schedule_writes_max + 1))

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

    def check_will(self) -> None:
        """The will of a client that was connected during the crash is published."""
        with mqtt(self.nodes[len(self.nodes) // 2], "observer") as observer:
            self.assertEqual(observer.request(subscribe(1, "wills/#")), (SUBACK, 1, 0))
            will = observer.receive()
        self.assertEqual((will.topic, will.payload), ("wills/sensor", b"gone"))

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
            now = (await ops.pull("$admin.proxy.get", {})).value
        was = self.written["proxy"]
        self.assertEqual(now["version"], was["version"])
        # The recording lacks the options that routes have gained since, which must have their defaults.
        self.assertEqual(decode_table(now["table"]), decode_table(was["table"]))

    async def check_revoked_users(self):
        """A user's revocation and a logout still refuse the earlier tokens, and only those."""
        url = self.nodes[-1].tcp
        for user, before, after in (
            ("banned", BEGINNING - 600, self.after_revocations),
            ("left", LOGOUT_TIME - 0.25, self.after_logout),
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

    async def check_data_since_2_0(self):
        """Check the kinds of data that 2.0 has added or changed, except those in a node's directory of files."""
        await self.check_yaml_1_2_document()
        await self.check_removal_from_channel()
        await self.check_revoked_realm()
        await self.check_journaled_publications()
        self.check_shared_subscription()
        await self.check_device_procedure()
        self.check_large_originals()
        await self.check_private_attribute()
        await self.check_last_run()

    async def check_yaml_1_2_document(self):
        """A document keeps the value that YAML 1.2 gave it when it was stored."""
        async with await aio.connect(self.nodes[0].tcp, user="ops", password=PASSWORD) as ops:
            document = await ops.config.get("hours", dict[str, object])
        self.assertEqual(document.value, {"open": "no"})

    async def check_removal_from_channel(self):
        """A user's removal from a channel still refuses the earlier subscription tokens, and only those."""
        async with await aio.connect(self.nodes[-1].tcp, token=token("valid", "removed")) as removed:
            with self.assertRaises(Denied):
                await removed.subscribe("board", token=token("old", "removed", BEGINNING - 600, channel="board"))
            await removed.subscribe("board", token=token("new", "removed", self.after_revocations, channel="board"))

    async def check_revoked_realm(self):
        """The revocation of all tokens of a realm still refuses the earlier ones, and only those."""
        url = self.nodes[-1].tcp
        earlier = token("old", issued_at=BEGINNING - 600, realm="restored")
        later = token("new", issued_at=self.after_revocations, realm="restored")
        with self.assertRaises(Unauthenticated):
            await aio.connect(url, token=earlier, realm="restored")
        async with await aio.connect(url, token=later, realm="restored") as tom:
            self.assertEqual(tom.welcome.user, "tom")

    async def check_journaled_publications(self):
        """A stored session gets each publication that is meant for it once. The history has the unrestricted one."""
        async with await aio.connect(self.nodes[0].tcp, user="bob", password=PASSWORD) as bob:
            self.assertEqual([event.value for event in (await bob.history("ledger.cash")).events], ["for all"])
            with mqtt(self.nodes[-1], "auditor", clean=False) as auditor:
                await bob.publish("ledger.cash", "new")
                payloads = [auditor.receive().payload for _ in range(3)]
        self.assertEqual(payloads, [b'"for all"', b'"for ann"', b"new"])  # WAMP's texts arrive as JSON.

    def check_shared_subscription(self):
        """The member of a shared subscription gets the message that was waiting for it."""
        with mqtt(self.nodes[-1], "crew-member", clean=False) as member:
            task = member.receive()
        self.assertEqual((task.topic, task.payload, task.qos), ("tasks/1", b"sweep", 1))

    async def check_device_procedure(self):
        """A device that continues its session provides its procedure, without subscribing again."""

        async def call(client):
            while True:  # The device may get its CONNACK before it has the name again.
                with contextlib.suppress(NoProvider):
                    return await client.pull("pump.blink")
                await asyncio.sleep(0.1)

        def answer(pump):
            request = pump.receive()
            properties = {codec.CORRELATION: request.properties[codec.CORRELATION]}
            pump.send(publish(request.properties[codec.RESPONSE_TOPIC], b"done", level=V5, properties=properties))

        node = self.nodes[-1]
        async with await aio.connect(node.tcp, user="bob", password=PASSWORD) as bob:
            with pump_client(node) as pump:
                reply, _ = await asyncio.gather(call(bob), asyncio.to_thread(answer, pump))
        self.assertEqual(reply.value, "done")

    def check_large_originals(self):
        """A large MessagePack payload keeps the values that JSON would change, in a history and as a last value."""
        with contextlib.closing(MsgPackWampSocket(self.nodes[-1].stream, WAIT_S)) as subscriber:
            subscriber.with_ticket("bob", PASSWORD)
            for channel in ("rooms.plans", "plans"):
                self.assertEqual(subscriber.ask(SUBSCRIBE, {"get_retained": True}, channel)[0], SUBSCRIBED)
                self.assertEqual(subscriber.receive()[-1], LARGE_ARGS)

    async def check_private_attribute(self):
        """A checkpointed room still has the private attribute of its state."""
        async with await aio.connect(self.nodes[0].tcp, user="dan", password=PASSWORD) as dan:
            while not await dan.rooms.list("cards.*"):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            room = await dan.rooms.join(self.written["card_room"])
            self.assertEqual(await room.ask("top_card"), "queen")

    async def check_last_run(self):
        """A schedule's run is not repeated. Each node has enqueued it again at its start, and the store has refused."""
        async with await aio.connect(self.nodes[0].tcp, user="bob", password=PASSWORD) as bob:
            jobs = (await bob.queue("greetings", "peek"))["messages"]
        self.assertEqual(jobs, self.written["scheduled_jobs"])

    def check_unfinished_upload(self):
        """An upload whose length was deferred continues where it stopped."""
        node = self.nodes[0]
        path = self.written["upload"]
        headers, _ = request_file(node, "HEAD", path, {})
        self.assertEqual((headers["Upload-Offset"], headers["Upload-Defer-Length"]), (str(len(FILE_CONTENT)), "1"))

        whole = FILE_CONTENT + b"end"
        position = {"Upload-Offset": headers["Upload-Offset"], "Upload-Length": str(len(whole))}
        request_file(node, "PATCH", path, position, b"end")
        _, content = request_file(node, "GET", path, {})
        self.assertEqual(content, whole)
