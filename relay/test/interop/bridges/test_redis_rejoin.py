"""Tests for a node that loses Redis and returns. It is cut off by disabling its own ACL user."""

import asyncio
import contextlib
import re
import signal

from twisted.trial.unittest import SynchronousTestCase

from relay.errors import RelayError, Unauthenticated
from relay.redis.cluster import slot_of
from relay.test.interop.topologies.behaviour import assert_becomes, assert_receives
from relay.test.interop.topologies.endpoints import SECRET, Endpoint, http_request, new_user, token_for
from relay.test.support.fixtures import mqtt
from relay.test.support.paths import DOCS
from relay.test.support.polling import until, when_available
from relay.test.support.servers.node_process import NodeProcess, merged
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.settings import ALL_PERMISSIONS

SETTINGS = {
    "store": {"kind": "redis"},
    "redis": {"password": "PASSWORD", "silent_s": 3, "unready_after_s": 2},
    "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}]},
    "stored_sessions": {"discard_after_gap": True},
    "channels": [
        {"pattern": "*.kept.*", "history": {"kind": "redis", "messages_max": 3}},
        {"pattern": "*.small.*", "history": {"kind": "redis", "bytes_max": 2000}},
        {"pattern": "*.brief.*", "history": {"kind": "redis", "age_s_max": 1}},
    ],
    "api": {"this_machine": "admin"},
}


async def is_ready(endpoint):
    status, _, _ = await http_request(endpoint.node.web, "/readyz")
    return status == 200


class RejoinTests(SynchronousTestCase):
    """The checks of one test share their nodes, because starting those takes most of the time."""

    def start_server(self):
        server = RedisProcess()
        self.addCleanup(server.close)
        return server.start()

    def create_node(self, number, settings):
        """Return a node that has an ACL user of its own, named after its number."""
        (acl,) = re.findall(r"^ACL SETUSER relay (.*)$", (DOCS / "integrations/redis.md").read_text(), re.MULTILINE)
        self.on_all_servers("ACL", "SETUSER", f"n{number}", *acl.split())
        login = {"redis": {"address": self.servers[0].address, "username": f"n{number}"}}
        node = NodeProcess(merged(merged(SETTINGS, login), settings))
        self.addCleanup(node.close)
        return node

    async def connect_to(self, node, cleanup):
        endpoint = Endpoint(node, cleanup)
        endpoint.port = node.stream
        await until(lambda: is_ready(endpoint))
        return endpoint

    def run_checks(self, servers, checks, *node_settings):
        """Run the checks with one node for each of ``node_settings``. The ACL user of the first is "n0"."""
        self.servers = servers
        nodes = [self.create_node(number, settings) for number, settings in enumerate(node_settings)]

        async def run():
            await asyncio.gather(*(asyncio.to_thread(node.start) for node in nodes))
            for check in checks:
                async with contextlib.AsyncExitStack() as cleanup:
                    await check(*[await self.connect_to(node, cleanup) for node in nodes])

        asyncio.run(run())
        for node in nodes:
            self.assertNotIn("Traceback", node.log)

    def on_all_servers(self, *words):
        for server in self.servers:
            server.call(*words)

    @contextlib.contextmanager
    def cut_off(self, rule="off", undo="on", servers=None):
        for server in servers or self.servers:
            server.call("ACL", "SETUSER", "n0", rule)
            server.call("CLIENT", "KILL", "USER", "n0")
        yield
        self.on_all_servers("ACL", "SETUSER", "n0", undo)

    def test_single_server(self):
        checks = (
            self.check_pattern_catches_up_on_a_known_channel,
            self.check_pattern_gets_a_new_channel,
            self.check_pattern_subscriber_is_told_of_a_loss,
            self.check_stored_session_gets_what_the_history_has_trimmed,
            self.check_watcher_learns_what_it_missed,
            self.check_logins_are_refused_but_sessions_stay,
            self.check_node_without_links_gives_up_its_queues,
        )
        self.run_checks([self.start_server()], checks, {}, {})

    def test_node_that_starts_during_the_outage(self):
        self.run_checks([self.start_server()], [self.check_watcher_learns_of_its_channels], {})

    def test_limits_of_a_new_channel(self):
        checks = (
            self.check_loss_to_the_size_limit_is_reported,
            self.check_loss_to_the_age_limit_is_reported,
            self.check_trimming_of_earlier_publications_is_no_loss,
        )
        self.run_checks([self.start_server()], checks, {}, {})

    def start_cluster(self):
        self.cluster = RedisClusterProcesses(replicas=False, node_timeout_ms=60_000)
        self.addCleanup(self.cluster.close)
        self.cluster.start()

    def test_cluster_and_workers(self):
        self.start_cluster()
        checks = (
            self.check_pattern_gets_a_new_channel,
            self.check_watcher_learns_what_it_missed,
            self.check_node_without_one_shard_gives_up_its_queues,
        )
        self.run_checks(self.cluster.primaries, checks, {"workers": 2}, {})

    def test_own_stores_on_a_cluster(self):
        self.start_cluster()
        own_store = {"store": {"kind": "memory"}}
        checks = self.check_pattern_finds_missed_last_values, self.check_reload_fetches_the_values_of_a_new_rule
        new_rule = {"pattern": "*.new.*", "history": {"kind": "redis"}}
        with_new_rule = own_store | {"channels": [*SETTINGS["channels"], new_rule]}
        self.run_checks(self.cluster.primaries, checks, own_store, with_new_rule)

    def test_own_stores_without_the_permission_to_scan(self):
        own_store = {"store": {"kind": "memory"}}
        self.run_checks([self.start_server()], [self.check_next_event_starts_the_catch_up], own_store, own_store)

    def test_confirmed_writes(self):
        primary = self.start_server()
        self.replica = self.start_server()
        self.replica.follow(primary)
        checks = self.check_unconfirmed_entry_is_not_delivered, self.check_unconfirmed_publication_is_not_delivered
        self.run_checks([primary], checks, {"redis": {"wait_replicas": 1}})

    async def check_pattern_catches_up_on_a_known_channel(self, victim, healthy):
        values = await victim.subscribe("d.kept.*")
        await healthy.publish("d.kept.known", 1)
        await assert_receives(values, [1])
        with self.cut_off():
            await healthy.publish("d.kept.known", 2)
        await assert_receives(values, [1, 2])

    async def check_pattern_gets_a_new_channel(self, victim, healthy):
        await healthy.publish("a.kept.old", "before the subscription")
        values = await victim.subscribe("a.kept.*")
        with self.cut_off():
            await healthy.publish("a.kept.new", 1, 2)
        await assert_receives(values, [1, 2])
        await healthy.publish("a.kept.old", 3)
        await assert_receives(values, [1, 2, 3])

    async def retain_on_all_shards(self, endpoint, prefix):
        numbers = list(range(20))
        async with await endpoint.client() as client:
            for number in numbers:
                await client.publish(f"{prefix}.{number}", number, flags=["retained"])
        return numbers

    async def assert_has_last_values(self, endpoint, pattern, expected):
        client = await when_available(endpoint.client)

        async def has_values():
            values = await client.last_values(pattern)
            return not values.stale and sorted(event.value for event in values) == expected

        await until(has_values)

    async def check_pattern_finds_missed_last_values(self, victim, healthy):
        with self.cut_off():
            numbers = await self.retain_on_all_shards(healthy, "e.kept")
        await self.assert_has_last_values(victim, "e.kept.*", numbers)

    async def check_reload_fetches_the_values_of_a_new_rule(self, victim, healthy):
        with self.cut_off():
            numbers = await self.retain_on_all_shards(healthy, "e.new")
        await self.assert_has_last_values(victim, "e.new.*", [])

        victim.node.config["channels"] = healthy.node.config["channels"]
        victim.node.write_config()
        victim.node.signal(signal.SIGHUP)
        await self.assert_has_last_values(victim, "e.new.*", numbers)

    async def check_next_event_starts_the_catch_up(self, victim, healthy):
        self.on_all_servers("ACL", "SETUSER", "n0", "-scan", "-@set", "-wait")
        values = await victim.subscribe("a.kept.*")
        with self.cut_off():
            await healthy.publish("a.kept.new", 1, 2)
        await until(lambda: "add +scan" in victim.node.log)
        await healthy.publish("a.kept.new", 3)
        await assert_receives(values, [1, 2, 3])

    @contextlib.asynccontextmanager
    async def assert_cut_is_reported(self, victim, pattern):
        gaps = []
        client = await when_available(lambda: victim.client(on_gap=gaps.append))
        await client.subscribe(pattern, lambda event: None)
        with self.cut_off():
            yield
        await until(lambda: gaps)

    async def check_pattern_subscriber_is_told_of_a_loss(self, victim, healthy):
        async with self.assert_cut_is_reported(victim, "b.kept.*"):
            await healthy.publish("b.kept.new", 1, 2, 3, 4)

    async def check_loss_to_the_size_limit_is_reported(self, victim, healthy):
        async with self.assert_cut_is_reported(victim, "a.small.*"):
            await healthy.publish("a.small.new", "a" * 1200, "b" * 1200)

    async def check_loss_to_the_age_limit_is_reported(self, victim, healthy):
        async with self.assert_cut_is_reported(victim, "a.brief.*"):
            await healthy.publish("a.brief.new", 1)
            await asyncio.sleep(1.1)

    async def check_trimming_of_earlier_publications_is_no_loss(self, victim, healthy):
        await healthy.publish("b.small.old", "a" * 1200)
        values = await victim.subscribe("b.small.*")
        with self.cut_off():
            await healthy.publish("b.small.old", "b" * 1200)
        await assert_receives(values, ["b" * 1200])

    async def check_stored_session_gets_what_the_history_has_trimmed(self, victim, healthy):
        with await victim.mqtt_client("meter", clean=False) as device:
            device.request(mqtt.subscribe(1, "c/kept/1", options=1))
            device.disconnect()
        witness = await victim.subscribe("c.kept.*")
        with self.cut_off("-subscribe", "+subscribe"):
            await healthy.publish("c.kept.1", 1, 2, 3, 4)
        await until(lambda: 4 in witness)
        await until(lambda: is_ready(victim))
        with await victim.mqtt_client("meter", clean=False) as device:
            self.assertTrue(device.session_present)
            payloads = await asyncio.to_thread(lambda: [device.receive().payload for _ in range(4)])
        self.assertEqual(payloads, [b"1", b"2", b"3", b"4"])

    async def check_watcher_learns_what_it_missed(self, victim, healthy):
        user = new_user()
        events = set()
        watcher = await when_available(victim.client)
        for name in (f"$user.{user}", "room.*"):
            await watcher.subscribe(name, lambda event: events.add((event.kind, event.name)), presence=True)
        with self.cut_off():
            await healthy.subscribe("room.1", user)
        await until(lambda: {("occupied", f"$user.{user}"), ("occupied", "room.1")} <= events)

    async def check_watcher_learns_of_its_channels(self, victim):
        events = set()
        watcher = await when_available(victim.client)
        await watcher.subscribe("room.*", lambda event: events.add((event.kind, event.name)), presence=True)

        node = self.create_node(1, {})
        with self.cut_off():
            await asyncio.to_thread(node.start)
            newcomer = await self.connect_to(node, victim.cleanup)
            await newcomer.subscribe("room.1", new_user())
        await until(lambda: ("occupied", "room.1") in events)

    async def check_logins_are_refused_but_sessions_stay(self, victim, healthy):
        states = []
        client = await when_available(lambda: victim.client(on_state=states.append))
        states.clear()
        with self.cut_off():
            await assert_becomes(lambda: victim.node.metrics()["relay_ready"], 0)
            await http_request(healthy.node.web, "/api/v1/token.revoke", b'{"token": "stolen"}')
            with self.assertRaisesRegex(RelayError, "cut off from Redis") as refusal:
                await victim.client(claims={"jti": "stolen"})
            self.assertTrue(refusal.exception.temporary)
            bearer = {"Authorization": f"Bearer {token_for('ann', jti='stolen')}"}
            status, _, _ = await http_request(victim.node.web, "/api/v1/publish/news", b"1", bearer)
            self.assertEqual(status, 503)

        with self.assertRaises(Unauthenticated):
            await when_available(lambda: victim.client(claims={"jti": "stolen"}), may_repeat=True)
        await client.publish("news", 1)
        self.assertEqual(states, [])

    async def use_many_queues(self, endpoint):
        client = await endpoint.client()
        for number in range(40):
            await when_available(lambda number=number: client.enqueue(f"jobs.{number}", 1), may_repeat=True)

    async def check_node_without_links_gives_up_its_queues(self, victim, healthy):
        def count_idle_processes():
            return self.servers[0].call("HVALS", "relay:0:{roster}:processes").count(b"0")

        await assert_becomes(count_idle_processes, 0)
        with self.cut_off("-subscribe", "+subscribe"):
            await self.use_many_queues(healthy)
        await assert_becomes(count_idle_processes, 0)

    async def check_node_without_one_shard_gives_up_its_queues(self, victim, healthy):
        essential = {self.cluster.shard_of(slot_of(tag)) for tag in ("roster", "links")}
        others = [server for shard, server in enumerate(self.servers) if shard not in essential]
        with self.cut_off(servers=others):
            await self.use_many_queues(healthy)

    async def check_unconfirmed_publication_is_not_delivered(self, node):
        await self.check_unconfirmed_entry_is_not_delivered(node, "a.kept.orders")

    async def check_unconfirmed_entry_is_not_delivered(self, node, channel="orders"):
        (primary,) = self.servers
        user = new_user()
        client = await node.client()
        with await node.mqtt_client(user, clean=False) as device:
            device.request(mqtt.subscribe(1, channel.replace(".", "/"), options=2))
            device.disconnect()

        def publish(value):
            return client.publish(channel, value, level=2, idempotency_key=value)

        await publish("1")
        self.replica.call("REPLICAOF", "NO", "ONE")
        with self.assertRaises(RelayError):
            await publish("2")

        # The primary takes the replica's data, as if the replica had been promoted.
        primary.follow(self.replica)
        primary.call("REPLICAOF", "NO", "ONE")
        self.replica.follow(primary)
        await when_available(lambda: publish("2"), may_repeat=True)
        await when_available(lambda: publish("3"), may_repeat=True)
        await until(lambda: is_ready(node))
        device = await node.mqtt_client(user, clean=False)
        self.assertEqual([device.receive().payload for _ in range(3)], [b"1", b"2", b"3"])
