"""Runs the code of earlier releases, from the repository's history, together with today's.

These are the combinations that ``docs/reference/compatibility.md`` promises. That a stopped node may skip releases is
shown by ``test_data_formats``.
"""

import asyncio
import contextlib
import functools
import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.client import ClientOptions, FailJob, connect
from relay.client.tunnels.tunnels import Tunnels
from relay.core.queues.tracking.status import BACKLOG_MIN
from relay.errors import Conflict, LimitExceeded, Unsupported
from relay.test.campaigns import redis_upgrade, upgrade
from relay.test.campaigns.faults.clients import patiently
from relay.test.support.doc_samples import with_ports
from relay.test.support.fixtures.protected_site import POOL_HOST, RecordingSite, request, serve_tunnels, status_of
from relay.test.support.installing import scratch_directory
from relay.test.support.paths import DATA, ROOT
from relay.test.support.polling import until, until_response
from relay.test.support.releases import RELEASES, sources_of
from relay.test.support.requirements import require
from relay.test.support.scenarios.client_queue_scenarios import until_empty
from relay.test.support.servers.cluster_processes import QUEUES, ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, inherited, twistd_command
from relay.test.support.servers.redis_process import RedisProcess, linked

"""The commit of each release, oldest first. The Go client came with the third."""
TIMEOUT_S = 900

PYTHON_PROGRAM = """
import asyncio, os, sys
from relay.client import aio

assert aio.__file__.startswith(os.getcwd()), aio.__file__

async def main(url):
    async with await aio.connect(url, user="ann") as client:
        events = aiter(await client.subscribe("room.*"))
        await client.publish("room.1", "event")
        print((await anext(events)).value)

        await client.register("add", lambda call: sum(call.value))
        print((await client.pull("add", [1, 2])).value)

        await client.enqueue("mails", "job")
        async for delivery in await client.consume("mails"):
            async with delivery:
                print(delivery.value)
            break

asyncio.run(asyncio.wait_for(main(sys.argv[1]), 60))
"""
JAVASCRIPT_PROGRAM = """
import { connect } from "./relay.js";
import { Queues } from "./relay-queues.js";

const relay = await connect(process.argv[2], { user: "ann" });
let receive;
const event = new Promise((resolve) => { receive = resolve; });
await relay.subscribe("room.*", receive);
await relay.publish("room.1", "event");
console.log((await event).value);

await relay.register("three", () => 3);
console.log(await relay.pull("three", ""));

const queues = new Queues(relay);
await queues.enqueue("mails", "job");
const job = await new Promise((resolve) => queues.consume("mails", resolve));
console.log(job.value);
await relay.close();
"""
EXPECTED_OUTPUT = "event\n3\njob\n"

GAME = """
from relay.rooms import Room

class Match(Room):
    pattern = "match.*"
    hold_s = 600

    def created(self):
        self.state = {"turn": 0, "moves": {}, "things": {}}

    def input(self, player, value):
        self.state["moves"][player.user] = value

    def step(self, tick, now):
        # A turn ends when all four have answered it, so nobody can miss one.
        if list(self.state["moves"].values()) == [self.state["turn"]] * 4:
            self.state["turn"] += 1
        turn = self.state["turn"]
        self.state["things"] = {str(n): {"n": n, "x": n * turn} for n in range(2 * turn, 2 * turn + 5)}
"""
PYTHON_PLAYER = """
import asyncio, json, os, sys
from relay.client import aio

assert aio.__file__.startswith(os.getcwd()), aio.__file__

async def main(url, user):
    seen = []
    async with await aio.connect(url, user=user) as client:
        room = await client.rooms.join_or_create("match.one")
        for turn in range(5):
            while room.state["turn"] < turn:
                await asyncio.sleep(0.01)
            seen.append(room.state["things"])
            if turn < 4:
                room.input(turn)
    print(json.dumps(seen))

asyncio.run(asyncio.wait_for(main(*sys.argv[1:]), 300))
"""
JAVASCRIPT_PLAYER = """
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "./relay.js";
import { Rooms } from "./relay-rooms.js";

const seen = [];
const signal = AbortSignal.timeout(300_000);
const relay = await connect(process.argv[2], { user: process.argv[3] });
const room = await new Rooms(relay).joinOrCreate("match.one");
for (let turn = 0; turn < 5; turn++) {
  while (room.state.turn < turn) await sleep(10, null, { signal });
  seen.push(room.state.things);
  if (turn < 4) room.input(turn);
}
console.log(JSON.stringify(seen));
await relay.close();
"""


def output_of(*command, cwd=ROOT):
    environment = inherited() | {"GOWORK": "off"}
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, f"in {cwd}:\n{result.stdout}{result.stderr}"
    return result.stdout


def javascript_command(sources, program):
    """Return the command that runs a program with the JavaScript client in ``sources``."""
    directory = scratch_directory()
    [module] = {path.resolve() for path in sources.glob("relay/*/*/relay.js")}  # It has moved, and left a link.
    shutil.copytree(module.parent, directory, dirs_exist_ok=True)
    (directory / "package.json").write_text('{"type": "module"}')
    (directory / "main.js").write_text(program)
    return [require("node"), "--experimental-websocket", directory / "main.js"]


@functools.cache
def previous_python(commit=RELEASES[-1]):
    """Install a release, by default the last one, and return its interpreter."""
    return upgrade.install(commit, scratch_directory(), "[redis]")


class ClientCase(SynchronousTestCase):
    def setUp(self):
        require("history")
        self.node = NodeProcess()
        self.addCleanup(self.node.close)

    def sample(self, release_number, name):
        [path] = (DATA / f"manual{release_number}").glob(f"{name}*")
        return with_ports(path.read_text("utf-8"), self.node)

    def check_python_client(self, sources):
        for url in (self.node.tcp, self.node.websocket):
            self.assertEqual(output_of(sys.executable, "-c", PYTHON_PROGRAM, url, cwd=sources), EXPECTED_OUTPUT)

    def check_javascript_client(self, sources):
        command = [*javascript_command(sources, JAVASCRIPT_PROGRAM), self.node.websocket]
        self.assertEqual(output_of(*command, cwd=sources), EXPECTED_OUTPUT)

    def check_go_client(self, sources):
        program = self.node.folder / "main.go"
        program.write_text(self.sample(3, "main.go"))
        output = output_of(require("go-1.23"), "run", program, cwd=sources / "clients/go")
        self.assertEqual(output, "ann in room.1: hello\n")


class EarlierClientTests(ClientCase):
    """The clients of every release, with today's node."""

    def setUp(self):
        super().setUp()
        self.node.start()

    def test_python(self):
        for commit in RELEASES:
            self.check_python_client(sources_of(commit))

    def test_javascript(self):
        for commit in RELEASES:
            self.check_javascript_client(sources_of(commit))

    def test_go(self):
        for commit in RELEASES[2:]:
            self.check_go_client(sources_of(commit))


class PreviousNodeTests(ClientCase):
    """Today's clients, with a node of the last release."""

    def setUp(self):
        super().setUp()
        self.node.inside = lambda _: twistd_command(self.node.file, previous_python())
        self.node.start()

    def test_python(self):
        self.check_python_client(ROOT)

    def test_python_keys_and_locks(self):
        output = output_of(sys.executable, "-c", self.sample(6, "keys.py"))
        self.assertEqual(output, "80\nno other process is in this block\n")

    def test_javascript(self):
        self.check_javascript_client(ROOT)

    def test_go(self):
        self.check_go_client(ROOT)


class RoomTests(SynchronousTestCase):
    """One match of the Python and JavaScript clients of both 0.7 and today, in which things move, come and go."""

    def setUp(self):
        require("history")

    def start_node(self, python, **settings):
        node = NodeProcess({"rooms": {"classes": ["game:Match"], "nodes_timeout_s": 60, "lost_s": 600}, **settings})
        self.addCleanup(node.close)
        (node.folder / "game.py").write_text(GAME)
        node.inside = lambda _: twistd_command(node.file, python)
        return node.start()

    def check_match(self, node_of_old_clients, node_of_new_clients):
        sides = (("old", sources_of("bcab778b"), node_of_old_clients), ("new", ROOT, node_of_new_clients))
        outputs = []
        with ThreadPoolExecutor(4) as pool:
            for age, sources, node in sides:
                python = [sys.executable, "-c", PYTHON_PLAYER, node.tcp, f"{age}-python"]
                javascript = [*javascript_command(sources, JAVASCRIPT_PLAYER), node.websocket, f"{age}-javascript"]
                outputs += [pool.submit(output_of, *command, cwd=sources) for command in (python, javascript)]

        expected = [{str(n): {"n": n, "x": n * turn} for n in range(2 * turn, 2 * turn + 5)} for turn in range(5)]
        self.assertEqual([json.loads(output.result()) for output in outputs], [expected] * 4)

    def test_on_a_new_node(self):
        node = self.start_node(sys.executable)
        self.check_match(node, node)

    def test_on_an_old_node(self):
        node = self.start_node(previous_python("bcab778b"))
        self.check_match(node, node)

    def test_across_an_old_and_a_new_node(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        old = self.start_node(previous_python("bcab778b"), redis={"address": redis.address})
        new = self.start_node(sys.executable, redis={"address": redis.address})
        new.wait_until(lambda: linked(old) and linked(new))
        self.check_match(new, old)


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


class RollingUpgradeTests(SynchronousTestCase):
    """The upgrade campaigns, from the last release."""

    def setUp(self):
        require("history")

    def test_every_recorded_release_is_listed(self):
        self.assertEqual(len(RELEASES), len(list(DATA.glob("public*.json"))))

    def test_cluster_loses_nothing(self):
        output_of(sys.executable, "-m", upgrade.__name__, "--python", previous_python(), "--rate=50")

    def test_nodes_on_redis_lose_nothing(self):
        require("redis-server")
        figures = redis_upgrade.campaign(previous_python(), hold_s=2, store_kind="redis")
        self.assertTrue(figures["ok"], figures)
