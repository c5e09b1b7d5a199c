"""Fills a site of the last release with data of every kind, stops it, and starts today's code on the same data.

Unlike the fixtures of ``test_data_formats``, these sites are also stopped gracefully, have workers, and keep their
Redis running.
"""

import asyncio
import json
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import HTTPServer
from threading import Thread

import psutil

from relay.client.aio import connect
from relay.client.options import ClientOptions
from relay.test.support.faults.settable_clock import SteppedClock
from relay.test.support.installing import scratch_directory
from relay.test.support.releases import RELEASES, previous_python, sources_of
from relay.test.support.requirements import require
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.stored_data import WAIT_S, StoredDataCase, dump, webhook_frames
from relay.test.tools import make_format

WRITER = '''
"""Stores everything with the release's own clients. It stays connected until a line says that the nodes have ended."""
import asyncio, json, sys
from pathlib import Path
from types import SimpleNamespace
from relay.test.tools import make_format

assert Path.cwd() in Path(make_format.__file__).parents, make_format.__file__

def ask_for_the_end(number):
    print(flush=True)
    input()

nodes = [SimpleNamespace(**node, signal=lambda number: None, stop=lambda: None) for node in json.loads(sys.argv[1])]
nodes[0].signal = ask_for_the_end
nodes[0].folder = Path(nodes[0].folder)
written = asyncio.run(make_format.first_run(nodes[0], nodes[-1]))
print(json.dumps(written | asyncio.run(make_format.crash(nodes))))
'''


class UpgradeChecks:
    """The tests for one kind of site. Subclasses create its nodes."""

    def setUp(self):
        require("history")
        self.folder = scratch_directory()
        self.old_python = previous_python(RELEASES[-1])  # The first call takes long, so it precedes the clock's start.
        self.ahead_s = make_format.BEGINNING - time.time()

    def test_after_a_graceful_stop(self):
        self.upgrade(signal.SIGTERM)
        self.check_data()

    def test_after_a_kill(self):
        self.upgrade(signal.SIGKILL)
        self.check_data()

    def upgrade(self, ending):
        refusing = HTTPServer(("127.0.0.1", 0), make_format.Refusing)
        self.addCleanup(refusing.server_close)
        Thread(target=refusing.serve_forever, daemon=True).start()
        self.addCleanup(refusing.shutdown)
        password = make_format.relay("config", "password", "--stdin", text=f"{make_format.PASSWORD}\n").strip()
        config = make_format.configuration(refusing.server_port, password)

        self.nodes = self.create_nodes(config)
        for node in self.nodes:
            SteppedClock(node.folder).set(self.ahead_s)
            (node.folder / "stored_game.py").write_text(make_format.GAME)
        self.start_all(self.old_python)
        metrics = make_format.families(self.nodes[0])
        self.written = self.write_and_end(ending) | {"config": config, "metrics": metrics}
        # A logout that arrives later than the leeway allows also revokes the tokens that were issued in between.
        [issuer] = config["auth"]["jwt"]
        self.after_logout = max(self.after_logout, time.time() + self.ahead_s - issuer["leeway_s"])

        self.webhook_frames = self.read_webhook_frames()
        webhooks = self.configuration()["webhooks"]
        for node in self.nodes:
            node.config["webhooks"] = webhooks
        self.start_all(sys.executable)
        self.after_revocations = time.time() + self.ahead_s + 10

    def start_all(self, python):
        for node in self.nodes:
            node.python = python
        with ThreadPoolExecutor() as pool:
            list(pool.map(NodeProcess.start, self.nodes))

    def write_and_end(self, ending):
        """Store the data, and end the nodes while deliveries are unacknowledged. Return what was stored."""
        sites = [
            {"tcp": node.tcp, "stream": node.stream, "folder": str(node.folder), "config": node.config}
            for node in self.nodes
        ]
        command = [sys.executable, "-c", WRITER, json.dumps(sites)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        writer = subprocess.Popen(command, cwd=sources_of(RELEASES[-1]), env=inherited(), **pipes)
        self.addCleanup(writer.wait)
        self.addCleanup(writer.kill)
        self.assertEqual(writer.stdout.readline(), "\n", self.nodes[0].log)

        self.end_all(ending)
        return json.loads(writer.communicate("\n", WAIT_S)[0])

    def end_all(self, ending):
        workers = [psutil.Process(pid) for node in self.nodes for pid in node.child_pids()]
        for node in self.nodes:
            node.signal(ending)
        for node in self.nodes:
            self.assertIn(node.process.wait(WAIT_S), (0, -signal.SIGKILL), node.log)
        psutil.wait_procs(workers, WAIT_S)

    def read_webhook_frames(self):
        return [frame for node in self.nodes for frame in webhook_frames(dump(node.folder / "data"))]

    def check_data(self, voters=None):
        self.check_messages(voters)
        self.check_mqtt()
        self.check_webhook_frames(self.webhook_frames)
        asyncio.run(asyncio.wait_for(self.check_other_data(), WAIT_S))

    async def check_other_data(self):
        await self.check_other_files()
        await self.check_revoked_users()
        await self.check_changed_jobs()
        await self.check_key_group_document_and_error()
        await self.check_tracked_jobs()
        await self.check_checkpointed_room()
        await self.check_restricted_last_value()


class SingleNodeTests(UpgradeChecks, StoredDataCase):
    workers = 1

    def create_nodes(self, config):
        node = NodeProcess(config | {"workers": self.workers})
        self.addCleanup(node.close)
        return [node]

    async def check_other_data(self):
        await super().check_other_data()
        await self.check_keys()


class WorkersTests(SingleNodeTests):
    workers = 2


class RedisTests(SingleNodeTests):
    def create_nodes(self, config):
        self.redis = RedisProcess()
        self.addCleanup(self.redis.close)
        self.redis.shift_clock(self.ahead_s)
        self.redis.start()
        return super().create_nodes(config | {"store": {"kind": "redis"}, "redis": {"address": self.redis.address}})

    def read_webhook_frames(self):
        (outbox,) = self.redis.call("KEYS", "*$webhook.told")
        return self.redis.call("ZRANGE", outbox, 0, -1)

    async def check_other_data(self):
        await super().check_other_data()
        await self.check_membership()


class ClusterTests(UpgradeChecks, StoredDataCase):
    def create_nodes(self, config):
        cluster = ClusterProcesses(3, **config, cluster=make_format.CLUSTER)
        self.addCleanup(cluster.close)
        return list(cluster.nodes.values())

    def start_all(self, python):
        super().start_all(python)
        make_format.wait_for_leaders(self.nodes)

    def end_all(self, ending):
        async def read_revision():
            login = {"user": "ops", "password": make_format.PASSWORD}
            async with await connect(self.nodes[0].tcp, **login, options=ClientOptions(operates=True)) as ops:
                return (await ops.pull("$raft.range", {"prefix": ""})).value["revision"]

        self.last_revision = asyncio.run(read_revision())
        super().end_all(ending)

    def check_revision(self, status):
        # A cluster that is this young may still have been writing keys of its own after the recording.
        self.assertGreaterEqual(status["revision"], self.last_revision)

    def check_data(self):
        super().check_data(voters=[1, 2, 3])

    async def check_other_data(self):
        await super().check_other_data()
        await self.check_membership()
