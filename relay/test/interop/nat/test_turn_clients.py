"""Tests for the node's STUN and TURN server with coturn's clients, aioice and libnice, all on loopback."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from aioice import turn as aioice_turn
from aioice.stun import TransactionFailed
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.bench.turn import TurnClient
from relay.client.aio import connect
from relay.client.direct._turn_selection import put_reachable_turn_first
from relay.client.options import ClientOptions, TlsFiles
from relay.nat.ice.turn.accounts import credentials
from relay.test.support.paths import DATA
from relay.test.support.polling import until_response
from relay.test.support.requirements import SYSTEM_PYTHON, require
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

HOST = "127.0.0.1"
SECRET = "secret of the test"
WAIT_S = 90
NICE = DATA / "nice_agents.py.txt"


class Echo(asyncio.DatagramProtocol):
    """Queues the datagrams that it receives, and echoes them if ``back`` is set."""

    def __init__(self, back: bool) -> None:
        self.back = back
        self.received: asyncio.Queue[bytes] = asyncio.Queue()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.received.put_nowait(data)
        if self.back:
            self.transport.sendto(data, addr)


class ForeignClientTests(SynchronousTestCase):
    """A node with STUN and TURN on TCP and TLS, and on a UDP port that it shares with udp, kcp and quic."""

    def setUp(self):
        self.stack = ExitStack()
        self.addCleanup(self.stack.close)
        folder = self.stack.enter_context(tempfile.TemporaryDirectory())
        self.certificate, key = make_certificate(folder)
        tls = {"certificate": self.certificate, "key": key}
        self.udp = free_port()
        self.tcp = free_port()
        self.tls = free_port()
        turn = {"addresses": [HOST], "allow": [HOST], "secret": SECRET}
        self.node = NodeProcess({"auth": {"allow_anonymous": True}, "direct": {"turn": turn}})
        port = f"udp:{HOST}:{self.udp}"
        shared = {"stun": {}, "udp": {}, "kcp": {"kcp": {"key": "a pass phrase for the test"}}, "quic": {"tls": tls}}
        self.node.config["listeners"] += [
            *({"name": name, "address": port, "transport": name, **more} for name, more in shared.items()),
            {"address": f"tcp:{self.tcp}:interface={HOST}", "transport": "stun"},
            {"address": f"tcp:{self.tls}:interface={HOST}", "transport": "stun", "tls": tls},
        ]
        self.stack.callback(self.node.close)
        self.node.start()

    def test_aioice_shares_port_with_other_transports(self):
        self.check_garbage_closes_connection()
        asyncio.run(asyncio.wait_for(self.check_relaying(), WAIT_S))

    async def check_relaying(self) -> None:
        options = ClientOptions(tls=TlsFiles(ca=self.certificate), connect_timeout_s=WAIT_S)
        at = f"{HOST}:{self.udp}"
        urls = [f"udp://{at}", f"kcp://{at}?key=a pass phrase for the test", f"quic://{at}"]
        clients = [await connect(url, user="ann", options=options) for url in urls]
        login = (await clients[0].pull("$turn.credentials")).value
        ways = [
            f"turn::{self.udp}?transport=udp",
            f"turn::{self.tcp}?transport=tcp",
            f"turns::{self.tls}?transport=tcp",
        ]
        self.assertEqual(login["urls"], ways)
        peer, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: Echo(True), (HOST, 0))
        trust = ssl.create_default_context(cafile=self.certificate)
        for port, over, secure in ((self.udp, "udp", None), (self.tcp, "tcp", None), (self.tls, "tcp", trust)):
            relayed, receiver = await aioice_turn.create_turn_endpoint(
                lambda: Echo(False), (HOST, port), login["username"], login["credential"], ssl=secure, transport=over
            )
            for size in (1, 2, 3, 1200, 9000):
                relayed.sendto(b"x" * size, peer.get_extra_info("sockname"))
                self.assertEqual(await receiver.received.get(), b"x" * size)
            for client in clients:
                self.assertTrue((await client.online("ann")).online)
            relayed.close()
        peer.close()
        for client in clients:
            await client.close()

    def test_tcp_is_chosen_when_udp_gets_no_response(self):
        silent = self.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        silent.bind((HOST, 0))
        tcp_url = f"turn:{HOST}:{self.tcp}?transport=tcp"
        servers = [{"urls": [f"turn:{HOST}:{silent.getsockname()[1]}", tcp_url], "username": "ann"}]
        # A busy node can miss the probe's deadline, so the choice is repeated.
        asyncio.run(
            until_response(lambda: put_reachable_turn_first(servers), lambda chosen: chosen[0]["urls"] == tcp_url)
        )

    def test_node_issues_credentials_for_external_servers(self):
        with_secret = {"urls": [f"turn:{HOST}:{self.udp}"], "secret": SECRET}
        with_password = {"urls": [f"turns:{HOST}:{self.tls}"], "username": "shop", "password": "fixed"}
        issuer = NodeProcess({"direct": {"turn_servers": [with_secret, with_password]}})
        self.addCleanup(issuer.close)
        issuer.start()

        async def request_credentials():
            async with await connect(issuer.tcp, user="ann") as client:
                self.assertTrue((await client.call("$direct.servers")).value["turn"])
                return (await client.call("$turn.credentials")).value

        login = asyncio.run(request_credentials())
        (other,) = login["others"]
        self.assertEqual((other["urls"], other["username"], other["credential"]), tuple(with_password.values()))
        turn_client = TurnClient((HOST, self.udp), login["username"], login["credential"])
        with turn_client.socket:
            turn_client.join(turn_client.socket.getsockname())

    def test_coturn_and_libnice_interoperate(self):
        """``turnutils_uclient`` uses channels and indications on each transport.

        libnice uses only relayed candidates.
        """
        require("turnutils_uclient", "libnice")
        common = ["turnutils_uclient", "-W", SECRET, "-u", "ann", "-y", "-c", "-X", "-n", "5", "-L", HOST]
        ways = [(self.udp, ""), (self.udp, "-s"), (self.tcp, "-t"), (self.tls, "-t -S")]
        commands = [[*common, "-p", str(port), *flags.split(), HOST] for port, flags in ways]
        proof = credentials(SECRET.encode(), "default", "bob", 2**32)
        commands.append([SYSTEM_PYTHON, str(NICE), HOST, str(self.udp), *proof])
        running = [
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            for command in commands
        ]
        for process in running:
            self.stack.enter_context(process)
            self.stack.callback(process.kill)
        *outputs, agents = [process.communicate(timeout=WAIT_S)[0] for process in running]
        for output in outputs:
            sent, received = re.findall(r"tot_send_msgs=(\d+), tot_recv_msgs=(\d+)", output)[-1]
            self.assertEqual(received, sent, output)
            self.assertEqual(int(sent) >= 10, True, output)
        self.assertEqual(sorted(agents.splitlines()), ["0 got from 1", "1 got from 0"])

    def check_garbage_closes_connection(self) -> None:
        for data in (b"\x00\x01\x00\x00" + bytes(16), b"GET / HTTP/9\r\n"):
            with socket.create_connection((HOST, self.tcp), WAIT_S) as connection:
                connection.sendall(data)
                while connection.recv(4096):
                    pass


class DescriptorLimitTests(SynchronousTestCase):
    def test_allocations_use_at_most_half_the_descriptors(self):
        port = free_port()
        turn = {"addresses": [HOST], "secret": SECRET, "allocations_per_user_max": 1000}
        node = NodeProcess({"direct": {"turn": turn}})
        self.addCleanup(node.close)
        node.config["listeners"].append({"address": f"udp:{HOST}:{port}", "transport": "stun"})
        node.inside = lambda command: ["sh", "-c", 'ulimit -n 100 && exec "$@"', "sh", *command]
        node.start()

        async def allocate_all() -> None:
            async with await connect(node.tcp, user="ann") as client:
                login = (await client.pull("$turn.credentials")).value
            allocate = partial(
                aioice_turn.create_turn_endpoint,
                lambda: Echo(False),
                (HOST, port),
                login["username"],
                login["credential"],
            )
            allocations = [(await allocate())[0] for _ in range(50)]
            with self.assertRaises(TransactionFailed) as refused:
                await allocate()
            self.assertIn("508", str(refused.exception))
            self.assertEqual(node.metrics()["relay_turn_allocations"], len(allocations))

        asyncio.run(asyncio.wait_for(allocate_all(), WAIT_S))
        self.assertIn("direct.turn.allocations_max is 50 instead of 10000", node.log)


class BenchmarkTests(SynchronousTestCase):
    def test_benchmark_runs(self):
        command = [str(Path(sys.executable).with_name("relay")), "bench", "turn", "--seconds=1", "--connections=20"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=4 * WAIT_S, check=False)
        self.assertEqual((result.returncode, result.stderr), (0, ""))
        self.assertIn("relay: memory per allocation", result.stdout)
