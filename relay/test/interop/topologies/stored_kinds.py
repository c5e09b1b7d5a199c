"""Every kind of data that relay stores, with a way to write it and to check that it is still there.

``test_moves`` carries all of them through each move and backup. A *place* is where data can be: a table, a file, a
prefix of keys or of queues, a shared table, or a record of a backup. Each place that relay has must belong to a
``Kind`` or be in ``NOT_CARRIED``, so a new one fails that test until somebody has decided what becomes of it.
"""

from __future__ import annotations

import asyncio
import re
import sqlite3
import typing
import urllib.request
from contextlib import AsyncExitStack, closing
from fnmatch import fnmatchcase
from pathlib import Path
from unittest.mock import Mock

import jwt

import relay
from relay.client.files.sending import send
from relay.config.node import DATA_ENTRIES
from relay.dialects.wamp.codes import PUBLISH, PUBLISHED
from relay.errors import Gone
from relay.interfaces.backup_records import Record
from relay.keys.kv import internal_keys
from relay.keys.kv.machine import KeyValueMachine
from relay.node.local_keys.command_log import restore_machine
from relay.node.local_keys.moving import key_files
from relay.node.shared_tables import SharedTableSync
from relay.store import internal_names
from relay.store.key_log import KeyLogFile
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.fixtures.wamp_socket import WampSocket
from relay.test.support.polling import until
from relay.test.support.settings import ALL_PERMISSIONS

CHECKS = 3
"""How often a site is checked. A check that uses something up has its own copy of it."""
SECRET = "the secret of the moved site's tokens"
ACTIONS = ("publish", "subscribe", "push", "enqueue", "consume", "manage")
CALLS = ["**", "$admin.**", "$raft.**", "$keys.**", "$config.**", "$backup.**"]

TO_CLUSTER = "a move to a cluster"
TO_REDIS = "a move to Redis"
NODE_BACKUP = "a single node's backup"
CLUSTER_BACKUP = "a cluster's backup"


def site_settings(webhook_port, broker):
    """Return the settings that the kinds need. Nobody may accept connections on ``webhook_port``."""
    source = {"name": "orders", "topic": "orders", "channel": "orders.{json.shop}"}
    sink = {"name": "exports", "channel": "exported", "topic": "exports"}
    absent_broker = {"kind": "mqtt", "servers": [f"127.0.0.1:{webhook_port}"]}
    webhook = {"name": "audit", "url": f"http://127.0.0.1:{webhook_port}/", "secret": SECRET}
    return {
        "store": {"kind": "sqlite"},
        "auth": {
            "order": ["jwt", "anonymous"],
            "allow_anonymous": True,
            "anonymous": {"permissions": {**{action: ["**"] for action in ACTIONS}, "call": CALLS}},
            "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
        },
        "channels": [{"pattern": "kept.*", "history": {"kind": "durable"}}],
        "queues": [{"pattern": "**", "idempotency_s": 3600, "result_ttl_s": 3600}],
        "key_groups": [{"name": "orders"}, {"name": "locks"}],
        "rooms": {"classes": ["relay.test.support.fixtures.card_table:CardTable"]},
        "webhooks": [{**webhook, "events": ["occupied"], "channels": ["audited"]}],
        "bridges": [broker.section | {"sources": [source], "timeout_s": 60}, absent_broker | {"sinks": [sink]}],
        "files": {"free_bytes_min": 0},
    }


def token(user, token_id="valid"):
    return jwt.encode({"sub": user, "jti": token_id, "exp": 10**10}, jwt.Key.load(SECRET, "HS256"))


class Kind:
    """A kind of data in one site. ``site`` has a ``client``, its ``node``, and the number of earlier ``checks``.

    Attributes:
        places: Where it is stored.
    """

    places: tuple[str, ...]

    def __init__(self, site, case):
        self.site = site
        self.expect = case.assertEqual
        self.case = case

    @property
    def client(self):
        return self.site.client

    async def admin(self, operation, **request):
        return (await self.client.call(f"$admin.{operation}", request)).value

    async def jobs(self, queue, **options):
        return (await self.admin("queue.peek", queue=queue, **options)).get("messages", [])

    async def has_session(self, name):
        return repr(name) in str(await self.admin("session.list"))

    async def work_once(self, queue, settle):
        async with self.client.consume(queue, ack="explicit", credits=1) as jobs:
            await settle(await anext(jobs))

    async def write(self):
        raise NotImplementedError

    async def before_loss(self):
        """Use the site after a backup, so that it has seen more than the backup has."""

    async def check(self):
        raise NotImplementedError


class Histories(Kind):
    places = ("table realms", "table channel_names", "table channels", "table publications", "record history")

    async def write(self):
        for text in ("first", "second"):
            await self.client.publish("kept.chat", text)

    async def check(self):
        self.expect([event.value for event in (await self.client.history("kept.chat")).events], ["first", "second"])


class LastValues(Kind):
    places = ("table retained", "table last_values", "record last")

    async def write(self):
        for channel in ("kept.door", "window"):
            await self.client.publish(channel, "open", flags=["retained"])

    async def check(self):
        for channel in ("kept.door", "window"):
            values = []
            await self.client.subscribe(channel, values.append, retained=True)
            await until(values.copy, channel)
            self.expect(values[0].value, "open")


class RestrictedLastValues(Kind):
    places = ()

    async def write(self):
        with closing(WampSocket(self.site.node.stream, timeout_s=60)) as publisher:
            publisher.join()
            options = {"retain": True, "acknowledge": True, "eligible_authid": ["dan"]}
            self.expect(publisher.ask(PUBLISH, options, "salary", [17])[0], PUBLISHED)

    async def is_shown_to(self, user):
        async with await self.site.connect(token=token(user)) as client:
            return bool(await client.last_values("salary"))

    async def check(self):
        await until(lambda: self.is_shown_to("dan"), "the value")
        self.case.assertFalse(await self.is_shown_to("eve"))


class Queues(Kind):
    places = ("table queue_names", "table queues", "table messages", "record queue")

    async def write(self):
        for text in ("first", "second"):
            await self.client.enqueue("paused", text)
        await self.admin("queue.pause", queue="paused")

    async def check(self):
        self.expect([job["text"] for job in await self.jobs("paused")], ["first", "second"])
        await until(self.is_paused, "the paused queue")

    async def is_paused(self):
        queues = (await self.admin("queue.list"))["queues"]
        return any(queue["queue"] == "paused" and queue.get("paused") for queue in queues)


class FailedJobs(Kind):
    places = ("table dead", "table last_errors")

    async def write(self):
        await self.client.enqueue("fatal", "poison")
        await self.work_once("fatal", lambda job: job.nack(dead=True, reason="unreadable"))
        await self.client.enqueue("retried", "later")
        await self.work_once("retried", lambda job: job.nack(delay_s=3000, reason="busy"))

    async def check(self):
        self.expect([job["reason"] for job in await self.jobs("fatal", dead=True)], ["unreadable"])
        (job,) = (await self.admin("queue.jobs", queue="retried"))["jobs"]
        self.expect((job["deliveries"], job["last_error"]), (1, "busy"))


class IdempotencyKeys(Kind):
    places = ("table keys", "record idempotency")

    async def write(self):
        await self.client.enqueue("once", "order", idempotency_key="17")

    async def check(self):
        self.case.assertTrue((await self.client.enqueue("once", "order", idempotency_key="17")).repeated)


class TrackedJobs(Kind):
    """The first job is completed, so a store that numbers the others afresh gives them other numbers."""

    places = ("queue $results.",)

    async def enqueue(self, **options):
        return (await self.client.enqueue("tracked", "work", track=True, **options)).handle

    async def complete(self, handle):
        async with self.client.consume("tracked", self.work, credits=1, track=True):
            statuses = [status async for status in self.client.follow_job(handle)]
        self.expect((statuses[-1].state, statuses[-1].result), ("done", "result"))

    def work(self, job):
        return "result"

    async def write(self):
        self.done = await self.enqueue()
        await self.complete(self.done)
        self.dead = await self.enqueue()
        await self.work_once("tracked", lambda job: job.nack(dead=True))
        self.to_run = [await self.enqueue(delay_s=3000) for _ in range(CHECKS)]
        self.to_cancel = [await self.enqueue(delay_s=3000) for _ in range(CHECKS)]

    async def state_of(self, handle):
        async for status in self.client.follow_job(handle):
            if status.state != "unknown":
                return status.state
        return None

    async def check(self):
        to_run = self.to_run[self.site.checks]
        to_cancel = self.to_cancel[self.site.checks]
        states = [await self.state_of(handle) for handle in (self.done, self.dead, to_run, to_cancel)]
        self.expect(states, ["done", "dead", "delayed", "delayed"])
        self.expect((await self.client.job_status(self.done)).result, "result")

        self.expect((await self.client.cancel_job(to_cancel)).outcome, "cancelled")
        self.expect(await self.state_of(to_cancel), "cancelled")

        delayed = (await self.admin("queue.jobs", queue="tracked", state="delayed"))["jobs"]
        own_offsets = [job["offset"] for job in delayed if job["text"] == "work"]
        await self.admin("queue.run", queue="tracked", offset=min(own_offsets))
        await self.complete(to_run)


class Inboxes(Kind):
    places = ("queue $inbox.",)

    async def write(self):
        await self.client.push("note", "hello", user="ann", level=1)

    async def check(self):
        self.expect((await self.admin("user.show", user="ann"))["inbox"], 1)


class LastSeenTimes(Kind):
    places = ("table users", "record last seen")

    async def write(self):
        await (await self.site.connect(token=token("bob"))).close()

    async def check(self):
        self.case.assertTrue((await self.admin("user.show", user="bob"))["last_seen_at_ms"])


class PendingEvents(Kind):
    places = ("queue $webhook.", "record outbox")

    async def write(self):
        await self.client.subscribe("audited", print)
        await self.check()

    async def check(self):
        await until(self.count_waiting, "the pending event")

    async def count_waiting(self):
        return sum(webhook.get("waiting", 0) for webhook in (await self.admin("webhook.list"))["webhooks"])


class PendingExports(Kind):
    places = ("queue $bridge.",)

    async def write(self):
        await self.client.publish("exported", "row")
        await self.check()

    async def check(self):
        await until(self.count_waiting, "the sink's message")

    async def count_waiting(self):
        (sink,) = (await self.admin("bridge.list", search="exports"))["bridges"]
        return sink.get("waiting")


class UndeliverableMessages(Kind):
    places = ()

    async def write(self):
        await until(self.is_source_up, "the source")
        with MqttSocket(self.site.broker.port, "shop") as shop:
            shop.request(mqtt.publish("orders", b"no JSON", 1, 1))
        await self.check()

    async def is_source_up(self):
        return (await self.admin("bridge.list", search="orders"))["bridges"][0]["state"] == "up"

    async def check(self):
        await until(lambda: self.jobs("undeliverable.orders"), "the source's dead letter")


class StoredFiles(Kind):
    places = ("file files", "file files/*", "record file")
    content = bytes(range(256)) * 2500

    async def write(self):
        path = self.site.node.folder / "report.bin"
        path.write_bytes(self.content)
        self.file = await send(self.client, path, "ann", store="always")

    def download(self):
        with urllib.request.urlopen(self.site.node.page + self.file.path.lstrip("/"), timeout=60) as response:
            return response.read()

    async def check(self):
        self.case.assertTrue(self.download() == self.content)


class PersistentSessions(Kind):
    places = (
        "table sessions",
        "table session_parts",
        "table session_messages",
        "table session_frames",
        "record session",
    )
    topic = "alarms"
    is_shared = False

    async def write(self):
        for number in range(CHECKS):
            topic_filter = f"$share/group{number}/{self.topic}" if self.is_shared else self.topic
            with MqttSocket(self.site.node.stream, f"{self.topic}{number}", clean=False) as device:
                device.request(mqtt.subscribe(1, topic_filter, options=1))
                device.disconnect()
        with MqttSocket(self.site.publishing_node.stream, "sensor") as sensor:
            self.expect(sensor.request(mqtt.publish(self.topic, b"fire", 1, 1))[0], mqtt.PUBACK)

    async def check(self):
        name = f"{self.topic}{self.site.checks}"
        await until(lambda: self.has_session(name), name)
        with MqttSocket(self.site.node.stream, name, clean=False) as device:
            self.case.assertTrue(device.session_present)
            self.expect(device.receive().payload, b"fire")


class JournaledMessages(PersistentSessions):
    """In a cluster, a message from another node reaches a stored session through the journal."""

    topic = "journaled"


class SharedSubscriptions(PersistentSessions):
    """In a cluster, the messages of a shared subscription wait in a queue."""

    topic = "shared"
    is_shared = True


class AcknowledgedMessages(Kind):
    """A step can give a history new offsets, which must not make a session receive it again."""

    places = ()

    def connect(self, number):
        return MqttSocket(self.site.node.stream, f"reader{number}", clean=False)

    async def write(self):
        for number in range(CHECKS):
            with self.connect(number) as device:
                device.request(mqtt.subscribe(1, f"kept/read{number}", options=1))
                await self.client.publish(f"kept.read{number}", b"acknowledged")
                device.send(mqtt.ack(mqtt.PUBACK, device.receive().id))
                device.disconnect()
            await self.client.publish(f"kept.read{number}", b"waiting")

    async def check(self):
        number = self.site.checks
        await until(lambda: self.has_session(f"reader{number}"), "the session")
        with self.connect(number) as device:
            await self.client.publish(f"kept.read{number}", b"new")
            self.expect([device.receive().payload for _ in range(2)], [b"waiting", b"new"])


class Revocations(Kind):
    places = ("file revoked.jsonl", "keys relay.shared.", "shared table revoked")
    token_id = "stolen"

    async def write(self):
        await self.admin("token.revoke", token=self.token_id)

    async def check(self):
        self.case.assertTrue(await self.is_valid("valid"))
        await until(self.is_revoked, "the revocation")

    async def is_revoked(self):
        return not await self.is_valid(self.token_id)

    async def is_valid(self, token_id):
        return (await self.admin("token.check", token=token("eve", token_id))).get("valid")


class ClusterRevocations(Revocations):
    token_id = "stolen in the cluster"


class Memberships(Kind):
    places = ("shared table members",)

    async def write(self):
        await self.admin("channel.subscribe", channel="club", user="cat")
        await self.check()

    async def check(self):
        await until(self.read, "the membership")

    async def read(self):
        return (await self.admin("user.show", user="cat")).get("memberships")


class Keys(Kind):
    places = ("file keys.db", "record key")

    async def write(self):
        await self.client.keys.put("stock", "17")

    async def check(self):
        self.expect((await self.client.keys.get("stock")).value, "17")


class KeyGroups(Kind):
    places = ("file key-group.*.db", "record group key")

    async def write(self):
        await self.client.key_group("orders").put("next", "18")

    async def check(self):
        self.expect((await self.client.key_group("orders").get("next")).value, "18")


class Documents(Kind):
    places = ("keys relay.config.",)

    async def write(self):
        await self.client.config.put("prices", {"tea": 2})

    async def check(self):
        self.expect((await self.client.config.get("prices")).value, {"tea": 2})


class Revisions(Kind):
    """A revision from before a step must not name another write after it, also in a group that had no keys."""

    places = ()

    @property
    def groups(self):
        return self.client.keys, self.client.key_group("orders"), self.client.key_group("locks")

    async def write(self):
        for number in range(20):
            self.latest = [await keys.put("balance", number) for keys in self.groups]
        await self.client.key_group("locks").delete("balance")

    before_loss = write

    async def check(self):
        earlier = self.latest
        self.latest = [await keys.put("balance", 0) for keys in self.groups]
        await self.client.key_group("locks").delete("balance")
        for keys, new, old in zip(self.groups, self.latest, earlier, strict=True):
            self.case.assertGreater(new, old)
            self.case.assertLess(new, 2**53)
            with self.case.assertRaises(Gone):
                async with keys.watch("balance", revision=old + 1) as changes:
                    await anext(changes)


class FencingTokens(Kind):
    """The group ``locks`` has no keys, so no backup of a cluster mentions it."""

    places = ()

    async def take_tokens(self):
        tokens = []
        for store in (self.client, self.client.key_group("locks")):
            async with store.lock("report") as lock:
                tokens.append(lock.token)
        return tokens

    async def write(self):
        for _ in range(20):
            self.latest = await self.take_tokens()

    before_loss = write

    async def check(self):
        earlier = self.latest
        self.latest = await self.take_tokens()
        for new, old in zip(self.latest, earlier, strict=True):
            self.case.assertGreater(new, old)


class Checkpoints(Kind):
    places = ("keys relay.internal.rooms.",)

    async def write(self):
        await self.admin("room.create", room="cards.final", wait_s=3000)
        self.deck = await self.call_room("show_deck")
        self.code = await self.call_room("show_code")

    async def call_room(self, method):
        return (await self.admin("room.call", room="cards.final", method=method))["result"]

    async def check(self):
        await until(self.is_running, "the room", interval_s=0.1)
        self.expect(await self.call_room("show_deck"), self.deck)
        self.expect(await self.call_room("show_code"), self.code)

    async def is_running(self):
        return (await self.admin("room.list")).get("rooms")


class Traffic(Kind):
    """Publishes and enqueues while a backup is made, and moves the jobs on from queue to queue."""

    places = ()
    queues = tuple(f"stage{number}" for number in range(6))

    async def write(self):
        self.sent = 0
        self.backed_up = 0

    async def during_backup(self, back_up):
        async with AsyncExitStack() as consumers:
            for queue, following in zip(self.queues, (*self.queues[1:], self.queues[0]), strict=True):
                await consumers.enter_async_context(self.client.consume(queue, self.mover_to(following), credits=2))
            for _ in range(10):
                await self.send()
            self.backed_up = self.sent
            backup = asyncio.create_task(asyncio.to_thread(back_up))
            while not backup.done():
                await self.send()
                await asyncio.wait([backup], timeout=0.2)
            await backup

    def mover_to(self, queue):
        async def move(job):
            await self.client.enqueue(queue, job.value)

        return move

    async def send(self):
        self.sent += 1
        await self.client.publish("kept.traffic", f"n{self.sent}")
        await self.client.enqueue(self.queues[0], f"n{self.sent}")

    async def check(self):
        acknowledged = {f"n{number}" for number in range(1, self.backed_up + 1)}
        published = {event.value for event in (await self.client.history("kept.traffic", limit=1000)).events}
        jobs = {job["text"] for queue in self.queues for job in await self.jobs(queue, limit=500)}
        self.expect((acknowledged - published, acknowledged - jobs), (set(), set()))
        self.sent = self.backed_up  # The rest may be lost.


KINDS = tuple(Kind.__subclasses__())
CLUSTER_KINDS = JournaledMessages, SharedSubscriptions, ClusterRevocations
"""What a cluster stores in another way than the single node whose data it has imported."""

_OF_NODE = "belongs to one node, and stays in its data directory"
_OF_CLUSTER = "describes one cluster, and the next one makes its own"
NOT_CARRIED = {
    "table counters": "the store's own bookkeeping",
    "table garbage": "deleted data",
    "file relay.db": "has the tables",
    "file *.db-shm": "SQLite's own",
    "file *.db-wal": "SQLite's own",
    "file relay.db.lock": "has no contents",
    "file relay.db.mark-*": "detects a restore",
    "file relay-*.backup": "is a backup",
    "file relay-*.db": "is a backup",
    "file charts.bin": _OF_NODE,
    "file files.path": _OF_NODE,
    "file identity.key": _OF_NODE,
    "file node.id": _OF_NODE,
    "file plugin-jobs-*.running": _OF_NODE,
    "file proxy": _OF_NODE,
    "file registry": _OF_NODE,
    "file schedule-progress.json": _OF_NODE,
    "file schedules.json": _OF_NODE,
    "file source-sessions.shared": _OF_NODE,
    "file source-topics.json": _OF_NODE,
    "file spill-*": _OF_NODE,
    "file start-errors-*.json": _OF_NODE,
    "file cluster": _OF_CLUSTER,
    "file cluster/log": _OF_CLUSTER,
    "file cluster/slots": _OF_CLUSTER,
    "file cluster/snapshots": _OF_CLUSTER,
    "file cluster.recovering": _OF_CLUSTER,
    "file member": _OF_CLUSTER,
    "keys relay.internal.epoch": _OF_CLUSTER,
    "keys relay.internal.import.": _OF_CLUSTER,
    "keys relay.internal.key_groups": _OF_CLUSTER,
    "shared table journal": "the nodes derive it from their sessions",
    "shared table schedules": "the nodes derive it from schedules.json",
}
"""The places whose contents no ``Kind`` checks, each with the reason."""


def declared_places():
    """Return the places that relay's source names."""
    package = Path(relay.__file__).parent
    paths = [path for path in package.rglob("*.py") if not path.is_relative_to(package / "test")]
    source = "\n".join(path.read_text("utf-8") for path in paths)
    internal = re.findall(r'internal_keys\.PREFIX(?: \+ "|\})([\w.]+)', source)
    prefixes = set(internal_keys.INTERNAL_PREFIXES) - {internal_keys.PREFIX}
    return {
        *(f"file {entry}" for entry in DATA_ENTRIES),
        *(f"keys {prefix}" for prefix in prefixes),
        *(f"keys {internal_keys.PREFIX}{name}" for name in internal),
        *(f"queue {prefix}" for prefix in internal_names.INTERNAL_QUEUE_PREFIXES),
        *(f"record {record.__struct_config__.tag}" for record in typing.get_args(Record)),
        *(f"shared table {name}" for name in SharedTableSync(Mock(), Mock(), Mock()).tables),
    }


def places_in(data):
    """Return the places in a stopped single node's directory, and the tables among them that have no rows."""
    store_path = str(Path(data, "relay.db"))
    places = {f"file {path.name}" for path in Path(data).iterdir()}
    with closing(sqlite3.connect(store_path)) as store:
        tables = [name for (name,) in store.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        places |= {f"table {name}" for name in tables}
        empty = {f"table {name}" for name in tables if not store.execute(f"SELECT 1 FROM {name}").fetchone()}
        for (name,) in store.execute("SELECT name FROM queue_names WHERE name LIKE '$%'"):
            places.add(f"queue {name.partition('.')[0]}.")

    for path in key_files(store_path).values():
        machine = KeyValueMachine()
        with closing(KeyLogFile(path)) as file:
            restore_machine(machine, *file.read())
        places |= {f"keys {pair.key}" for pair in machine.state.keys.pairs() if internal_keys.is_internal(pair.key)}
    return places, empty


def unknown_places(places):
    """Return those of ``places`` that neither a ``Kind`` nor ``NOT_CARRIED`` accounts for."""
    known = [*NOT_CARRIED, *(place for kind in KINDS for place in kind.places)]
    patterns = [f"{place}*" if place.startswith("keys ") else place for place in known]
    return sorted(place for place in places if not any(fnmatchcase(place, pattern) for pattern in patterns))
