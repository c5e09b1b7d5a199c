"""Tests forwards and file transfers beside an application, with programs and nodes of 0.7, which declare nothing."""

import asyncio
import sys
from contextlib import AsyncExitStack
from subprocess import PIPE

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import ROOT
from relay.test.support.releases import sources_of
from relay.test.support.requirements import require
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, inherited, twistd_command

OLD, NEW = "bcab778b", ""
TIMEOUT_S = 180
PROGRAM = """
import asyncio, os, sys, time
from pathlib import Path
from relay.client import aio
from relay.client.files.receiving import Receiver
from relay.client.files.sending import send
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward

assert aio.__file__.startswith(os.getcwd()), aio.__file__
role, url, owner, folder = sys.argv[1:]

async def provider():
    server = await asyncio.start_server(lambda reader, writer: writer.write(b"hello"), "127.0.0.1", 0)
    forwards = Forwards(await aio.connect(url, user=owner))
    forwards.offer(Exposure(kind="tcp", target=server.sockets[0].getsockname()[1], name="ssh", to=("ann",)))
    async with Receiver(await aio.connect(url, user=owner), Path(folder), lambda incoming: True):
        print("ready", flush=True)
        while True:
            time.sleep(0.03)  # The application is quicker to accept.
            await asyncio.sleep(0)

async def application():
    client = await aio.connect(url, user=owner)
    client.on_direct(lambda direct: None)
    print("ready", flush=True)
    await client.wait_closed()

async def caller():
    client = await aio.connect(url, user="ann")
    port = await Forwards(client).forward(Forward(listen=1, user=owner, name="ssh"), port=0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    assert await reader.readexactly(5) == b"hello"
    await send(client, Path("LICENSE"), owner, name=owner)
    print("ready", flush=True)
    await client.wait_closed()

asyncio.run(globals()[role]())
"""


class MixedServiceTests(SynchronousTestCase):
    def setUp(self):
        require("history")

    def start(self, node, version):
        self.addCleanup(node.close)
        if version == OLD:
            node.inside = lambda _: ["env", f"PYTHONPATH={sources_of(OLD)}", *twistd_command(node.file)]
        return node.start()

    def check(self, home, away=None, **versions):
        """Run each role in its version, in order. The caller connects to ``away``, and the rest to ``home``."""
        owner = f"owner-{len(list(home.folder.glob('owner-*')))}"

        async def run_roles():
            async with asyncio.timeout(TIMEOUT_S), AsyncExitStack() as stack:
                for role, version in versions.items():
                    node = away if away and role == "caller" else home
                    command = [sys.executable, "-c", PROGRAM, role, node.tcp, owner, home.folder]
                    sources = sources_of(OLD) if version == OLD else ROOT
                    process = await asyncio.create_subprocess_exec(*command, cwd=sources, env=inherited(), stdout=PIPE)
                    stack.push_async_callback(stop, process)
                    self.assertEqual(await process.stdout.readline(), b"ready\n", role)

        asyncio.run(run_roles())
        self.assertTrue((home.folder / owner).exists())

    def test_old_application(self):
        self.check(self.start(NodeProcess(), NEW), provider=NEW, application=OLD, caller=NEW)

    def test_old_provider(self):
        self.check(self.start(NodeProcess(), NEW), provider=OLD, application=OLD, caller=NEW)

    def test_old_caller(self):
        self.check(self.start(NodeProcess(), NEW), provider=NEW, application=OLD, caller=OLD)

    def test_old_node(self):
        self.check(self.start(NodeProcess(), OLD), provider=NEW, application=OLD, caller=NEW)

    def test_two_old_parts_still_work_without_an_application(self):
        old_node = self.start(NodeProcess(), OLD)
        self.check(old_node, provider=OLD, caller=NEW)
        self.check(old_node, provider=NEW, caller=OLD)
        self.check(self.start(NodeProcess(), NEW), provider=OLD, caller=OLD)

    def test_cluster_of_both_versions(self):
        cluster = ClusterProcesses(voters=2)
        old_node = self.start(cluster.nodes[1], OLD)
        new_node = self.start(cluster.nodes[2], NEW)
        asyncio.run(cluster.leader())
        self.check(old_node, new_node, provider=NEW, application=OLD, caller=NEW)
        self.check(new_node, old_node, provider=NEW, application=OLD, caller=NEW)


async def stop(process):
    if process.returncode is None:
        process.kill()
    await process.wait()
