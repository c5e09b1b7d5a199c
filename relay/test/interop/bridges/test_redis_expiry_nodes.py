"""Tests for node processes on a Redis whose clock differs from theirs, that is full, or that loses data."""

import asyncio
import json
import time
import urllib.request

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import Full
from relay.redis.state.keyspace import OUT_OF_MEMORY
from relay.test.support.faults.settable_clock import SteppedClock
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.servers.node_process import NodeProcess, mark_as_upgraded
from relay.test.support.servers.redis_process import RedisProcess

HOUR_S = 3600
CHANNELS = [
    {"pattern": "hour", "history": {"kind": "redis", "age_s_max": HOUR_S}},
    {"pattern": "brief", "history": {"kind": "redis", "age_s_max": 0.1}},
]


class NodeTests(SynchronousTestCase):
    def start_node(self, acl, store, ahead_s=0, **settings):
        self.redis = RedisProcess("--user", *acl.split())
        self.addCleanup(self.redis.close)
        redis = {"address": self.redis.start().address, "expect_sync": False, **LOGIN}
        self.node = NodeProcess({"store": {"kind": store}, "redis": redis, "channels": CHANNELS, **settings})
        self.addCleanup(self.node.close)
        if "schedules" in settings:
            mark_as_upgraded(self.node.config["data"])
        self.clock = SteppedClock(self.node.folder)
        self.clock.set(ahead_s)
        self.node.start()

    def tearDown(self):
        self.assertNotIn("Traceback", self.node.log)

    def request(self, action):
        async def connect_and_act():
            async with await connect(self.node.tcp, user="ann") as client:
                return await action(client)

        return asyncio.run(asyncio.wait_for(connect_and_act(), 60))

    def problem_kinds(self):
        with urllib.request.urlopen(f"{self.node.page}readyz?exclude=redis", timeout=60) as response:
            return [problem["kind"] for problem in json.load(response).get("problems", ())]

    def check_histories_expire_by_the_clock_of_redis(self):
        self.request(lambda client: client.publish("hour", "kept"))
        self.request(lambda client: client.publish("brief", "swept"))
        self.clock.set(4 * HOUR_S)
        self.node.wait_until(lambda: not self.redis.call("KEYS", "*brief\0s"))
        page = self.request(lambda client: client.history("hour"))
        self.assertEqual([event.value for event in page.events], ["kept"])
        self.assertEqual(self.problem_kinds(), ["clock"])

    def test_wrong_clock_does_no_harm_without_the_right_to_call_time(self):
        self.start_node(f"{ACL} -time", "sqlite")
        self.check_histories_expire_by_the_clock_of_redis()

    def test_wrong_clock_does_no_harm_to_the_store(self):
        cron = time.strftime("%M %H * * *", time.gmtime(time.time() + 2 * HOUR_S))
        schedule = {"name": "later", "cron": cron, "queue": "jobs", "missed_s": 600}
        self.start_node(ACL, "redis", ahead_s=2 * HOUR_S, schedules=[schedule])
        self.request(lambda client: client.enqueue("jobs", "expiring", ttl_ms=HOUR_S * 1000))
        self.request(lambda client: client.publish("door", "open", flags=["retained"], ttl_ms=HOUR_S * 1000))
        self.check_histories_expire_by_the_clock_of_redis()

        jobs = self.request(lambda client: client.queue("jobs", "peek"))["messages"]
        self.assertEqual([job["offset"] for job in jobs], [1])
        with MqttSocket(self.node.stream, "device") as device:
            device.request(mqtt.subscribe(1, "door"))
            self.assertEqual(device.receive().topic, "door")

    def test_erasure_stays_a_problem_after_the_store_works_again(self):
        self.start_node(ACL, "redis")
        self.redis.call("FLUSHDB")
        self.node.wait_until(lambda: "was erased" in self.node.log)
        self.request(lambda client: client.enqueue("jobs", "new"))
        self.assertIn("damage", self.problem_kinds())

    def test_queue_with_a_lost_key_delivers_new_jobs_and_is_reported(self):
        self.start_node(ACL, "redis")
        self.request(lambda client: client.enqueue("jobs", "lost"))
        self.redis.call("DEL", *self.redis.call("KEYS", "*waiting-messages:*"))
        self.request(lambda client: client.enqueue("jobs", "new"))
        self.node.wait_until(lambda: "damage" in self.problem_kinds())
        job = self.request(lambda client: anext(aiter(client.consume("jobs", ack="explicit"))))
        self.assertEqual(job.value, "new")

    def test_flood_is_named_and_stops_nobody_else_until_it_is_purged(self):
        permissions = {"publish": ["**"], "call": ["$admin.**"]}
        channels = [{"pattern": "*", "history": {"kind": "redis"}}]
        self.start_node(ACL, "redis", channels=channels, auth={"anonymous": {"permissions": permissions}})
        used = int(self.redis.info("INFO", "memory")["used_memory"])
        self.redis.call("CONFIG", "SET", "maxmemory", used + (24 << 20))

        async def is_stored(client, channel):
            try:
                await client.publish(channel, bytes(100_000))
            except Full:
                return False
            return True

        async def flood(client, count_max):
            for _ in range(count_max):
                if not await is_stored(client, "flood"):
                    return

        self.request(lambda client: flood(client, 130))
        self.node.wait_until(lambda: "the channel 'flood'" in str(self.call_admin("cluster.status")))
        self.request(lambda client: flood(client, 1000))
        self.assertTrue(self.request(lambda client: is_stored(client, "chat")))

        self.call_admin("channel.purge", channel="flood")
        self.node.wait_until(lambda: not self.problem_kinds())
        self.assertTrue(self.request(lambda client: is_stored(client, "flood")))

    def call_admin(self, operation, **request):
        return self.request(lambda client: client.call(f"$admin.{operation}", request)).value

    def test_full_redis_is_a_problem_of_a_ready_node(self):
        self.start_node(ACL, "redis")
        self.request(lambda client: client.enqueue("jobs", "first"))
        self.redis.call("CONFIG", "SET", "maxmemory", 1)

        def is_reported():
            with urllib.request.urlopen(f"{self.node.page}readyz?exclude=redis", timeout=60) as response:
                problems = json.load(response).get("problems", ())
            return {"kind": "redis", "message": OUT_OF_MEMORY, "unready": False} in problems

        self.node.wait_until(is_reported)
