"""Tests for ``node.connect()``, on a whole node without sockets."""

import asyncio

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from zope.interface.verify import verifyObject

from relay import errors
from relay.app import use_asyncio
from relay.client.api import Client
from relay.client.options import ClientOptions
from relay.interfaces import ICountingNode
from relay.node.cluster.service import ClusterNodeService
from relay.node.core import CoreService
from relay.node.in_process import service
from relay.protocols import in_process
from relay.test.support.fixtures.in_process import STEP_S, Gate, InProcessCase, ThreadedLoopClock
from relay.wire import kinds


class Connecting:
    """A plugin that connects when it starts, and runs ``on_stop`` with its client when it stops."""

    name = "connecting"

    def __init__(self, on_stop=None, **settings):
        self._on_stop = on_stop
        self._settings = settings

    async def start(self, node):
        self.client = await node.connect(**self._settings)

    async def stop(self):
        if self._on_stop is not None:
            self.last_result = await self._on_stop(self.client)


class UsageTests(InProcessCase):
    def test_plugin_gets_the_ordinary_client_in_its_start(self):
        plugin = Connecting()
        self.start(plugin)
        self.assertIs(type(plugin.client), Client)
        self.assertEqual(str(plugin.client.address), "in-process")
        verifyObject(ICountingNode, self.node)

    def test_embedding_application_connects(self):
        self.start()
        client = self.wait(self.service.connect(realm="shop"))
        self.assertEqual(client.welcome.realm, "shop")

    def test_embedding_application_cannot_connect_before_the_start(self):
        self.create()
        self.failureResultOf(self.service.connect(), errors.Unavailable)

    def test_stopped_node_refuses(self):
        self.start()
        self.stop()
        self.failureResultOf(self.node.connect(), errors.Unavailable)

    def test_node_that_stops_during_the_handshake_keeps_no_session(self):
        self.start()
        connecting = self.node.connect()
        self.wait(self.service.parts[service.InProcessService].stopService())
        self.failureResultOf(connecting, CancelledError)
        self.assertEqual(self.hub.sessions, {})

    def test_publishes_to_outside_clients(self):
        self.start()
        events = []
        self.wait(self.connect_outside().subscribe("news", events.append))
        self.wait(self.connect().publish("news", "hello"))
        self.assertEqual([event.value for event in events], ["hello"])

    def test_publishing_without_a_value_is_the_same_as_on_the_node(self):
        self.start()
        events = []
        self.wait(self.connect_outside().subscribe("news", events.append))
        self.node.publish("news")
        self.wait(self.connect().publish("news"))
        from_node, from_client = events
        self.assertEqual(from_client.value, from_node.value)

    def test_provides_procedures_to_outside_clients(self):
        self.start()
        self.wait(self.connect().register("double", lambda call: call.value * 2))
        self.assertEqual(self.wait(self.connect_outside().call("double", 21)).value, 42)

    def test_works_on_a_queue(self):
        self.start()
        client = self.connect()
        jobs = []
        self.wait(client.consume("jobs", jobs.append))
        self.wait(client.enqueue("jobs", "one"))
        self.assertEqual([job.value for job in jobs], ["one"])

    def test_can_be_addressed_as_its_user(self):
        self.start()
        self.connect(user="fleet").on_call("status", lambda call: "fine")
        self.assertEqual(self.wait(self.connect_outside().call("status", user="fleet")).value, "fine")

    def test_closing_ends_the_session(self):
        self.start()
        self.wait(self.connect().close())
        self.assertEqual(self.hub.sessions, {})

    def test_number_of_open_clients_is_limited(self):
        self.patch(service, "CLIENTS_MAX", 1)
        self.start()
        first = self.connect()
        self.assertRaises(errors.LimitExceeded, self.connect)
        self.wait(first.close())
        self.connect()

    def test_credentials_are_not_an_argument(self):
        self.start()
        error = self.assertRaises(TypeError, self.node.connect, token="secret")
        self.assertIn("no argument 'token'", str(error))

    def test_invalid_permissions_are_reported(self):
        self.start()
        for permissions in ({"pubish": ["a"]}, {"publish": "a"}, {"publish": ["a.**.b"]}, "all"):
            self.assertRaises(errors.ConfigError, self.connect, permissions=permissions)

    def test_client_with_limited_permissions_has_no_budget(self):
        """That stays so after a handler has bound it to a user, which compiles its permissions again."""
        self.start(user_budget={})
        client = self.connect(user="billing", permissions={"publish": ["news"]})
        session = self.session_of(client)
        self.assertIsNone(session.budget_owner)
        self.service.parts[CoreService].sessions.bind(session, "ann")
        self.assertIsNone(session.budget_owner)
        self.assertIsNotNone(self.session_of(self.connect_outside()).budget_owner)

    def test_empty_realm_is_refused(self):
        self.start()
        self.assertRaises(errors.BadName, self.connect, realm="")

    def test_advertised_addresses_are_not_used_for_a_new_session(self):
        self.start(addresses=["ws://other.example/ws"])
        self.assertEqual(self.connect().welcome.addresses, ())

    def test_subscriptions_return_after_the_node_has_ended_the_session(self):
        self.start()
        client = self.connect()
        events = []
        self.wait(client.subscribe("news", events.append))
        self.session_of(client).close(kinds.UNAVAILABLE, "this node fell behind")
        self.pass_time(1)
        self.wait(self.node.publish("news", "hello"))
        self.assertEqual(len(events), 1)


class PipeTests(InProcessCase):
    def test_callback_does_not_run_inside_the_delivery(self):
        self.start()
        events = []
        self.wait(self.connect().subscribe("news", events.append))
        self.node.publish("news", "hello")
        self.assertEqual(events, [])
        self.settle()
        self.assertEqual(len(events), 1)

    def test_request_is_not_routed_inside_the_call(self):
        self.start()
        client = self.connect()
        ensureDeferred(client.publish("news", "hello"))
        self.assertEqual(self.hub.metrics.frames_in[kinds.PUBLISH], 0)
        self.settle()
        self.assertEqual(self.hub.metrics.frames_in[kinds.PUBLISH], 1)

    def burst(self, count):
        events = []
        client = self.connect()
        self.wait(client.subscribe("news", lambda event: events.append(event.value[0])))
        for number in range(count):
            self.node.publish("news", bytes([number]) * 100_000)
        return client, events

    def test_burst_beyond_the_limit_for_sockets_arrives_in_order(self):
        self.start(slow={"queue_bytes_max": 100_000})
        _, events = self.burst(100)
        self.settle()
        self.assertEqual(events, list(range(100)))

    def test_burst_beyond_its_own_limit_costs_the_session(self):
        self.patch(in_process, "TO_CLIENT_BYTES", 100_000)
        self.patch(in_process, "SLOW", in_process.Slow(queue_bytes_max=200_000))
        self.start()
        client, _ = self.burst(10)
        first_session = client.welcome.session
        self.pass_time(1)
        self.assertEqual(client.state, "ready")
        self.assertNotEqual(client.welcome.session, first_session)

    def test_client_waits_while_the_node_does_not_read(self):
        self.start()
        client = self.connect(options=ClientOptions(queue_bytes_max=200_000))
        self.session_of(client).peer.pause("test")

        async def publish_many():
            for _ in range(100):
                await client.publish("news", bytes(50_000), ack=False)

        publishing = ensureDeferred(publish_many())
        self.settle()
        self.assertNoResult(publishing)
        self.session_of(client).peer.resume("test")
        self.wait(publishing)
        self.assertEqual(self.hub.metrics.frames_in[kinds.PUBLISH], 100)


class HookTests(InProcessCase):
    def start_watching(self):
        seen = []
        names = "accept session_started session_ended before_message after_message before_publish"
        hooks = {name: lambda plugin, *_, name=name: seen.append(name) for name in names.split()}
        self.start(type("Watching", (), {"name": "watching", **hooks})())
        return seen

    def use(self, client):
        self.wait(client.subscribe("news", lambda event: None))
        self.wait(client.publish("news", "hello"))
        self.wait(client.close())

    def test_no_hook_runs_for_it(self):
        seen = self.start_watching()
        self.use(self.connect())
        self.assertEqual(seen, [])

    def test_hooks_still_run_for_other_clients(self):
        seen = self.start_watching()
        self.use(self.connect_outside())
        self.assertEqual(len(set(seen)), 6)

    def test_http_hooks_are_not_asked(self):
        url = "http://127.0.0.1:1/"
        self.start(http_hooks=[{"event": event, "names": ["**"], "url": url} for event in ("subscribe", "publish")])
        self.use(self.connect())
        self.assertEqual(self.clock.tcpClients, [])

    def test_handlers_can_tell_who_calls(self):
        class Origin:
            def inside(self, ctx) -> bool:
                return ctx.session.is_in_process

        self.start(type("Routes", (), {"name": "routes", "routes": lambda plugin: [Origin()]})())
        self.assertIs(self.wait(self.connect().call("origin.inside")).value, True)
        self.assertIs(self.wait(self.connect_outside().call("origin.inside")).value, False)


class DrainTests(InProcessCase):
    def start_working(self, **settings):
        """Start a node whose plugin is handling the first of two jobs."""
        self.plugin = Connecting(**settings)
        self.start(self.plugin)
        self.client = self.plugin.client
        self.gate = Gate()
        self.wait(self.client.consume("jobs", self.gate, credits=1))
        self.wait(self.client.enqueue("jobs", "first"))
        self.wait(self.client.enqueue("jobs", "second"))

    def test_stop_waits_for_a_running_job_and_takes_no_other(self):
        self.start_working(on_stop=lambda client: client.queue("jobs", "peek"))
        stopping = self.service.stopService()
        self.pass_time(3)
        self.assertNoResult(stopping)
        self.gate.open()
        self.wait(stopping)
        self.assertEqual(self.gate.seen, ["first"])
        self.assertEqual([message["offset"] for message in self.plugin.last_result["messages"]], [2])

    def test_running_job_can_use_the_client(self):
        self.start_working()
        self.service.stopService()
        self.pass_time(3)
        self.assertEqual(self.wait(self.client.enqueue("results", "done")).offset, 1)
        self.gate.open()

    def test_job_that_does_not_end_is_cancelled_after_the_timeout(self):
        self.start(plugin := Connecting(options=ClientOptions(close_timeout_s=20)))
        job = Deferred(lambda _: cancelled_at.append(self.clock.seconds()))
        cancelled_at = []
        self.wait(plugin.client.consume("jobs", lambda delivery: job))
        self.wait(plugin.client.enqueue("jobs", "first"))
        self.stop()
        self.assertApproximates(cancelled_at[0], 20, 0.2)
        self.flushLoggedErrors(CancelledError)

    def test_stop_waits_for_a_running_call(self):
        self.start()
        gate = Gate()
        self.wait(self.connect().register("slow", gate))
        calling = ensureDeferred(self.connect().call("slow"))
        self.settle()
        stopping = self.service.stopService()
        self.pass_time(3)
        gate.open("done")
        self.wait(stopping)
        self.assertEqual(self.successResultOf(calling).value, "done")

    def test_plugin_can_use_the_client_in_its_stop(self):
        plugin = Connecting(on_stop=lambda client: client.call("double", 2))
        self.start(plugin)
        self.wait(plugin.client.register("double", lambda call: call.value * 2))
        self.stop()
        self.assertEqual(plugin.last_result.value, 4)

    def test_plugin_can_write_keys_in_its_stop(self):
        plugin = Connecting(on_stop=lambda client: client.call("$raft.put", {"key": "a", "value": "1"}))
        self.start(plugin)
        self.stop()
        self.assertIn("revision", plugin.last_result.value)

    def test_client_is_closed_with_the_node(self):
        self.start()
        client = self.connect()
        self.stop()
        self.assertIsNone(self.successResultOf(ensureDeferred(client.wait_closed())))
        self.assertEqual(self.hub.sessions, {})

    def test_operators_drain_suspends_the_jobs_until_it_is_cancelled(self):
        self.start_working()
        self.wait(self.node.operate("drain.start", {}))
        self.pass_time(1.1)
        self.gate.open()
        self.pass_time(2)
        self.assertEqual(self.gate.seen, ["first"])
        self.wait(self.node.operate("drain.cancel", {}))
        self.pass_time(1.1)
        self.assertEqual(self.gate.seen, ["first", "second"])
        self.gate.open()

    def test_consumer_that_starts_during_a_drain_gets_no_job(self):
        self.start()
        self.wait(self.node.operate("drain.start", {}))
        client = self.connect()
        self.wait(client.enqueue("jobs", "first"))
        jobs = []
        self.wait(client.consume("jobs", jobs.append))
        self.pass_time(2)
        self.assertEqual(jobs, [])


@use_asyncio
class ConnectingWithAsyncio(Connecting):
    name = "with-asyncio"


async def pause_in_asyncio():
    async with asyncio.timeout(5):  # This needs a current task.
        await asyncio.sleep(1)


class AsyncioTests(InProcessCase):
    def create_clock(self):
        clock = ThreadedLoopClock()
        self.addCleanup(clock.close)
        return clock

    def setUp(self):
        self.eager_plugin = Connecting()
        self.plugin = ConnectingWithAsyncio()
        self.start(self.plugin, self.eager_plugin)
        self.pass_time(1)
        self.client = self.plugin.client
        self.seen = []

    async def record(self, item):
        await pause_in_asyncio()
        self.seen.append(item.value)

    def test_subscription_callback(self):
        self.wait(self.client.subscribe("news", self.record))
        self.wait(self.client.publish("news", "hello"))
        self.pass_time(2)
        self.assertEqual(self.seen, ["hello"])

    def test_queue_worker(self):
        self.wait(self.client.consume("jobs", self.record))
        self.wait(self.client.enqueue("jobs", "one"))
        self.pass_time(2)
        self.assertEqual(self.seen, ["one"])

    def test_procedure_awaits_asyncio_and_the_client(self):
        async def store(call):
            await pause_in_asyncio()
            return (await self.client.enqueue("jobs", call.value)).offset

        self.wait(self.client.register("store", store))
        self.assertEqual(self.wait(self.connect_outside().call("store", "one")).value, 1)

    def test_caller_cancels_the_task_of_a_procedure(self):
        async def wait_forever(call):
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                self.seen.append("cancelled")
                raise

        self.wait(self.client.register("wait", wait_forever))
        calling = ensureDeferred(self.connect_outside().call("wait"))
        self.pass_time(1)
        calling.cancel()
        self.pass_time(1)
        self.failureResultOf(calling, CancelledError)
        self.assertEqual(self.seen, ["cancelled"])

    def test_client_of_another_plugin_stays_on_twisted(self):
        async def has_task(call):
            return asyncio.current_task(self.clock.loop) is not None

        self.wait(self.eager_plugin.client.register("has_task", has_task))
        self.assertIs(self.wait(self.client.call("has_task")).value, False)


class ClusterTests(InProcessCase):
    """The node's links are on the fake reactor, so no other node ever answers."""

    def start_cluster(self, plugin, size):
        peers = [{"node": node, "address": f"tcp:127.0.0.1:{7000 + node}"} for node in range(1, size + 1)]
        cluster = {"name": "c", "node": 1, "listen": "tcp:7001:interface=127.0.0.1", "secret": "s" * 32, "peers": peers}
        self.start(plugin, cluster=cluster)

    def test_plugin_can_write_keys_in_its_stop(self):
        plugin = Connecting(on_stop=lambda client: client.call("$raft.put", {"key": "a", "value": "2"}))
        self.real_step_s = STEP_S  # The log is written by a thread.
        self.start_cluster(plugin, 1)
        self.wait_until(lambda: self.service.parts[ClusterNodeService]._coordination.keys is not None)
        self.wait(plugin.client.call("$raft.put", {"key": "a", "value": "1"}))
        self.stop()
        self.assertIn("revision", plugin.last_result.value)

    def test_consuming_without_a_majority_does_not_fail(self):
        plugin = Connecting()
        self.start_cluster(plugin, 3)
        ends = []
        self.wait(plugin.client.consume("jobs", print, on_end=ends.append))
        self.pass_time(5)
        self.assertEqual(ends, [])

    def test_connects_at_once_but_its_requests_wait_for_the_other_nodes(self):
        plugin = Connecting()
        self.start_cluster(plugin, 3)
        publishing = ensureDeferred(plugin.client.publish("news", "hello"))
        self.pass_time(0.1)
        self.assertNoResult(publishing)
        self.wait(publishing)
        self.assertTrue(self.hub.remote_nodes.startup.is_finished)

    def test_client_with_a_user_connects_after_the_start(self):
        self.start_cluster(Connecting(), 3)
        self.wait_until(lambda: self.hub.remote_nodes.startup.is_finished)
        self.assertEqual(self.connect(user="fleet").welcome.user, "fleet")

    def test_session_cannot_migrate(self):
        plugin = Connecting()
        self.start_cluster(plugin, 3)
        self.assertFalse(self.hub.migrations.can_migrate(self.session_of(plugin.client)))

    def test_procedures_are_left_to_the_other_nodes_before_the_plugin_stops(self):
        async def registrations(client):
            return list(self.session_of(client).registrations)

        plugin = Connecting(on_stop=registrations)
        self.start_cluster(plugin, 3)
        self.wait(plugin.client.register("double", lambda call: call.value * 2))
        self.stop()
        self.assertEqual(plugin.last_result, [])


class DeliveryOfClosedClientTests(InProcessCase):
    def setUp(self):
        self.start()
        client = self.wait(self.node.connect())
        self.wait(client.enqueue("jobs", 1))
        self.delivery = self.wait(anext(client.consume("jobs")))
        self.wait(client.close())

    def test_ack_fails(self):
        self.failureResultOf(self.delivery.ack(), errors.ConnectionClosed)

    def test_nack_fails(self):
        self.failureResultOf(self.delivery.nack(), errors.ConnectionClosed)

    def test_renewal_fails(self):
        self.failureResultOf(self.delivery.renew(), errors.ConnectionClosed)


class StreamErrorTests(InProcessCase):
    def test_stream_raises_the_error_that_on_end_has_got(self):
        self.start()
        ends = []
        subscription = self.connect(permissions={}).subscribe("news", on_end=ends.append)
        self.wait_until(lambda: ends)
        failure = self.failureResultOf(Deferred.fromCoroutine(anext(subscription)))
        self.assertIs(failure.value, ends[0])
