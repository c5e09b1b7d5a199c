"""A real node of relay 1.1.0 meets one of today on a Redis or a bus."""

import asyncio
import signal
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.client.aio import connect
from relay.client.options import ClientOptions
from relay.errors import RelayError, Unavailable
from relay.interfaces.link_version import REMEDY
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.polling import until
from relay.test.support.releases import previous_python
from relay.test.support.requirements import require
from relay.test.support.servers.broker_process import BROKERS
from relay.test.support.servers.node_process import NodeProcess, inherited, twistd_command
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.test.support.servers.redis_group import SentinelProcesses
from relay.test.support.servers.redis_process import RedisProcess, linked
from relay.testing._process import responds_ok
from relay.util.ports import free_port

VERSION_1_1 = "b4b15d04a"
ANY_RELEASE = ClientOptions(operates=True)
HISTORIES = {"channels": [{"pattern": "kept.*", "history": {"kind": "redis"}}]}
ROSTER = "relay:0:{roster}"
NEWER_FORMAT = "the data in Redis has format 2, but this node reads 1"


def request(node, function):
    """Connect to ``node``, and return the result of ``function(client)``."""

    async def run():
        async with await connect(node.tcp, options=ANY_RELEASE) as client:
            return await function(client)

    return asyncio.run(run())


def readiness_of(node):
    """Return the text of ``/readyz``, whatever its status."""
    try:
        response = urllib.request.urlopen(f"{node.page}readyz", timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.read().decode()


def files_in(node):
    return {path: path.read_bytes() for path in (node.folder / "data").rglob("*") if path.is_file()}


def data_in(*servers):
    """Return everything in Redis, apart from the times and counters that an idle node keeps changing."""
    data = {}
    for server in servers:
        for key in server.call("KEYS", "*"):
            if key.endswith(b"}:state"):
                data[key] = server.call("HMGET", key, "format", "created")
            elif not key.endswith(b"{roster}:deadlines"):
                data[key] = server.call("DUMP", key)
    return data


class NeighbourCase(SynchronousTestCase):
    def start(self, server):
        self.addCleanup(server.close)
        server.start()
        return server

    def start_redis(self, rules=""):
        return self.start(RedisProcess("--user", *ACL.split(), *rules.split()))

    def new_node(self, settings):
        node = NodeProcess(settings)
        self.addCleanup(node.close)
        return node

    def old_node(self, settings):
        require("history")
        node = self.new_node(settings)
        node.python = previous_python(VERSION_1_1)
        return node

    def spawn(self, node):
        """Start a node that is not expected to become ready."""
        node.write_config()
        node.spawn(twistd_command(node.file, node.python), inherited())
        node.wait_until(lambda: responds_ok(node.web, "/healthz"))
        return node

    def assert_refuses_to_start(self, node, *servers):
        before = files_in(node), data_in(*servers)
        with self.assertRaisesRegex(RuntimeError, "did not start: it exited"):
            node.start()
        self.assertIn(REMEDY, node.log)
        self.assertNotIn("Traceback", node.log)
        self.assertEqual((files_in(node), data_in(*servers)), before)

    def wait_for_report(self, node, count=1):
        node.wait_for_metrics(lambda: node.metrics().get('relay_problems{kind="version"}', 0) == count)

    def assert_ignore_each_other(self, old, new):
        self.wait_for_report(new)
        old.wait_until(lambda: "not sent by a node" in old.log or "not from a relay node" in old.log)

        async def exchange():
            async with (
                await connect(old.tcp, options=ANY_RELEASE) as old_client,
                await connect(new.tcp) as new_client,
            ):
                clients = {"old": old_client, "new": new_client}
                received = {"old": [], "new": []}
                for name, client in clients.items():
                    for pattern in ("plain.*", "kept.*"):
                        await client.subscribe(pattern, received[name].append)
                # Each node's second round comes after the other's first.
                for _ in range(2):
                    for name, client in clients.items():
                        await client.publish(f"plain.{name}", name)
                        await client.publish(f"kept.{name}", name)
                await until(lambda: min(map(len, received.values())) >= 4)
                return {name: [event.value for event in events] for name, events in received.items()}

        self.assertEqual(asyncio.run(exchange()), {"old": ["old"] * 4, "new": ["new"] * 4})
        self.assertEqual((linked(old), linked(new)), (0, 0))
        self.assertTrue(responds_ok(new.web, "/readyz"))


class MessageTests(NeighbourCase):
    """Nodes that share no store meet in both orders. One test does both, because some brokers are slow to start."""

    def check_both_orders(self, settings, *redis_servers):
        old = self.old_node(settings).start()
        request(old, lambda client: client.publish("kept.early", "stored"))
        new = self.new_node(settings)
        self.assert_refuses_to_start(new, *redis_servers)

        old.kill()
        new.start()

        old.start()
        self.assert_ignore_each_other(old, new)
        self.assertNotIn("Traceback", new.log)
        return old, new

    def check_bus(self, kind):
        self.check_both_orders({"bus": self.start(BROKERS[kind]()).section | {"timeout_s": 30}})

    def test_redis(self):
        redis = self.start_redis()
        old, new = self.check_both_orders({"redis": {"address": redis.address, **LOGIN}, **HISTORIES}, redis)

        old.stop()
        self.wait_for_report(new, 0)
        old.python = sys.executable
        old.start().wait_for_metrics(lambda: linked(old) == 1)
        self.assertEqual(request(old, lambda client: client.history("kept.early")).events[0].value, "stored")

    def test_redis_cluster(self):
        shards = RedisClusterProcesses("--user", *ACL.split(), shards=2, replicas=False, node_timeout_ms=60_000)
        servers = self.start(shards).primaries
        self.check_both_orders({"redis": {"address": servers[0].address, **LOGIN}, **HISTORIES}, *servers)

    def test_redis_bus(self):
        self.check_both_orders({"bus": {"kind": "redis", "servers": [f"127.0.0.1:{self.start_redis().port}"]}})

    def test_nats(self):
        self.check_bus("nats")

    def test_rabbitmq(self):
        self.check_bus("rabbitmq")

    def test_kafka(self):
        self.check_bus("kafka")


class SearchTests(NeighbourCase):
    """A starting node finds the older one, although its way there is not the simplest."""

    def check_refusal(self, old_settings, new_settings):
        self.old_node(old_settings).start()
        self.assert_refuses_to_start(self.new_node(new_settings))

    def test_without_the_right_to_count_subscribers(self):
        settings = {"redis": {"address": self.start_redis("-pubsub").address, **LOGIN}}
        self.check_refusal(settings, settings)

    def test_through_sentinel(self):
        servers = self.start(SentinelProcesses())
        settings = {"redis": {"sentinels": [f"127.0.0.1:{servers.sentinel.port}"], "service": servers.service}}
        self.check_refusal(settings, settings)

    def test_through_a_seed(self):
        redis = self.start_redis()
        seeded = {"address": f"tcp:127.0.0.1:{free_port()}", "seeds": [f"127.0.0.1:{redis.port}"]}
        self.check_refusal({"redis": {"address": redis.address}}, {"redis": seeded})

    def test_through_the_second_server_of_a_bus(self):
        server = f"127.0.0.1:{self.start_redis().port}"
        servers = [f"127.0.0.1:{free_port()}", server]
        self.check_refusal(
            {"bus": {"kind": "redis", "servers": [server]}}, {"bus": {"kind": "redis", "servers": servers}}
        )


class StoreTests(NeighbourCase):
    def setUp(self):
        self.redis = self.start_redis()
        self.settings = {
            "redis": {"address": self.redis.address, "silent_s": 3, **LOGIN},
            "store": {"kind": "redis"},
            "api": {"this_machine": "publish"},
            **HISTORIES,
        }

    def start_old_node(self):
        old = self.old_node(self.settings).start()
        request(old, lambda client: client.publish("kept.early", "stored"))
        request(old, lambda client: client.enqueue("jobs", "waiting"))
        # A node stores the limits of its keys some time after it has become ready. That is its last write.
        old.wait_until(lambda: self.redis.call("EXISTS", "relay:0:{keys}:log"))
        return old

    def stored_format(self):
        return int(self.redis.call("HGET", f"{ROSTER}:state", "format"))

    def assert_has_the_data(self, node):
        async def read(client):
            job = await anext(aiter(await client.consume("jobs")))
            return job.value, [event.value for event in (await client.history("kept.early")).events]

        self.assertEqual(request(node, read), ("waiting", ["stored"]))
        self.assertEqual(self.stored_format(), 2)

    def assert_admits_no_client(self, node):
        self.assertFalse(responds_ok(node.web, "/readyz"))
        with self.assertRaises((RelayError, TimeoutError)):
            asyncio.run(asyncio.wait_for(connect(node.tcp, options=ANY_RELEASE), 1))

    def test_live_node_keeps_the_new_one_from_starting_until_it_stops(self):
        old = self.start_old_node()
        new = self.new_node(self.settings | {"workers": 2})
        self.assert_refuses_to_start(new, self.redis)
        old.stop()
        self.assert_has_the_data(new.start())

    def test_several_nodes_start_at_once_after_a_kill(self):
        self.start_old_node().kill()
        self.assertEqual(self.redis.call("HLEN", f"{ROSTER}:processes"), 1)
        with ThreadPoolExecutor() as pool:
            first, second = pool.map(NodeProcess.start, [self.new_node(self.settings) for _ in range(2)])
        first.wait_for_metrics(lambda: linked(first) == 1)
        self.assert_has_the_data(second)

    def test_node_that_started_without_redis_waits_for_the_old_one_to_end(self):
        old = self.start_old_node()
        self.redis.call("ACL", "SETUSER", "late", "off", ">PASSWORD", "~*", "&*", "+@all")
        new = self.new_node(self.settings)
        new.config["redis"]["username"] = "late"
        self.spawn(new)

        before = data_in(self.redis)
        self.redis.call("ACL", "SETUSER", "late", "on")
        self.wait_for_report(new)
        self.assert_admits_no_client(new)
        with self.assertRaises(Unavailable), Backend(new.page) as backend:
            backend.publish("kept.early", "too early")
        self.assertEqual(data_in(self.redis), before)
        new.wait_until(lambda: REMEDY in readiness_of(new))

        old.kill()
        new.wait_until(new.ready)
        self.assert_has_the_data(new)

    def test_old_node_cannot_join_later_and_keeps_no_new_one_out(self):
        new = self.new_node(self.settings).start()
        old = self.spawn(self.old_node(self.settings))
        old.wait_until(lambda: NEWER_FORMAT in readiness_of(old))
        self.wait_for_report(new)
        self.assertEqual((linked(old), linked(new)), (0, 0))
        self.assertEqual(self.redis.call("HLEN", f"{ROSTER}:processes"), 1)
        self.assert_admits_no_client(old)

        new.stop()
        new.start()

    def test_frozen_node_cannot_rejoin(self):
        old = self.start_old_node()
        old.signal(signal.SIGSTOP)
        self.addCleanup(old.kill)
        new = self.new_node(self.settings).start()

        old.signal(signal.SIGCONT)
        old.wait_until(lambda: NEWER_FORMAT in readiness_of(old))
        self.wait_for_report(new)
        self.assertEqual((linked(old), linked(new)), (0, 0))
        self.assertEqual(self.redis.call("HLEN", f"{ROSTER}:processes"), 1)
        self.assert_has_the_data(new)
