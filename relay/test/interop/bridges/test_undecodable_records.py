"""Tests that a stored record which cannot be decoded is reported, and stops nothing else.

Each row of the table stores a record that contains ``MARK`` beside intact ones. While the node is stopped, the mark is
overwritten in its files with bytes that are not UTF-8. The row then checks what the restarted node does.

Other modules damage the remaining kinds: checkpoints in ``test_room_checkpoints``, outboxes in ``test_webhook_outbox``
and ``test_redis_state``, and the files of keys and revocations, which fail as a whole, in ``test_side_files``.
"""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import hash_of
from relay.backend import Backend
from relay.client.aio import connect
from relay.dialects.mqtt import codec, codes
from relay.test.support.fixtures.mqtt import DISCONNECT, V5, subscribe
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.polling import until
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.wire.job_tracking import TRACKING_LABEL

MARK = "tobedamaged"
MARKED = {"metadata": {"note": MARK}}
GARBAGE = b"\xc1"
SECRET = "s" * 32
API_KEY = "relay_" + "k" * 43
SETTINGS = {
    "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}]},
    "api": {"keys": [{"name": "operator", "role": "admin", "hash": hash_of(API_KEY)}]},
    "channels": [{"pattern": "news", "history": {"kind": "durable"}}],
    "schedules": [{"name": name, "cron": "@yearly", "queue": "yearly"} for name in (MARK, "intact")],
}


async def publication(site):
    for body, options in (("first", {}), ("second", MARKED), ("third", {})):
        await site.client.publish("news", body, **options)
    yield
    history = await site.client.history("news")
    site.assertEqual([event.value for event in history.events], ["first", "third"])
    page = await site.client.history("news", after=1, limit=1)
    site.assertEqual([event.value for event in page.events], ["third"])
    subscription = await site.client.subscribe("news", since=(1, history.epoch))
    site.assertIs(subscription.recovered, False)


async def last_value(site):
    await site.client.publish("door.back", "open", flags=["retained"], **MARKED)
    await site.client.publish("door.front", "shut", flags=["retained"])
    yield
    events = []
    await site.client.subscribe("door.*", events.append, retained=True)
    await until(lambda: events)
    site.assertEqual([event.name for event in events], ["door.front"])


async def job(site):
    await site.client.enqueue("mail", "first", **MARKED)
    await site.client.enqueue("mail", "second")
    yield
    site.assertEqual([each.value for each in await site.run_jobs("mail", 1)], ["second"])
    if site.redis is not None:
        await until(lambda: site.redis.call("KEYS", "*:dead:*mail"))


async def job_result(site):
    first, second = (site.backend.enqueue("exports", number, track=True).handle for number in (1, 2))
    jobs = await site.run_jobs("exports", 2)
    await until(lambda: site.backend.job_status(first).state == site.backend.job_status(second).state == "done")
    site.marks.append(jobs[0].metadata[TRACKING_LABEL])
    yield
    site.assertEqual([site.backend.job_status(handle).state for handle in (first, second)], ["gone", "done"])


async def session(site):
    site.leave_subscribed("broken", MARK)
    site.leave_subscribed("sound", "alarm")
    yield
    await site.client.publish("alarm", "ring")
    with site.device("broken") as broken, site.device("sound") as sound:
        site.assertFalse(broken.session_present)
        site.assertEqual(sound.receive().payload, b"ring")


async def session_message(site):
    site.leave_subscribed("pump", "pump")
    site.leave_subscribed("valve", "valve")
    await site.client.publish("pump", "on", **MARKED)
    await site.client.publish("valve", "open")
    yield
    with site.device("pump"), site.device("valve") as valve:
        site.assertEqual(valve.receive().payload, b"open")


async def will(site):
    with site.device("meter", will=(MARK, b"", 1, False), will_properties={codec.WILL_DELAY: 3000}) as meter:
        meter.request(subscribe(1, "tariff", level=V5))
        site.assertRaises(EOFError, meter.request, bytes((DISCONNECT, 1, codes.WITH_WILL)))
    yield
    with site.device("meter") as meter:
        site.assertFalse(meter.session_present)


async def schedule(site):
    if site.redis is not None:
        # The node shares its schedules in the background, some time after it has started.
        await until(lambda: site.is_in_redis(f'"name":"{MARK}","digest"'))
    yield
    site.assertEqual(len(site.backend.request("schedule.list")["schedules"]), 2)


async def membership(site):
    for channel in (MARK, "team"):
        site.backend.request("channel.subscribe", channel=channel, user="bob")
    yield
    await site.log_in("bob")
    site.assertEqual((await site.client.publish("team", "hello")).reached, 1)


async def revocation(site):
    site.backend.request("token.revoke", token=MARK)
    yield
    with site.assertRaises(errors.Unauthenticated):
        await site.log_in("eve", jti=MARK)
    await site.log_in("eve", jti="another")
    await until(lambda: "revocation is damaged" in str(site.backend.request("cluster.status")))
    site.backend.request("token.revoke", token=MARK)
    await until(lambda: "revocation is damaged" not in str(site.backend.request("cluster.status")))


async def queue_summary(site):
    await site.client.enqueue("bills", "first")
    site.fields.append(("queues", b"bills"))
    yield
    site.assertEqual([each.value for each in await site.run_jobs("bills", 1)], ["first"])


async def idempotency_key(site):
    await site.client.enqueue("orders", "first", idempotency_key="once")
    site.fields.append(("keys", b"once"))
    yield
    await site.client.enqueue("orders", "again", idempotency_key="once")


# Each row has what the log must say with SQLite and with Redis, or None if that store has no such record.
# With "", the row itself checks the report.
RECORDS = (
    (publication, "publication 2 of channel", "publication 2 of 'news' is damaged"),
    (last_value, "the last value of channel 'door.back'", "the last value of 'door.back' is damaged"),
    (job, "message 1 of queue", ""),
    (job_result, "message 1 of queue", "the stored result of a job is damaged"),
    (session, "stored session 1 fails", "restoring the session of 'broken'"),
    (session_message, "stored session 3 fails", "restoring the session of 'pump'"),
    (will, "stored session 5 fails", "restoring the session of 'meter'"),
    (schedule, "so all schedules catch up", "relay.shared.schedules"),
    (membership, None, "relay.shared.members"),
    (revocation, None, "relay.shared.revoked"),
    (queue_summary, None, "a key of queue 'bills'"),
    (idempotency_key, None, "a key of queue 'orders'"),
)


class UndecodableRecordTests(SynchronousTestCase):
    """A row can add further ``marks``, and ``fields`` of Redis's hashes, which it names by their endings."""

    redis = None

    def test_sqlite(self):
        self.create_node({})
        reports = {record: report for record, report, _ in RECORDS if report}
        asyncio.run(self.try_records(reports, lambda: self.overwrite_marks(self.data)))

    def test_redis(self):
        self.redis = RedisProcess("--rdbcompression", "no", "--rdbchecksum", "no")
        self.addCleanup(self.redis.close)
        self.create_node({"store": {"kind": "redis"}, "redis": {"address": self.redis.start().address}})
        asyncio.run(self.try_records({record: report for record, _, report in RECORDS}, self.damage_redis))

    def create_node(self, settings):
        self.node = NodeProcess(SETTINGS | settings)
        self.addCleanup(self.node.close)
        self.data = Path(self.node.config["data"])
        self.marks = [MARK]
        self.fields = []

    async def try_records(self, reports, damage):
        rows = [record(self) for record in reports]
        await self.start_and_advance(rows)
        self.assertEqual(self.node.stop(), 0)
        damage()
        await self.start_and_advance(rows)
        # Some reports come from background work, such as the trim that repairs a queue.
        await until(lambda: not self.missing_from_log(reports), lambda: f"the reports {self.missing_from_log(reports)}")
        self.assertNotRegex(self.node.log, "Unhandled|synchronizing with Redis failed")

    def missing_from_log(self, reports):
        log = self.node.log
        return [report for report in reports.values() if report not in log]

    async def start_and_advance(self, rows):
        self.node.start()
        async with AsyncExitStack() as self.clients:
            self.backend = self.clients.enter_context(
                Backend(self.node.page, api_key=API_KEY, secret=SECRET, timeout_s=60)
            )
            self.client = await self.log_in("ann")
            for row in rows:
                await anext(row, None)

    def overwrite_marks(self, directory):
        for file in filter(Path.is_file, directory.iterdir()):
            for mark in self.marks:
                file.write_bytes(file.read_bytes().replace(mark.encode(), GARBAGE * len(mark)))

    def is_in_redis(self, text):
        return any(text.encode() in (self.redis.call("DUMP", key) or b"") for key in self.redis.call("KEYS", "*"))

    def damage_redis(self):
        for key_ending, field_ending in self.fields:
            for key in self.redis.call("KEYS", f"*}}:{key_ending}"):
                for field in self.redis.call("HKEYS", key):
                    if field.endswith(field_ending):
                        self.redis.call("HSET", key, field, GARBAGE)
        self.redis.call("SAVE")
        self.redis.kill()
        self.overwrite_marks(self.redis.folder)
        self.redis.start()
        (self.data / "revoked.jsonl").unlink()  # The node would repair the row from its own copy.

    async def log_in(self, user, **claims):
        client = await connect(self.node.tcp, token=self.backend.token(user, **claims))
        return await self.clients.enter_async_context(client)

    async def run_jobs(self, queue, count):
        jobs = []
        await self.client.consume(queue, jobs.append)
        await until(lambda: len(jobs) >= count)
        return jobs

    def device(self, name, **options):
        login = {"user": name, "password": self.backend.token(name).encode()}
        return MqttSocket(
            self.node.stream, name, V5, clean=False, properties={codec.SESSION_EXPIRY: 3600}, **login, **options
        )

    def leave_subscribed(self, name, topic):
        with self.device(name) as device:
            device.request(subscribe(1, topic, options=1, level=V5))
            device.disconnect()
