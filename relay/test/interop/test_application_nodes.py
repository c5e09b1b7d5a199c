"""Runs an application's plugin, component and room in node processes, in each deployment."""

import asyncio
import contextlib
import json
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import yaml
from google.protobuf.wrappers_pb2 import Int32Value
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import Conflict, Denied, NoProvider, ProviderLost, RelayError, Unavailable
from relay.test.interop.peers import application
from relay.test.support.fixtures.crossbar import ACTIONS, WebSocketClient, endpoint, role, rule
from relay.test.support.polling import until, wait_until, when_available
from relay.test.support.scenarios.workers import Values, connect_to_each_worker
from relay.test.support.servers import forking
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, inherited, merged
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.servers.server_process import is_listening
from relay.util.ports import free_port

MODULE = application.__name__
RELAY = [sys.executable, "-m", "relay"]
TIMEOUT_S = 120
BEATS_COMPARED = 15
WAMP_CALL = 48
PERMISSIONS = {name: ["**"] for name in ("publish", "subscribe", "push", "enqueue", "consume", "register", "manage")}
PERMISSIONS["call"] = ["**", "$raft.**", "$config.**", "$admin.**"]
SETTINGS = {
    "handlers": {"plugins": [f"{MODULE}:Plugin"]},
    "components": [{"classname": f"{MODULE}:Backend"}],
    "rooms": {"classes": [f"{MODULE}:Lobby"]},
    "queues": [{"pattern": "jobs.*"}],
    "auth": {"allow_anonymous": True, "anonymous": {"enabled": True, "permissions": PERMISSIONS}},
}
WITHOUT_STORE = {"plugin_settings": {"app": {"has_store": False}}}


def run(command):
    return forking.run(command, env=inherited(), timeout=TIMEOUT_S)


async def ask(client, procedure):
    """Call a procedure until it has a provider that answers."""

    async def try_once():
        with contextlib.suppress(NoProvider, ProviderLost, Unavailable):
            return await client.call(procedure)

    return (await until(try_once, procedure)).value


class NodesCase(SynchronousTestCase):
    """Each test is one story, because starting the nodes takes most of the time."""

    def start(self, *nodes):
        self.nodes = nodes
        for node in nodes:
            self.addCleanup(node.close)
        with ThreadPoolExecutor() as pool:
            list(pool.map(NodeProcess.start, nodes))

    def run_steps(self, *steps):
        for step in steps:
            asyncio.run(step())
        for node in self.nodes:
            self.assertNotIn("Traceback", node.log)

    async def check_store(self, clients):
        """Each client's process takes a lock and changes a document, through the plugin's own client."""
        await when_available(partial(clients[0].config.put, "counter", 0), may_repeat=True)
        replies = await asyncio.gather(*(when_available(partial(client.call, "app.count")) for client in clients))
        self.assertEqual(sorted(reply.value for reply in replies), list(range(1, len(clients) + 1)))

    async def terminate_during_jobs(self, node):
        """Each process finishes and acknowledges its job, and can use its client in ``stop``."""
        pids = [node.pid, *node.child_pids()]
        async with await connect(node.tcp) as client:
            for pid in pids:
                await when_available(partial(client.enqueue, f"jobs.{pid}", pid))
                await until(lambda pid=pid: f"job {pid} began" in node.log)
        node.signal()
        await until(lambda: not is_listening(node.stream))
        (node.folder / application.JOB_MAY_END).touch()
        self.assertEqual(node.process.wait(TIMEOUT_S), 0)
        self.assertNotIn("unconsume rejected", node.log)

        node.start()
        async with await connect(node.tcp) as client:
            self.assertIn(await ask(client, "app.pid"), [node.pid, *node.child_pids()])
            for pid in pids:
                for key in (f"done/{pid}", f"stopped/{pid}"):
                    await when_available(partial(client.keys.get, key), may_repeat=True)
            page = await ask(client, "$admin.queue.list")
            self.assertEqual([queue for queue in page["queues"] if queue.get("waiting")], [])

    async def find_light_leader(self, node):
        """Wait until a single process runs the light task, and return its ID."""
        async with await connect(node.tcp) as client:
            beats = Values()
            await client.subscribe("beats", beats)
            await until(lambda: len(beats) >= BEATS_COMPARED and len(set(beats[-BEATS_COMPARED:])) == 1)
            return beats[-1]

    async def light_task_moves(self):
        leader = await self.find_light_leader(self.nodes[0])
        (other,) = [node for node in self.nodes if node.pid != leader]
        (paused,) = [node for node in self.nodes if node.pid == leader]
        paused.signal(signal.SIGSTOP)
        try:
            self.assertEqual(await self.find_light_leader(other), other.pid)
        finally:
            paused.signal(signal.SIGCONT)
        self.assertIn(await self.find_light_leader(paused), (leader, other.pid))

    async def component_has_a_standby(self):
        async with contextlib.AsyncExitStack() as stack:
            clients = {node: await stack.enter_async_context(await connect(node.tcp)) for node in self.nodes}

            async def find_only_instance():
                pids = {await ask(client, "backend.pid") for client in clients.values()}
                return len(pids) == 1 and pids.pop()

            active = await until(find_only_instance)
            for client in clients.values():
                with self.assertRaises(Conflict):
                    await client.register("backend.pid", str, policy="first")

            (node,) = [node for node in self.nodes if node.pid == active]
            await clients.pop(node).close()
            node.kill()
            self.assertIn(await until(find_only_instance), [node.pid for node in clients])

    async def store_works_on_each_node(self):
        async with contextlib.AsyncExitStack() as stack:
            await self.check_store([await stack.enter_async_context(await connect(node.tcp)) for node in self.nodes])


class WorkerTests(NodesCase):
    def test_application(self):
        procedures = {
            "authenticator": "backend.authenticate",
            "authorizer": "backend.authorize",
            "authorized_roles": ["frontend"],
            "roles": [{"name": "frontend", "permissions": PERMISSIONS}],
        }
        self.node = NodeProcess(merged(SETTINGS, {"workers": 2, "auth": {"procedures": procedures}}))
        self.start(self.node)
        self.run_steps(
            self.store_works_in_each_worker,
            self.component_decides_for_each_worker,
            self.reload_reaches_each_worker,
            self.both_clients_send_protobuf,
            self.room_has_a_client,
            self.commands_hold_and_show_a_lock,
            partial(self.terminate_during_jobs, self.node),
        )

    async def store_works_in_each_worker(self):
        async with contextlib.AsyncExitStack() as stack:
            await self.check_store(await connect_to_each_worker(stack, self.node.tcp))

    async def component_decides_for_each_worker(self):
        async with contextlib.AsyncExitStack() as stack:
            await ask(await stack.enter_async_context(await connect(self.node.tcp)), "backend.pid")
            clients = await connect_to_each_worker(stack, self.node.tcp, user="ann", password="the ticket")
            for number, client in enumerate(clients):
                self.assertEqual(await ask(client, "backend.pid"), self.node.pid)
                versions = client.config.watch(f"prices{number}")
                self.assertIsNone(await anext(versions))
                await client.config.put(f"prices{number}", {"tea": 2})
                self.assertEqual((await anext(versions)).value, {"tea": 2})
                async with client.lock("prices") as lock:
                    await client.keys.put("editor", "ann", lease=lock)
                with self.assertRaises(Denied):
                    await client.config.delete(f"prices{number}")
                with self.assertRaises(Denied):
                    await client.config.put("secret", 1)
                with self.assertRaises(Denied):
                    await client.config.get("secret")

    async def reload_reaches_each_worker(self):
        async with contextlib.AsyncExitStack() as stack:
            clients = await connect_to_each_worker(stack, self.node.tcp)
            secret = self.node.folder / "greeting"
            self.node.config["plugin_settings"] = {"app": {"greeting": {"file": str(secret)}}}
            self.node.write_config()
            for greeting in ("ahoy", "salut"):
                secret.write_text(greeting)
                self.node.signal(signal.SIGHUP)

                async def all_have_changed(greeting=greeting):
                    return {await ask(client, "app.greeting") for client in clients} == {greeting}

                await until(all_have_changed)

    async def both_clients_send_protobuf(self):
        for url in (self.node.tcp, f"{self.node.websocket}?form=json"):
            async with await connect(url) as client:
                for number in (-1, 0):  # Zero is an empty body.
                    reply = await client.call("app.increment", Int32Value(value=number))
                    self.assertEqual(reply.decode(Int32Value).value, number + 1)
                reply = await client.call("app.increment_through_twisted", {"url": url, "number": 0})
                self.assertEqual(reply.value, 1)

    async def room_has_a_client(self):
        async with await connect(self.node.tcp) as client:
            room = await client.rooms.join_or_create("lobby.*")
            await client.keys.get(f"admitted/{room.name}")

    async def commands_hold_and_show_a_lock(self):
        script = 'echo "$FENCING_TOKEN"; "$@"; exit 7'
        show = [*RELAY, "raft", "election", "--url", self.node.tcp, "report"]
        command = [*RELAY, "raft", "lock", "--url", self.node.tcp, "report", "--", "sh", "-c", script, "sh", *show]
        result = await asyncio.to_thread(run, command)
        self.assertEqual(result.returncode, 7, result.stderr)
        token, election = result.stdout.splitlines()
        self.assertRegex(election, f"^report is led by process .*, with the token {token}$")


class ClusterTests(NodesCase):
    def test_application(self):
        self.start(*ClusterProcesses(3, **SETTINGS).nodes.values())
        self.run_steps(
            self.store_works_on_each_node,
            partial(self.terminate_during_jobs, self.nodes[0]),
            self.component_has_a_standby,
        )


class RedisTests(NodesCase):
    def test_application(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        settings = SETTINGS | {"store": {"kind": "redis"}, "redis": {"address": redis.address, "silent_s": 2}}
        self.start(NodeProcess(settings), NodeProcess(settings))
        self.run_steps(
            self.store_works_on_each_node,
            partial(self.terminate_during_jobs, self.nodes[0]),
            self.light_task_moves,
            self.component_has_a_standby,
        )


class MeshTests(NodesCase):
    def create_nodes(self, settings):
        ports = [free_port(), free_port()]
        mesh = {"secret": "the secret of the tests", "find": [f"127.0.0.1:{port}" for port in ports]}
        return [
            NodeProcess(settings | {"mesh": mesh | {"listen": f"tcp:{port}:interface=127.0.0.1"}}) for port in ports
        ]

    def test_application(self):
        self.start(*self.create_nodes(SETTINGS | WITHOUT_STORE))
        self.run_steps(self.light_task_moves, self.component_has_a_standby)

    def test_strict_singleton_is_refused(self):
        nodes = self.create_nodes({"handlers": {"plugins": [f"{MODULE}:StrictPlugin"]}})
        for node in nodes:
            self.addCleanup(node.close)
        self.assertIn("@singleton(light=True)", str(self.assertRaises(RuntimeError, nodes[0].start)))


class ImportTests(NodesCase):
    def test_imported_component_serves_a_wamp_client(self):
        node = NodeProcess()
        self.addCleanup(node.close)
        everything = rule("", "prefix", *ACTIONS)
        router = {
            "type": "router",
            "realms": [{"name": "shop", "roles": [role("anonymous", everything), role("backend", everything)]}],
            "transports": [{"type": "websocket", "endpoint": endpoint(node.web)}],
            "components": [{"type": "class", "classname": f"{MODULE}.Backend", "realm": "shop", "role": "backend"}],
        }
        crossbar = node.folder / "config.json"
        crossbar.write_text(json.dumps({"version": 2, "workers": [router]}))
        command = [*RELAY, "config", "import", "crossbar", str(crossbar), "--run-components"]
        imported = run(command)
        self.assertEqual(imported.returncode, 0, imported.stderr)
        node.config = yaml.safe_load(imported.stdout) | {"data": node.config["data"]}
        node.ready = partial(is_listening, node.web)
        node.start()

        client = self.enterContext(contextlib.closing(WebSocketClient(f"ws://127.0.0.1:{node.web}/")))
        client.log_in(["anonymous"])
        wait_until(lambda: client.ask(WAMP_CALL, {}, "backend.pid")[-1] == [node.pid], lambda: node.log)


class ReloadTests(SynchronousTestCase):
    PLUGIN = """
class Shop:
    name = "shop"
    def routes(self): return [Version()]
class Version:
    def get(self): return {}
"""

    def save(self, version):
        (self.node.folder / "shop.py").write_text(self.PLUGIN.format(version))

    async def has_version(self, version):
        with contextlib.suppress(RelayError):
            async with await connect(self.node.tcp) as client:
                return (await client.call("version.get")).value == version
        return False

    def wait_for_version(self, version):
        asyncio.run(until(partial(self.has_version, version), lambda: self.node.log, interval_s=0.3))

    def test_node_follows_the_edits_until_it_is_interrupted(self):
        node = self.node = NodeProcess({"workers": 2, "handlers": {"plugins": ["shop:Shop"]}})
        self.addCleanup(node.close)
        node.write_config()
        self.save(1)
        node.spawn([*RELAY, "run", "--reload", "--config", str(node.file)], inherited())
        self.wait_for_version(1)

        self.save("(")
        node.wait_until(lambda: "waiting for a change" in node.log)
        self.assertIn("SyntaxError", node.log)
        self.save(2)
        self.wait_for_version(2)

        node.end(signal.SIGINT)
        self.assertEqual(node.process.returncode, 0, node.log)
        self.assertFalse(is_listening(node.stream))
