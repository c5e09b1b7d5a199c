"""Tests for node processes with ``store.kind: redis``, and for moving the data of existing nodes there."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jwt
import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.config import Config
from relay.errors import Full, Unauthenticated, Unavailable
from relay.node.checks.redis import check_redis
from relay.test.support.deployment import RELAY
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.paths import DOCS, EXAMPLES
from relay.test.support.polling import until, when_available
from relay.test.support.requirements import require
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import NodeProcess, inherited, mark_as_upgraded
from relay.test.support.servers.redis_process import RedisProcess, linked
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.test.support.settings import ALL_PERMISSIONS
from relay.util.ports import free_port

SECRET = "only-for-this-test-" + "x" * 32
PERMISSIONS = ALL_PERMISSIONS | {"call": ["**", "$raft.**"]}
QUEUES = [f"jobs.{number}" for number in range(12)]
"""Enough queues that every node runs some."""


def token(user, **claims):
    return jwt.encode({"sub": user, "exp": int(time.time()) + 3600, **claims}, jwt.Key.load(SECRET, "HS256"))


def login(node, user="ann", **claims):
    return connect(node.tcp, token=token(user, **claims))


def device(node, name, **options):
    return MqttSocket(node.stream, name, user=name, password=token(name).encode(), **options)


def api(node, operation, **body):
    with urllib.request.urlopen(f"{node.page}api/v1/{operation}", json.dumps(body).encode(), timeout=60) as response:
        return json.load(response)


def run_cli(*arguments):
    command = [sys.executable, "-m", "relay", *arguments]
    return forking.run(command, timeout=120, env=inherited())


async def receive_jobs(client, queues, count):
    values = []
    for queue in queues:
        await client.consume(queue, lambda job: values.append(job.value))
    await until(lambda: len(values) >= count)
    return sorted(values)


class WebhookHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        events = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["events"]
        status = self.server.status
        if status == 200:
            self.server.users.update(event["user"] for event in events)
        self.send_response(status)
        self.end_headers()

    def log_message(self, *arguments):
        pass


class NodeTests(SynchronousTestCase):
    """The nodes have only the Redis permissions that the documentation lists."""

    def setUp(self):
        (acl,) = re.findall(r"^ACL SETUSER (relay .*)$", (DOCS / "integrations/redis.md").read_text(), re.MULTILINE)
        self.redis = RedisProcess("--user", *acl.split())
        self.addCleanup(self.redis.close)
        self.redis.start()

        self.webhook = ThreadingHTTPServer(("127.0.0.1", 0), WebhookHandler)
        self.webhook.status = 503
        self.webhook.users = set()
        threading.Thread(target=self.webhook.serve_forever, args=(0.05,)).start()
        self.addCleanup(self.webhook.server_close)
        self.addCleanup(self.webhook.shutdown)
        self.cron = time.strftime("%M %H * * *", time.gmtime())
        self.nodes = []

    def tearDown(self):
        for node in self.nodes:
            self.assertNotIn("Traceback", node.log)

    def test_node_stops_if_the_histories_are_from_another_kind_of_redis(self):
        self.redis.call("HSET", "relay:0:{layout}:state", "layout", "cluster")
        login = {"address": self.redis.address, "username": "relay", "password": "PASSWORD"}
        node = NodeProcess({"store": {"kind": "redis"}, "redis": login})
        self.addCleanup(node.close)
        node.write_config()
        result = run_cli("run", "--config", str(node.file))
        self.assertNotEqual(result.returncode, 0)
        self.assertIn("were stored on a Redis Cluster, and cannot be read on a single server", result.stderr)

    def start_node(self, store="redis", realm_bytes_max=0, **settings):
        url = f"http://127.0.0.1:{self.webhook.server_port}/"
        config = {
            "store": {"kind": store, "realm_bytes_max": realm_bytes_max},
            "redis": {"address": self.redis.address, "username": "relay", "password": "PASSWORD", "silent_s": 3},
            "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": PERMISSIONS}]},
            "api": {"this_machine": "admin"},
            "channels": [{"pattern": "kept.*", "history": {"kind": "durable"}}],
            "schedules": [{"name": "once", "cron": self.cron, "queue": "cron", "missed_s": 1800}],
            "webhooks": [{"name": "w", "url": url, "secret": SECRET, "events": ["session_started"], "retry_s_max": 1}],
        }
        node = NodeProcess(config | settings)
        self.addCleanup(node.close)
        if store != "redis" or not self.nodes:
            mark_as_upgraded(node.config["data"])
        self.nodes.append(node)
        return node.start()

    async def create_state(self, node):
        with device(node, "sensor", clean=False) as sensor:
            sensor.request(mqtt.subscribe(1, "kept/sensor", options=1))
            sensor.disconnect()
        async with await login(node, "author") as client:
            await client.publish("kept.sensor", "offline")
            await client.publish("kept.door", "closed", flags=["retained"])
            await client.publish("plain.door", "open", flags=["retained"])
            await client.push("note", "mail", user="ann", level=1)
            for number, queue in enumerate(QUEUES):
                await client.enqueue(queue, number)
        api(node, "token.revoke", token="stolen")

    async def assert_has_state(self, node):
        with self.assertRaises(Unauthenticated):
            await login(node, jti="stolen")
        (door,) = api(node, "channel.list", stored=True, search="kept.door")["channels"]
        self.assertEqual(door["stored"], 1)
        async with await login(node) as client:
            self.assertEqual(await receive_jobs(client, QUEUES, len(QUEUES)), list(range(len(QUEUES))))
            self.assertEqual(await receive_jobs(client, ["$inbox"], 1), ["mail"])
            retained = set()
            await client.subscribe("*.door", lambda event: retained.add(event.value), retained=True)
            await until(lambda: retained == {"closed", "open"}, lambda: retained)
        with device(node, "sensor", clean=False) as sensor:
            self.assertTrue(sensor.session_present)
            self.assertEqual(sensor.receive().payload, b"offline")
        self.webhook.status = 200
        await until(lambda: "author" in self.webhook.users)

    def test_node_with_workers_and_an_empty_disk_replaces_a_killed_one(self):
        async def scenario():
            doomed = self.start_node()
            await self.create_state(doomed)
            async with await login(doomed) as client:
                position = await client.publish("kept.chat", 1)
                await client.publish("kept.chat", 2)
                await client.call("$raft.put", {"key": "colour", "value": "blue"})
            with device(doomed, "lamp", will=("kept/chat", b"gone", 0, False)):
                successor = self.start_node(workers=2)
                doomed.kill()

            await self.assert_has_state(successor)
            self.assertEqual(len(api(successor, "queue.peek", queue="cron")["messages"]), 1)
            self.assertIn(" 4 keys", run_cli("raft", "status", "--url", successor.tcp, "--token", token("ann")).stdout)
            async with await login(successor) as client:
                self.assertEqual((await client.call("$raft.get", {"key": "colour"})).value["value"], "blue")
                events = []
                await client.subscribe("kept.chat", events.append, since=(position.offset, position.epoch))
                await until(lambda: len(events) == 2)
                self.assertEqual([event.body for event in events], [b"2", b"gone"])

        asyncio.run(scenario())

    def test_list_of_channels_says_that_it_lacks_those_in_an_unreachable_redis(self):
        async def scenario():
            node = self.start_node("sqlite", channels=[{"pattern": "kept.*", "history": {"kind": "redis"}}])
            async with await login(node) as client:
                await client.subscribe("plain.news", print)
                await client.publish("kept.chat", 1)
                self.assertEqual(api(node, "channel.list", stored=True)["missing"], [])
                self.redis.kill()
                with self.assertRaises(Unavailable):
                    await client.publish("kept.chat", 2)
                page = api(node, "channel.list", stored=True)
            self.assertIn("plain.news", [row["channel"] for row in page["channels"]])
            self.assertEqual([entry["node"] for entry in page["missing"]], ["redis"])

        asyncio.run(scenario())

    def test_revocations_and_sessions_outlive_an_erased_redis(self):
        async def scenario():
            node = self.start_node()
            await self.create_state(node)
            async with await login(node) as client:
                await client.consume("later", lambda job: jobs.append(job.value))
                self.redis.kill()
                with self.assertRaisesRegex(Unavailable, "redis"):
                    await client.publish("kept.chat", 1)
                self.redis.start()
                await when_available(lambda: client.enqueue("later", 1))
                await until(lambda: jobs == [1])

            await until(lambda: "stolen" in str(self.redis.call("XRANGE", "relay:0:{keys}:log", "-", "+")))
            await until(lambda: self.redis.call("KEYS", "*:devices"))
            node.stop()
            successor = self.start_node()
            with self.assertRaises(Unauthenticated):
                await login(successor, jti="stolen")
            with device(successor, "sensor", clean=False) as sensor:
                self.assertEqual(sensor.receive().payload, b"offline")

        jobs = []
        asyncio.run(scenario())

    def test_adopted_session_gets_what_it_missed_in_every_kind_of_history(self):
        history_kinds = {"memory", "durable", "redis"}
        channels = [{"pattern": f"kept.{kind}", "history": {"kind": kind}} for kind in history_kinds]
        doomed = self.start_node(channels=channels)
        survivor = self.start_node(channels=channels)
        with device(doomed, "sensor", clean=False) as sensor:
            sensor.request(mqtt.subscribe(1, "kept/+", options=1))
            doomed.kill()

        for kind in history_kinds:
            api(survivor, f"publish/kept.{kind}", kind=kind)
        with device(survivor, "sensor", clean=False) as sensor:
            received = {json.loads(sensor.receive().payload)["kind"] for _ in history_kinds}
        self.assertEqual(received, history_kinds)

    def test_full_realm_rejects_jobs(self):
        async def scenario():
            async with await login(self.start_node(realm_bytes_max=50_000)) as client:
                await client.publish("kept.large", bytes(50_000))

                async def enqueue():
                    await client.enqueue("jobs", 1)

                with self.assertRaisesRegex(Full, "realm_bytes_max"):
                    await until(enqueue, "a rejection", interval_s=0.2)

        asyncio.run(scenario())
        self.assertEqual(self.nodes[0].metrics()['relay_problems{kind="capacity"}'], 1)
        self.assertTrue(self.nodes[0].ready())

    def back_up_redis(self, backup):
        self.redis.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
        subprocess.run(["redis-cli", "-p", str(self.redis.port), "--rdb", backup], check=True, capture_output=True)
        subprocess.run(["redis-check-rdb", backup], check=True, capture_output=True)

    def restore_redis(self, backup):
        """Follow the manual's procedure, and then restart Redis from its append-only file."""
        self.redis.kill()
        shutil.copy(backup, self.redis.folder / "dump.rdb")
        self.redis.start()
        self.redis.call("CONFIG", "SET", "appendonly", "yes")
        self.redis.wait_until(lambda: self.redis.info()["aof_rewrite_in_progress"] == "0")
        self.redis.stop()
        self.redis.settings += ("--appendonly", "yes")
        self.redis.start()

    def test_snapshot_of_redis_is_restored(self):
        async def scenario():
            node = self.start_node()
            await self.create_state(node)
            backup = node.folder / "relay.rdb"
            self.back_up_redis(backup)
            async with await login(node) as client:
                lost_publication = await client.publish("kept.door", "lost")
                lost_job = await client.enqueue(QUEUES[0], "lost")
            node.stop()

            self.restore_redis(backup)
            successor = self.start_node()
            await self.assert_has_state(successor)
            async with await login(successor) as client:
                publication = await client.publish("kept.door", "new")
                job = await client.enqueue(QUEUES[0], "new")
            self.assertNotEqual(publication.epoch, lost_publication.epoch)
            self.assertGreater(job.offset, lost_job.offset)

        asyncio.run(scenario())

    def test_qos2_survives_a_redis_restart_and_a_killed_node(self):
        """The restart gives the journal a new epoch, in which the session's stored position must be found."""

        async def publish(client, value):
            await when_available(lambda: client.publish("plain.sensor", value, level=2, idempotency_key=value))

        async def scenario():
            async with await login(survivor) as client:
                await client.publish("plain.sensor", "before the subscription")
                with device(doomed, "sensor", clean=False) as sensor:
                    sensor.request(mqtt.subscribe(1, "plain/#", options=2))
                    await publish(client, "1")
                    self.assertEqual(sensor.receive().payload, b"1")
                doomed.kill()
                await client.publish("plain.sensor", "2")
                self.redis.call("SAVE")
                self.redis.kill()
                self.redis.start()
                await publish(client, "3")
                await until(lambda: "sensor" in str(api(survivor, "session.list")))
                await publish(client, "4")

        doomed = self.start_node()
        survivor = self.start_node()
        asyncio.run(scenario())
        with device(survivor, "sensor", clean=False) as sensor:
            self.assertTrue(sensor.session_present)
            self.assertEqual([sensor.receive().payload for _ in range(4)], [b"1", b"2", b"3", b"4"])

    def test_successor_reports_that_the_users_of_a_killed_node_are_offline(self):
        url = f"http://127.0.0.1:{self.webhook.server_port}/"
        webhooks = [{"name": "w", "url": url, "secret": SECRET, "events": ["user_offline"]}]
        self.webhook.status = 200
        doomed = self.start_node(webhooks=webhooks)
        with device(doomed, "lamp"):
            doomed.wait_until(lambda: self.redis.call("KEYS", "*webhook.open"))
            doomed.kill()
        successor = self.start_node(webhooks=webhooks)
        successor.wait_until(lambda: self.webhook.users == {"lamp"})

    def test_data_of_two_nodes_is_merged_and_moved(self):
        async def publish(node, value):
            async with await login(node) as client:
                await client.publish("kept.chat", value)
                await client.enqueue("both", value)

        def move(node, *directories):
            return run_cli("store", "move-to-redis", "--config", node.file, *directories)

        async def scenario():
            first = self.start_node("sqlite")
            await self.create_state(first)
            await publish(first, 1)
            second = self.start_node("sqlite")
            await until(lambda: linked(first) and linked(second))
            await publish(first, 2)
            first.stop()
            await publish(second, 3)

            first.config["store"] = {"kind": "redis"}
            with self.assertRaisesRegex(Exception, "relay store move-to-redis"):
                first.start()
            directories = [first.config["data"], second.config["data"]]
            self.assertIn("in use", move(first, *directories).stderr)
            second.stop()

            # Moving a copy afterwards is like repeating a move that was interrupted.
            copy = shutil.copytree(directories[0], first.folder / "copy")
            for result in (move(first, *directories), move(first, copy)):
                self.assertEqual((result.returncode, result.stderr), (0, ""))

            successor = self.start_node()
            await self.assert_has_state(successor)
            async with await login(successor) as client:
                self.assertEqual([event.value for event in (await client.history("kept.chat")).events], [1, 2, 3])
            self.assertEqual(len(api(successor, "queue.peek", queue="both")["messages"]), 3)
            self.assertEqual(len(api(successor, "queue.peek", queue="cron")["messages"]), 2, "one from each old node")

            second.start()
            for node in (second, successor):
                await until(lambda node=node: "same store.kind" in str(api(node, "cluster.status")))

        asyncio.run(scenario())


class ExampleTests(SynchronousTestCase):
    def test_one_command_runs_redis_and_two_nodes(self):
        require("checkout", "redis-server")
        example = ServerProcess("example")
        self.addCleanup(example.close)
        shutil.copytree(EXAMPLES / "redis", example.folder, dirs_exist_ok=True)
        ports = defaultdict(free_port)
        for file in example.folder.glob("*.yaml"):
            file.write_text(re.sub(r"\b80\d\d\b", lambda match: str(ports[match[0]]), file.read_text()))

        environment = inherited() | {"RELAY": RELAY, "RELAY_TIMING__UNREADY_S": "0"}
        example.spawn([str(example.folder / "start")], environment, start_new_session=True)
        self.addCleanup(example.stop)
        example.wait_until(lambda: is_listening(ports["8001"]) and is_listening(ports["8002"]))
        run_cli("publish", "room.1", "hello", f"--url=tcp://127.0.0.1:{ports['8001']}")
        result = run_cli("subscribe", "room.1", "--last=1", "--count=1", f"--url=tcp://127.0.0.1:{ports['8002']}")
        self.assertIn("hello", result.stdout)

        os.killpg(example.pid, signal.SIGINT)  # Ctrl-C signals the whole process group.
        self.assertEqual(example.process.wait(60), 0)
        self.assertNotIn("final writes to Redis failed", example.log)
        self.assertFalse((example.folder / "relay-data/redis/redis.sock").exists())


class ConfigurationTests(SynchronousTestCase):
    def test_unsupported_combinations_are_refused(self):
        for settings, message in (
            ({"redis": None}, "needs the section redis"),
            ({"mesh": {"secret": SECRET}}, "cannot be combined with the mesh section"),
        ):
            config = msgspec.convert({"store": {"kind": "redis"}, "redis": {}} | settings, Config)
            self.assertIn(message, " ".join(check_redis(config)))
