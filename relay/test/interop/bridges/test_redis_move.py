"""Tests for the details that ``relay store move-to-redis`` must carry over."""

import asyncio
import atexit
import functools
import json
import sys
import urllib.request

import msgspec
from twisted.internet import reactor
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.config import Config
from relay.core.auth.revocation_entries import Revocation
from relay.errors import RelayError
from relay.interfaces.backup_records import MessageRow, QueueRecord
from relay.interfaces.records import HistoryAppend, Retention
from relay.node.redis import move
from relay.node.redis.local_data import LocalData
from relay.node.redis.move import DataMove
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.fixtures.redis import RedisTestCase, now_ms
from relay.test.support.polling import until
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.servers.redis_process import RedisProcess
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

SETTINGS = {
    "store": {"kind": "sqlite"},
    "api": {"this_machine": "admin"},
    "channels": [
        {"pattern": "kept.*", "history": {"kind": "durable", "messages_max": 2}},
        {"pattern": "sensor.*", "history": {"kind": "durable", "messages_max": 4}},
    ],
}
NO_ADOPTIONS = """
from relay.redis.state.sessions import RedisSessions

RedisSessions._should_adopt = lambda sessions, partition, holder: False


class NoAdoptions:
    name = "none"
"""


def api(node, operation, **body):
    with urllib.request.urlopen(f"{node.page}api/v1/{operation}", json.dumps(body).encode(), timeout=60) as response:
        return json.load(response)


async def create_state(node):
    async with await connect(node.tcp) as client:
        await client.call("$raft.put", {"key": "colour", "value": "blue"})
        await client.publish("kept.door", "closed", flags=["retained"])
        for value in ("knock", "ring"):
            await client.publish("kept.door", value)
        await client.publish("kept.chat", "hello")
        await client.enqueue("once", "first", idempotency_key="order-1")
        await client.enqueue("paused", "waiting")
        api(node, "queue.pause", queue="paused")

        await client.enqueue("failing", "poison")
        await client.consume("failing", lambda job: job.nack(dead=True, reason="unreadable"))
        await until(lambda: api(node, "queue.peek", queue="failing", dead=True)["messages"])


async def create_sessions(node):
    """Leave MQTT sessions, two of them with waiting messages, in a history whose offsets the move changes."""

    def subscribe(name, topic):
        with MqttSocket(node.stream, name, clean=False) as device:
            device.request(mqtt.subscribe(1, topic, options=2))
            device.request(mqtt.subscribe(2, f"end/{name}", options=2))

    async with await connect(node.tcp) as client:
        for _ in range(4):
            await client.publish("sensor.a", "before the subscription", level=2)
        subscribe("exact", "sensor/a")
        subscribe("wildcard", "sensor/+")
        for value in ("1", "2"):
            await client.publish("sensor.a", value, level=2)
        subscribe("idle", "sensor/a")
        subscribe("plain", "plain/+")
        subscribe("member", "$share/group/shared/+")


def publish_before_the_adoption(node):
    """Publish through a node that has not adopted the moved sessions, as any node can for a moment after its start."""

    async def publish():
        async with await connect(node.tcp) as client:
            for channel in ("sensor.a", "plain.a", "shared.a"):
                await client.publish(channel, "3", level=2)

    (node.folder / "no_adoptions.py").write_text(NO_ADOPTIONS, "utf-8")
    node.config["handlers"] = {"plugins": ["no_adoptions:NoAdoptions"]}
    node.start()
    asyncio.run(publish())
    assert not api(node, "session.list")["sessions"]
    node.stop()
    del node.config["handlers"]


@functools.cache
def moved_node():
    """Return a node on Redis, to which the data of its earlier run on SQLite has been moved."""
    redis = RedisProcess()
    atexit.register(redis.close)
    node = NodeProcess(SETTINGS)
    atexit.register(node.close)
    asyncio.run(create_state(node.start()))
    asyncio.run(create_sessions(node))
    node.stop()

    node.config |= {"store": {"kind": "redis"}, "redis": {"address": redis.start().address}}
    node.write_config()
    command = [sys.executable, "-m", "relay", "store", "move-to-redis", "--config", node.file, node.config["data"]]
    forking.run(command, check=True, timeout=120, env=inherited())
    publish_before_the_adoption(node)
    return node.start()


class MovedDataTests(SynchronousTestCase):
    def setUp(self):
        self.node = moved_node()

    def with_client(self, request):
        async def run():
            async with await connect(self.node.tcp) as client:
                return await request(client)

        return asyncio.run(run())

    def peek(self, queue, **options):
        return api(self.node, "queue.peek", queue=queue, **options)["messages"]

    def waiting_payloads(self, name):
        self.node.wait_until(lambda: repr(name) in str(api(self.node, "session.list")))
        with MqttSocket(self.node.stream, name, clean=False) as device:
            self.assertTrue(device.session_present)
            self.with_client(lambda client: client.publish(f"end.{name}", "end", level=2))
            return list(iter(lambda: device.receive().payload, b"end"))

    def test_session_gets_each_publication_once(self):
        self.assertEqual(self.waiting_payloads("exact"), [b"1", b"2", b"3"])

    def test_wildcard_session_gets_each_publication_once(self):
        self.assertEqual(self.waiting_payloads("wildcard"), [b"1", b"2", b"3"])

    def test_session_without_waiting_messages_gets_what_was_published_after_the_move(self):
        self.assertEqual(self.waiting_payloads("idle"), [b"3"])

    def test_topic_without_a_history_gets_what_was_published_before_the_adoption(self):
        self.assertEqual(self.waiting_payloads("plain"), [b"3"])

    def test_shared_subscription_gets_what_was_published_before_the_adoption(self):
        self.node.wait_until(lambda: "'member'" in str(api(self.node, "session.list")))
        with MqttSocket(self.node.stream, "member", clean=False) as device:
            self.assertEqual(device.receive().payload, b"3")

    def test_key_keeps_its_value(self):
        reply = self.with_client(lambda client: client.call("$raft.get", {"key": "colour"}))
        self.assertEqual(reply.value["value"], "blue")

    def test_retained_value_outlasts_the_history_that_it_was_part_of(self):
        async def read_retained(client):
            values = []
            await client.subscribe("kept.door", lambda event: values.append(event.value), retained=True)
            await client.publish("kept.door", "later")
            return await until(lambda: values)

        self.assertEqual(self.with_client(read_retained)[0], "closed")

    def test_history_keeps_its_publications(self):
        page = self.with_client(lambda client: client.history("kept.chat"))
        self.assertEqual([event.value for event in page.events], ["hello"])

    def test_idempotency_key_of_a_job_still_applies(self):
        self.with_client(lambda client: client.enqueue("once", "first", idempotency_key="order-1"))
        self.assertEqual(len(self.peek("once")), 1)

    def test_paused_queue_stays_paused(self):
        queues = api(self.node, "queue.list")["queues"]
        self.assertEqual([queue["queue"] for queue in queues if queue["paused"]], ["paused"])

    def test_dead_letter_stays_dead(self):
        (letter,) = self.peek("failing", dead=True)
        self.assertEqual((letter["text"], letter["reason"]), ("poison", "unreadable"))
        self.assertEqual(self.peek("failing"), [])


class DataMoveTests(RedisTestCase):
    def setUp(self):
        self.redis = self.server()
        self.config = msgspec.convert({"store": {"kind": "redis"}, "redis": {"address": self.redis.address}}, Config)

    async def test_older_revocation_of_a_user_does_not_replace_a_newer_one(self):
        written = []
        for cutoff in (2000, 1000, 2000):
            data = LocalData()
            data.revocations.append(Revocation.of_user("default", "eve", cutoff))
            counts = await DataMove(self.config, data, reactor).run()
            written.append(counts["revocations"])
        self.assertEqual(written, [1, 0, 0])

    async def move_twice(self, queue):
        """Move a message from each of two nodes, repeat that, and return the counts of the second run."""
        data = LocalData()
        frame = encode_frame(Message(kinds.PUSH, "note", b"hello"))
        row = MessageRow(1, now_ms() - 60_000, 0, 0, 0, 0, "", frame, None)
        data.queues = [(node, QueueRecord("default", queue, False, [row])) for node in ("east", "west")]
        await DataMove(self.config, data, reactor).run()
        return await DataMove(self.config, data, reactor).run()

    async def test_repeated_move_copies_no_event_twice(self):
        await self.move_twice("$webhook.audit")
        outboxes = self.redis.call("KEYS", "*$webhook.audit")
        self.assertEqual(sum(self.redis.call("ZCARD", key) for key in outboxes), 2)

    async def test_late_repetition_copies_no_job_twice(self):
        self.patch(move, "REPEAT_MS", -1000)
        self.assertEqual((await self.move_twice("jobs"))["queue messages"], 0)

    async def test_history_that_redis_rejects_fails_the_move(self):
        """Otherwise the command would retire the only copy."""
        data = LocalData()
        frame = encode_frame(Message(kinds.EVENT, "news", b"hello"))
        data.histories["default", "news"]["node"] = {1: HistoryAppend("default", "news", frame, now_ms(), Retention())}
        await DataMove(self.config, data, reactor).run()
        for key in self.redis.call("KEYS", "*news*"):
            self.redis.call("SET", key, "of the wrong type")
        with self.assertRaises(RelayError):
            await DataMove(self.config, data, reactor).run()
