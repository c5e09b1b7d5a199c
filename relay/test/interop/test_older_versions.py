"""Runs the code of the releases before the last together with today's; see ``test_mixed_versions``."""

import asyncio
import contextlib
import functools
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.client import ClientOptions, FailJob, connect
from relay.client.tunnels.tunnels import Tunnels
from relay.core.queues.tracking.status import BACKLOG_MIN
from relay.errors import Conflict, LimitExceeded, Unsupported
from relay.test.campaigns.faults.clients import patiently
from relay.test.support.fixtures.mixed_versions import TIMEOUT_S, ClientCase, RoomCase
from relay.test.support.fixtures.protected_site import POOL_HOST, RecordingSite, request, serve_tunnels, status_of
from relay.test.support.polling import until, until_response
from relay.test.support.releases import RELEASES, previous_python, sources_of
from relay.test.support.requirements import require
from relay.test.support.scenarios.client_queue_scenarios import until_empty
from relay.test.support.servers.cluster_processes import QUEUES, ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, twistd_command
from relay.test.support.servers.redis_process import RedisProcess


class EarlierClientTests(ClientCase):
    """The clients of those releases, with today's node."""

    def setUp(self):
        super().setUp()
        self.node.start()

    def test_python(self):
        for commit in RELEASES[:-1]:
            self.check_python_client(sources_of(commit))

    def test_javascript(self):
        for commit in RELEASES[:-1]:
            self.check_javascript_client(sources_of(commit))

    def test_go(self):
        for commit in RELEASES[2:-1]:
            self.check_go_client(sources_of(commit))


class RoomTests(RoomCase):
    """Matches with the clients and nodes of 0.7."""

    release = "bcab778b"

    def test_on_a_new_node(self):
        node = self.start_node(sys.executable)
        self.check_match(node, node)

    def test_on_an_old_node(self):
        node = self.start_node(previous_python(self.release))
        self.check_match(node, node)

    def test_across_an_old_and_a_new_node(self):
        self.check_match_across_nodes()


class TrackedJobTests(SynchronousTestCase):
    """Tracked jobs in a cluster whose first node runs 0.6, which knows nothing about them."""

    def setUp(self):
        require("history")
        self.cluster = ClusterProcesses(api={"this_machine": "publish"})
        self.addCleanup(self.cluster.close)
        self.old, self.new, _ = self.cluster.nodes.values()
        self.old.inside = lambda _: twistd_command(self.old.file, previous_python("0ee5e3be"))
        for node in self.cluster.nodes.values():
            node.start()
        asyncio.run(self.cluster.leader())
        self.old.stop()  # This leaves at least some of the groups to the new nodes.
        self.old.start()

    def status_through(self, node, handle):
        with Backend(node.page, timeout_s=60) as backend:
            return next(backend.follow_job(handle))

    async def run_jobs(self):
        """Run a job in every Raft group through the old node. Return the handles, and what a subscriber there got."""
        events = []
        async with await connect(self.old.tcp) as client:
            await client.subscribe("**", events.append)
            handles = []
            for queue in QUEUES:
                handles.append((await client.enqueue(queue, track=True)).handle)
                await client.consume(queue, lambda job: "the result", track=True)
                await until_empty(client, queue)
            self.assertEqual((await anext(client.follow_job(handles[0]))).state, "unknown")
        return handles, events

    def test_handle_may_know_less_but_is_never_wrong(self):
        handles, events = asyncio.run(self.run_jobs())
        self.assertEqual(events, [])
        self.assertEqual(self.status_through(self.old, handles[0]).state, "unknown")

        statuses = [self.status_through(self.new, handle) for handle in handles]
        shown = {(status.state, status.result) for status in statuses}
        self.assertEqual(shown - {("unknown", None), ("gone", None)}, {("done", "the result")})


class IdleFollowerTests(SynchronousTestCase):
    """Followers on each node of a cluster whose first node runs 0.7, which keeps no log of changes."""

    async def follow_backlogs(self, cluster):
        async def wait_for_end(statuses):
            return [status.state async for status in statuses][-1]

        await cluster.leader()
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(await connect(node.tcp)) for node in cluster.nodes.values()]
            ends = []
            for queue in QUEUES:
                enqueue = functools.partial(clients[1].enqueue, queue, track=True)
                jobs = await asyncio.gather(*(patiently(enqueue) for _ in range(BACKLOG_MIN)))
                for client in clients:
                    statuses = client.follow_job(jobs[0].handle)
                    await anext(statuses)
                    ends.append(asyncio.create_task(wait_for_end(statuses)))
            for queue in QUEUES:
                await patiently(functools.partial(clients[1].queue, queue, "purge"))
            return await asyncio.wait_for(asyncio.gather(*ends), 120)

    def test_every_follower_learns_of_a_purge(self):
        require("history")
        cluster = ClusterProcesses()
        self.addCleanup(cluster.close)
        old, *_ = cluster.nodes.values()
        old.inside = lambda _: twistd_command(old.file, previous_python("bcab778b"))
        for node in cluster.nodes.values():
            node.start()
        self.assertEqual(set(asyncio.run(self.follow_backlogs(cluster))), {"gone"})


class FailedJobTests(SynchronousTestCase):
    """One data directory, which is used in turn by today's node and by 0.7, which knows nothing about messages."""

    def setUp(self):
        require("history")
        self.node = NodeProcess({})
        self.addCleanup(self.node.close)
        self.handles = []

    async def fail_a_job(self):
        """Fail one more job, and return what the followers of all jobs see."""

        def give_up(job):
            raise FailJob("unreadable")

        async with await connect(self.node.tcp) as client:
            await client.consume("uploads", give_up)
            self.handles.append((await client.enqueue("uploads", track=True)).handle)
            ends = [[status async for status in client.follow_job(handle)][-1] for handle in self.handles]
        return [(status.state, status.deliveries, status.message) for status in ends]

    def run_with(self, python):
        self.node.inside = lambda _: twistd_command(self.node.file, python)
        self.node.start()
        shown = asyncio.run(self.fail_a_job())
        self.node.stop()
        return shown

    def test_earlier_node_keeps_the_message_without_showing_it(self):
        shown, hidden = ("dead", 1, "unreadable"), ("dead", 1, "")
        self.assertEqual(self.run_with(sys.executable), [shown])
        self.assertEqual(self.run_with(previous_python("bcab778b")), [hidden, hidden])
        self.assertEqual(self.run_with(sys.executable), [shown, hidden, shown])


class BudgetTests(SynchronousTestCase):
    """Two nodes on Redis. One runs 0.7, which knows nothing about budgets."""

    def test_user_of_a_new_node_has_one_budget_for_the_inboxes_of_all_leaders(self):
        require("history")
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        settings = {"redis": {"address": redis.address}, "store": {"kind": "redis"}}
        old = NodeProcess(settings)
        new = NodeProcess(settings | {"user_budget": {}})
        old.inside = lambda _: twistd_command(old.file, previous_python("bcab778b"))
        for node in (old, new):
            self.addCleanup(node.close)
            node.start()

        async def push_to_many_inboxes():
            async with await connect(new.tcp) as client:
                await asyncio.gather(*(client.push("note", user=f"user{number}", level=1) for number in range(100)))
                with self.assertRaisesRegex(LimitExceeded, "user_budget.names_per_hour_max"):
                    await client.push("note", user="another", level=1)

        asyncio.run(push_to_many_inboxes())
        self.assertGreater(old.metrics()["relay_queue_put_total"], 0)


class TunnelPasswordTests(SynchronousTestCase):
    """Two nodes on Redis. One runs 0.7, which ignores the field with a tunnel's password."""

    def setUp(self):
        require("history")
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        self.old, self.new = (NodeProcess({"redis": {"address": redis.address}}) for _ in range(2))
        self.old.inside = lambda _: twistd_command(self.old.file, previous_python("bcab778b"))
        for node in (self.old, self.new):
            self.addCleanup(node.close)
            serve_tunnels(node)
            node.start()

    def test_tunnel_is_never_open(self):
        async def check():
            async with (
                asyncio.timeout(TIMEOUT_S),
                RecordingSite() as self.site,
                contextlib.AsyncExitStack() as self.stack,
            ):
                self.protected = self.site.exposure(password="right", balance="round_robin")
                await self.check_client_of_old_node()
                tunnels = await self.tunnels_on(self.new, self.old)
                tunnel = await tunnels.expose(self.protected)
                await self.check_visitors_of_old_node()
                await self.check_member_on_old_node()
                await self.check_carrier_on_old_node()
                await self.check_reconnection_to_old_node(tunnel)
                self.assertEqual(len(self.site.requests), 1)

        asyncio.run(check())

    async def client_of(self, *nodes):
        options = ClientOptions(fallback_delay_s=60, connect_timeout_s=60)
        client = await connect(*(node.tcp for node in nodes), prefer=True, user="ann", options=options)
        return await self.stack.enter_async_context(client)

    async def tunnels_on(self, *nodes):
        return await self.stack.enter_async_context(Tunnels(await self.client_of(*nodes)))

    async def check_client_of_old_node(self):
        tunnels = await self.tunnels_on(self.old)
        with self.assertRaisesRegex(Unsupported, "upgrade the node"):
            await tunnels.expose(self.protected)
        self.assertNotIn("has the tunnel", self.old.log)

    async def check_visitors_of_old_node(self):
        await until_response(lambda: status_of(self.old, request()), lambda status: status != 404)
        self.assertEqual(await status_of(self.new, request("right")), 200)
        for password in (None, "right"):
            self.assertEqual(await status_of(self.old, request(password)), 403)
            self.assertEqual(await status_of(self.old, request(password, POOL_HOST)), 502)

    async def check_member_on_old_node(self):
        tunnels = await self.tunnels_on(self.old)
        with self.assertRaisesRegex(Conflict, "differ"):
            await tunnels.expose(self.site.exposure(balance="round_robin"))

    async def check_carrier_on_old_node(self):
        before = await self.client_of(self.old)
        ticket = (await before.call("$tunnel.carrier", "")).value["ticket"]
        after = await self.client_of(self.new)
        await after.call("$tunnel.carrier", ticket)
        with self.assertRaisesRegex(Unsupported, "upgrade the node"):
            await after.call("$tunnel.open_protected", {"number": 1, "wanted": self.protected.wanted()})

    async def check_reconnection_to_old_node(self, tunnel):
        async def has_closed():
            self.assertIn(await status_of(self.old, request()), (403, 404))
            return tunnel.closed.is_set()

        await asyncio.gather(asyncio.to_thread(self.new.stop), until(has_closed, "the tunnel to close"))
        self.assertIsInstance(tunnel.error, Unsupported)
