"""Tests for KCP against third-party implementations: a sample of ``python -m relay.test.interop kcp``, and a full node.

They need Go and Debian's ``kcptun``, which ``.ci/run`` installs.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.options import ClientOptions, KcpSettings
from relay.errors import RelayError
from relay.test.interop import run
from relay.test.interop.run import Row
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

BYTES = 300_000


class PeerTests(SynchronousTestCase):
    def assert_echoes_match(self, rows):
        wrong = [row for row, equal in run.outcomes(rows, BYTES) if not equal]
        self.assertEqual(wrong, [])

    def test_kcp_go_interoperates(self):
        require("go")
        self.assert_echoes_match(
            [
                Row("kcp-go", True, "null", loss=3),
                Row("kcp-go", True, "aes-256-gcm", "2/1", smux=2, loss=3),
                Row("kcp-go", True, "salsa20"),
                Row("kcp-go", True, "xor", smux=1),
                Row("kcp-go", False, "aes-256-gcm", "10/3", loss=3),
                Row("kcp-go", False, "aes-128", smux=2),
            ]
        )

    def test_kcptun_interoperates_both_ways(self):
        require("kcptun")
        self.assert_echoes_match(
            [
                Row("kcptun", True, "aes", "10/3", 2, 3),
                Row("kcptun", True, "salsa20", "10/3", 1),
                Row("kcptun", False, "aes", "10/3", 1),
                Row("kcptun", False, "salsa20", "10/3", 2),
            ]
        )


class NodeTests(SynchronousTestCase):
    def start_node(self):
        """Start a node with a KCP listener, and return it with that listener's URL."""
        port = free_port()
        node = NodeProcess()
        self.addCleanup(node.close)
        kcp = {"key": "secret", "profile": "game"}
        node.config["listeners"].append({"address": f"udp:127.0.0.1:{port}", "transport": "kcp", "kcp": kcp})
        return node.start(), f"kcp://127.0.0.1:{port}"

    def test_asyncio_and_twisted_clients_publish(self):
        """A client with the wrong key gets no response at all."""
        node, url = self.start_node()

        async def publish(key: str, **options):
            settings = ClientOptions(kcp=KcpSettings(key=key, profile="game"), **options)
            async with await connect(url, user="ann", options=settings) as client:
                events = await client.subscribe("room.1")
                await client.publish("room.1", {"text": "x" * 20_000})
                return (await anext(aiter(events))).name

        self.assertEqual(asyncio.run(publish("secret")), "room.1")
        with self.assertRaises(RelayError):
            asyncio.run(publish("other", connect_timeout_s=1.0))
        self.assertEqual(self.run_twisted_client(url), "room.1\n")
        self.assertNotIn("Traceback", node.log)

    def test_pub_command_works_over_kcp(self):
        """The key comes from the environment. If it is wrong, ``--prefer`` falls back to the next URL."""
        node, url = self.start_node()
        words = ["pub", "room.1", "hi", "--json", "--url", f"{url}?cipher=aes-256-gcm&profile=game"]
        for key, more in (("secret", []), ("other", ["--url", node.tcp, "--prefer"])):
            ran = subprocess.run(
                [sys.executable, "-c", "from relay.cli.main import main; main()", *words, *more],
                capture_output=True,
                text=True,
                check=False,
                env={**os.environ, "RELAY_KCP_KEY": key},
            )
            self.assertEqual(ran.returncode, 0, ran.stderr)
            self.assertEqual(json.loads(ran.stdout)["reached"], 0)
        wrong = subprocess.run(
            [
                sys.executable,
                "-c",
                "from relay.cli.main import main; main()",
                "pub",
                "c",
                "x",
                "--url",
                f"{url}?key=hidden&sypher=x",
            ],
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(wrong.returncode, 2)
        self.assertIn("sypher", wrong.stderr)
        self.assertNotIn("hidden", wrong.stderr)

    def run_twisted_client(self, url):
        program = f"""
from twisted.internet import task
from twisted.internet.defer import Deferred
from relay.client.options import ClientOptions, KcpSettings
from relay.client.tx import connect

async def main(reactor):
    settings = ClientOptions(kcp=KcpSettings(key="secret", profile="game"))
    async with await connect(reactor, {json.dumps(url)}, user="bob", options=settings) as client:
        events = await client.subscribe("room.1")
        await client.publish("room.1", "hello")
        async for event in events:
            print(event.name)
            return

task.react(lambda reactor: Deferred.fromCoroutine(main(reactor)))
"""
        with run.process([sys.executable, "-c", program]) as process:
            assert process.stdout is not None
            return process.stdout.read()
