"""Tests for nodes that look users and channels up in Redis. The conformance suite covers what all topologies share."""

import asyncio
import contextlib
import functools
import signal
import socket
import sys

from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import Unavailable
from relay.test.interop.topologies.behaviour import assert_becomes, assert_receives, subscribe_through_balancer
from relay.test.interop.topologies.endpoints import SECRET, Endpoint, new_user
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.polling import holds_within, until, when_available
from relay.test.support.scenarios.workers import Values
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import linked, sharing
from relay.test.support.settings import ALL_PERMISSIONS

SETTINGS = {
    "store": {"kind": "redis"},
    "auth": {
        "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
        "allow_anonymous": True,
        "anonymous": {"permissions": ALL_PERMISSIONS},
    },
    "channels": [{"pattern": "kept.*", "history": {"kind": "redis"}}],
    "stored_sessions": {"journal_bytes_max": 1_000_000},
    "pushes": [{"pattern": "mail", "inbox": "away"}],
}
SILENT_S = 4
NAMES_KEY = "relay:0:{n0}:names"


def stream_endpoint(node, cleanup):
    endpoint = Endpoint(node, cleanup)
    endpoint.port = node.stream
    return endpoint


def total(endpoint, metric):
    return sum(value for name, value in endpoint.node.metrics().items() if name.startswith(metric))


@contextlib.contextmanager
def persistent_subscriber(endpoint, topic):
    with MqttSocket(endpoint.node.stream, new_user(), clean=False) as device:
        device.request(mqtt.subscribe(1, topic, options=1))
        yield device
        device.request(mqtt.unsubscribe(2, topic))


@contextlib.contextmanager
def frozen(endpoint):
    endpoint.node.send(signal.SIGSTOP)
    try:
        yield
    finally:
        endpoint.node.send(signal.SIGCONT)


class ShutdownTests(SynchronousTestCase):
    def test_stopped_process_is_not_reported_as_crashed(self):
        settings = {**SETTINGS, "redis": {"silent_s": SILENT_S}}
        with sharing(2, settings) as (_, (survivor, stopping)):
            self.assertEqual(stopping.stop(), 0)
            is_reported = asyncio.run(holds_within(SILENT_S + 2, lambda: "is silent" in survivor.log))
            self.assertFalse(is_reported, survivor.log)


class RoutingChecks(SynchronousTestCase):
    """Checks that share their nodes, because starting those takes most of the time. They run in the order below."""

    def run_checks(self):
        """Return the failure of each check that has failed, by its name."""
        failures = {}

        async def run_in_order(nodes):
            for name in CHECKS:
                try:
                    async with contextlib.AsyncExitStack() as cleanup:
                        await getattr(self, name)(*(stream_endpoint(node, cleanup) for node in nodes))
                except Exception:  # noqa: BLE001 - the check's own test reports it
                    failures[name] = Failure()

        with sharing(2, SETTINGS) as (self.redis, nodes):
            asyncio.run(run_in_order(nodes))
        return failures

    def is_listed(self, channel):
        return any(field.endswith(f"\0{channel}".encode()) for field in self.redis.call("HKEYS", NAMES_KEY))

    async def check_names_stay_local(self, first, second):
        for number in range(20):
            await first.subscribe(f"own.{number}")
        self.assertEqual((await second.publish("own.7", 1)).reached, 1)
        self.assertLess(total(second, "relay_cluster_messages_names"), 5)

    async def check_message_needs_no_separate_lookup(self, first, second):
        def count_lookups():
            # The nodes' polls use the same command, but do not name the channel.
            commands = [entry[3] for entry in self.redis.call("SLOWLOG", "GET", "-1")]
            return sum(command[0].upper() == b"HMGET" and b"forwarded" in b"".join(command) for command in commands)

        await first.subscribe("forwarded")
        publisher = await second.client()
        self.redis.call("CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "1000000")
        first.cleanup.callback(self.redis.call, "CONFIG", "SET", "slowlog-log-slower-than", "-1")
        for number in range(200):
            self.assertEqual((await publisher.publish("forwarded", number)).reached, 1)
        lookups = count_lookups()
        self.assertLess(lookups, 100)

        await publisher.presence("forwarded")  # A query does need one, which shows that they are counted.
        self.assertGreater(count_lookups(), lookups)

    async def check_only_nodes_with_receivers_can_be_unsure(self, first, second):
        await first.subscribe("awaited")
        publisher = await second.client()
        with frozen(first):
            results = [await publisher.publish(channel, 1) for channel in ("unused", "awaited")]
        self.assertEqual([(result.reached, result.unsure) for result in results], [(0, 0), (0, 1)])

    async def check_uncounted_messages_do_not_wait_for_a_frozen_node(self, first, second):
        user = new_user()
        values = await first.subscribe("uncounted", user)
        publisher = await second.client()
        timeouts = total(second, "relay_cluster_messages_unsure_total")
        with frozen(first):
            published = await publisher.publish("uncounted", 1, count=False)
            pushed = await publisher.push("note", user=user, count=False)
        self.assertEqual([(result.reached, result.unsure) for result in (published, pushed)], [(0, 1), (0, 1)])
        self.assertEqual(total(second, "relay_cluster_messages_unsure_total"), timeouts)
        await assert_receives(values, [1])

    async def check_uncounted_publication_fails_if_redis_refuses_it(self, first, second):
        await first.subscribe("refused")
        publisher = await second.client()
        self.redis.call("ACL", "SETUSER", "default", "-publish")
        try:
            with self.assertRaises(Unavailable):
                await publisher.publish("refused", 1, count=False)
        finally:
            self.redis.call("ACL", "SETUSER", "default", "+publish")
        await until(lambda: linked(first.node) == linked(second.node) == 1)

    async def check_command_line_sends_without_counts(self, first, second):
        user = new_user()
        await first.subscribe("typed", user)
        for arguments in (("publish", "typed", "1"), ("push", "note", "1", "--to", user)):
            command = sys.executable, "-m", "relay", *arguments, "--no-count", "--url", second.node.tcp
            result = await asyncio.to_thread(forking.run, command, check=True)
            self.assertIn("handed on to 1 other node", result.stdout)

    async def check_order_holds_across_names_and_flushed_scripts(self, first, second):
        received = []
        subscriber = await first.client()
        for name in ("ordered.listed", "ordered.announced.*"):
            await subscriber.subscribe(name, lambda event: received.append(event.value))
        publisher = await second.client()

        publications = []
        for number in range(300):
            channel = "ordered.listed" if number % 2 else "ordered.announced.1"
            flags = ["retained"] if number % 50 == 49 else []  # A last value needs a separate lookup.
            publications.append(asyncio.create_task(publisher.publish(channel, number, flags=flags)))
            if number % 20 == 10:  # So does a query, and with it the publications of its round.
                publications.append(asyncio.create_task(publisher.presence("ordered.listed")))
            if number % 7 == 0:
                self.redis.call("SCRIPT", "FLUSH")
                await asyncio.sleep(0)
        await asyncio.gather(*publications)
        await assert_receives(received, list(range(300)))

    async def check_history_is_received_only_while_subscribed(self, first, second):
        def topics():
            return sorted(self.redis.call("PUBSUB", "CHANNELS", "relay:0:feed*"))

        async with await first.client() as client:
            await client.subscribe("kept.topic")
            self.assertEqual(topics(), [b"relay:0:feed:default\0kept.topic"])
        await until(lambda: not topics())

    async def check_last_values_are_read_in_pages(self, first, second):
        numbers = list(range(700))
        publisher = await first.client()
        await asyncio.gather(
            *(publisher.publish(f"last.{number:03}", number, flags=["retained"]) for number in numbers)
        )

        await assert_receives(await second.subscribe("last.*", retained=True), numbers)
        reader = await second.client()
        self.assertEqual([event.value for event in await reader.last_values("last.*", limit=1000)], numbers)

    async def check_last_value_waits_for_redis(self, first, second):
        await first.publish("late.kept", "stored", flags=["retained"])
        await first.publish("late.changed", "outdated", flags=["retained"])
        self.redis.call("ACL", "SETUSER", "default", "-zrangebylex")
        try:
            values = await second.subscribe("late.*", retained=True)
            await first.publish("late.changed", "live", flags=["retained"])
        finally:
            self.redis.call("ACL", "SETUSER", "default", "+zrangebylex")
        await assert_receives(values, ["live", "stored"])

    async def check_migrated_session_is_looked_up(self, first, second):
        balancer, client, values = await subscribe_through_balancer(first, second, "moving")
        await client.register("echo", lambda call: call.value)
        client.on_push("note", lambda push: values.append(push.value))
        session = client.welcome.session
        balancer.cut_connections()
        await until(lambda: client.welcome.resumed)
        # Only the procedure and the history rules remain announced.
        await assert_becomes(lambda: total(first, "relay_cluster_messages_names"), 2)

        sender = await first.client()
        await sender.push("note", "pushed", session=session)
        self.assertEqual((await sender.call("echo", 1, session=session)).value, 1)
        balancer.target = first
        balancer.cut_connections()
        await sender.publish("moving", "returned")
        await assert_receives(values, ["pushed", "returned"])
        self.assertEqual(client.welcome.session, session)

    async def check_inbox_is_used_only_for_absent_users(self, first, second):
        user = new_user()
        sender = await first.client()
        await sender.push("mail", "stored", user=user)
        live = Values()
        receiver = await second.client(user)
        receiver.on_push("mail", live)
        await sender.push("mail", "live", user=user)
        await assert_receives(live, ["live"])
        await assert_receives(await second.consume("$inbox", user), ["stored"])

    async def check_anonymous_device_is_replaced(self, first, second):
        with MqttSocket(first.node.stream, "sensor") as replaced, MqttSocket(second.node.stream, "sensor"):
            self.assertRaises(EOFError, replaced.receive)

    def abandon_login(self, endpoint, device, *packets):
        """Send a login, and close the connection before the node can read it."""
        with frozen(endpoint), socket.create_connection(("127.0.0.1", endpoint.port)) as connection:
            connection.sendall(b"".join((mqtt.connect(device, clean=False), *packets)))

    async def check_abandoned_login_does_not_take_a_session(self, first, second):
        with MqttSocket(first.node.stream, "meter", clean=False) as current:
            current.request(mqtt.subscribe(1, "meter"))
            refused_before = total(second, "relay_refused_total")
            self.abandon_login(second, "meter")
            await until(lambda: total(second, "relay_refused_total") > refused_before)
            await first.publish("meter", "still here")
            self.assertEqual(current.receive().payload, b"still here")

    async def check_abandoned_login_of_a_new_device_is_served(self, first, second):
        values = await first.subscribe("reading")

        async def is_served():
            # This is repeated, because a node that was frozen for long on a busy machine refuses all such logins.
            self.abandon_login(second, new_user(), mqtt.publish("reading", b"sent"))
            return await holds_within(1, lambda: values)

        await until(is_served)

    async def check_journal_entries_reach_only_their_node(self, first, second):
        def bytes_sent_by_redis():
            return int(self.redis.info("INFO", "stats")["total_net_output_bytes"])

        payload = "x" * 400_000
        with persistent_subscriber(first, "fleet/+/1") as near, persistent_subscriber(second, "fleet/+/2") as far:
            bytes_before = bytes_sent_by_redis()
            await first.publish("fleet.a.1", payload)
            await first.publish("fleet.a.2", "later")
            self.assertEqual(len(near.receive().payload), len(payload))
            self.assertEqual(far.receive().payload, b"later")
            copies = (bytes_sent_by_redis() - bytes_before) // len(payload)
            self.assertEqual(copies, 1)

    async def check_idle_session_keeps_up_with_the_journal(self, first, second):
        def stored_positions():
            return {self.redis.call("HGET", key, "journal") for key in self.redis.call("KEYS", "*:parts:*")} - {None}

        with persistent_subscriber(first, "busy") as busy, persistent_subscriber(second, "idle"):
            positions_before = stored_positions()
            self.assertTrue(positions_before)
            await first.publish("busy", "x" * 400_000)  # This is more than a quarter of the journal.
            busy.receive()
            await until(lambda: stored_positions().isdisjoint(positions_before))

    async def check_journal_is_read_after_an_interruption(self, first, second):
        with persistent_subscriber(first, "interrupted") as device:
            await second.publish("interrupted", "1")
            with frozen(first):
                self.redis.call("CLIENT", "KILL", "TYPE", "pubsub")
                await when_available(lambda: second.publish("interrupted", "2"))
            await until(lambda: linked(first.node) == linked(second.node) == 1)
            await second.publish("interrupted", "3")
            self.assertEqual([device.receive().payload for _ in range(3)], [b"1", b"2", b"3"])

    async def check_catch_up_starts_at_the_subscription(self, first, second):
        await second.publish("kept.gap", "before")
        values = await first.subscribe("kept.gap")
        with frozen(first):
            self.redis.call("CLIENT", "KILL", "TYPE", "pubsub")
            await when_available(lambda: second.publish("kept.gap", "missed"))
        await assert_receives(values, ["missed"])
        await until(lambda: linked(first.node) == linked(second.node) == 1)

    async def check_failed_write_loses_nothing(self, first, second):
        publisher = await second.client()
        self.redis.call("ACL", "SETUSER", "default", "-sadd")
        try:
            values = await first.subscribe("unlisted")
            await publisher.publish("unlisted", 1)
            await assert_receives(values, [1])
            self.assertFalse(self.is_listed("unlisted"))
        finally:
            self.redis.call("ACL", "SETUSER", "default", "+sadd")
        await until(lambda: self.is_listed("unlisted"))

    async def check_erased_names_are_rewritten(self, first, second):
        values = await first.subscribe("erased")
        publisher = await second.client()
        self.redis.call("DEL", *self.redis.call("KEYS", f"{NAMES_KEY}*"))
        await publisher.publish("erased", 1)
        await assert_receives(values, [1])
        await until(lambda: self.is_listed("erased"))

    async def check_time_advances_after_a_writer_with_a_fast_clock(self, first, second):
        def table_time_us():
            return int(self.redis.call("HGET", NAMES_KEY, "time"))

        client = await first.client()
        ahead_us = table_time_us() + 3600 * 10**6
        self.redis.call("HSET", NAMES_KEY, "time", str(ahead_us))
        subscription = await client.subscribe("timed")
        subscribed_us = table_time_us()
        self.assertGreater(subscribed_us, ahead_us)

        await subscription.unsubscribe()
        await until(lambda: not self.is_listed("timed"))
        self.assertGreater(table_time_us(), subscribed_us)

    async def check_node_with_its_own_store(self, first, second):
        channels = ("plain.mixed", "kept.mixed")
        received = [await first.subscribe(channel) for channel in channels]
        node = NodeProcess({**SETTINGS, "store": {"kind": "sqlite"}, "redis": {"address": self.redis.address}})
        first.cleanup.callback(node.close)
        other = stream_endpoint(await asyncio.to_thread(node.start), first.cleanup)
        await until(lambda: linked(node) == linked(first.node) == 2)
        received += [await other.subscribe(channel) for channel in channels]

        for channel in channels:
            await first.publish(channel, 1)
            await other.publish(channel, 2)
        await assert_becomes(lambda: [sorted(values) for values in received], [[1, 2]] * 4)

    async def check_names_of_a_killed_node_are_removed(self, first, second):
        kinds = []
        watcher = await first.client()
        await watcher.subscribe("lost.*", lambda event: kinds.append(event.kind), presence=True)
        await second.subscribe("lost.channel")
        await until(lambda: "joined" in kinds)
        second.node.kill()
        await assert_receives(kinds, ["occupied", "joined", "left", "vacated"])
        self.assertFalse(self.is_listed("lost.channel"))
        await assert_becomes(lambda: total(first, 'relay_problems{kind="missing-node"}'), 1)

    async def check_nodes_log_no_traceback(self, first, second):
        self.assertNotIn("Traceback", first.node.log + second.node.log)


CHECKS = [name for name in vars(RoutingChecks) if name.startswith("check_")]


@functools.cache
def failed_checks():
    return RoutingChecks().run_checks()


class RoutingTests(SynchronousTestCase):
    """Has one test for each of the ``RoutingChecks``, so that a failure hides none of the others."""


def _make_test(check):
    def test(self):
        failure = failed_checks().get(check)
        if failure is not None:
            failure.raiseException()

    return test


for _check in CHECKS:
    setattr(RoutingTests, _check.replace("check_", "test_", 1), _make_test(_check))
