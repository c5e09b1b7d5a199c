"""Tests for Python clients behind seven types of NAT, in network namespaces. Only the full campaign checks timing."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.nat import describe_network
from relay.client.aio import connect
from relay.client.direct import path_selection
from relay.client.direct.nat_report import NatReport
from relay.test.campaigns.nat_matrix import MESSAGES, Matrix, until
from relay.test.support.faults.nat_lab import Lab
from relay.test.support.faults.network import NETWORK, run
from relay.test.support.requirements import require

WORDS = {
    "full": ("the same port", "from everybody"),
    "addr": ("the same port", "from addresses that"),
    "port": ("the same port", "from addresses and ports"),
    "portnodrop": ("the same port", "from addresses and ports"),
    "sym": ("a random port", "TURN server"),
    "symseq": ("the next port", "predict"),
    "blocked": ("No answer came over UDP", "through the node"),
}


def says(words: tuple[str, ...]) -> Callable[[NatReport], bool]:
    """Return a predicate for whether the output of ``relay nat`` would contain all of ``words``."""
    return lambda network: all(word in " ".join(describe_network(network)) for word in words)


class MatrixTests(SynchronousTestCase):
    """All checks share one test, because the lab takes seconds to build."""

    def test_all_pairs_then_a_cut(self):
        """Each of the 28 pairs communicates at once and finds the path that its NATs allow.

        Two clients behind one NAT do too. No message is lost when a path is cut, and ``relay nat`` identifies each
        type.
        """
        require("namespaces")
        with ExitStack() as stack:
            matrix = Matrix(stack)
            outcomes = matrix.run(range(4))
            self.assertEqual(len({frozenset((outcome.caller, outcome.callee)) for outcome in outcomes}), 28)
            self.assertEqual([outcome.fault for outcome in outcomes if outcome.fault], [])
            self.assertEqual([matrix.neighbours(kind) for kind in ("sym", "port")], ["dial", "dial"])
            self.assertEqual(matrix.cut()[1], MESSAGES)
            for kind, network in matrix.networks({kind: says(words) for kind, words in WORDS.items()}).items():
                self.assertTrue(says(WORDS[kind])(network), (kind, network))
            command = [str(Path(sys.executable).with_name("relay")), "nat", "--url", matrix.lab.url, "--timeout=90"]
            result = subprocess.run(matrix.at("blocked", command), capture_output=True, text=True, check=False)
            self.assertEqual((result.stdout.partition(":")[0], result.stderr), ("No answer came over UDP", ""))


class SpecialNetworkTests(SynchronousTestCase):
    CALLER = 2
    CALLEE = 3

    def setUp(self):
        require("namespaces")
        self.stack = ExitStack()
        self.addCleanup(self.stack.close)
        self.lab = Lab()
        self.stack.callback(self.lab.close)
        self.lab.start_node(self.stack)
        self.lab.home(self.CALLER, "sym")

    def open_direct_path(self):
        """Return the method that opens a path between the two homes."""

        async def connect_as(user):
            client = await connect(self.lab.url, user=user)
            client.on_direct(lambda direct: None)
            return client

        async def call():
            async with await connect_as("caller") as caller, await caller.direct("callee") as direct:
                await until(lambda: direct.path == "direct", "a direct path")
                return direct.attempts[-1].method

        callee_host = self.stack.enter_context(self.lab.host(self.CALLEE))
        callee = callee_host.run(connect_as("callee"))
        self.stack.callback(lambda: callee_host.run(callee.close()))
        return self.stack.enter_context(self.lab.host(self.CALLER)).run(call())

    def test_ports_are_guessed_although_the_session_has_another_address(self):
        self.lab.home(self.CALLEE, "port")
        session_address = f"{NETWORK}.50"
        run("ip", "-n", self.lab.network.space(self.CALLER), "address", "add", session_address, "dev", "wan")
        self.lab.nft(self.CALLER, f"insert rule ip nat leaving meta l4proto tcp snat to {session_address}")
        self.assertEqual(self.open_direct_path(), "birthday")

    def test_shared_second_network_is_used(self):
        self.lab.home(self.CALLEE, "sym")
        caller, callee = (self.lab.host_namespace(home) for home in (self.CALLER, self.CALLEE))
        run("ip", "-n", caller, "link", "add", "vpn", "type", "veth", "peer", "name", "vpn", "netns", callee)
        for namespace, address in ((caller, "10.8.0.1/24"), (callee, "10.8.0.2/24")):
            run("ip", "-n", namespace, "address", "add", address, "dev", "vpn")
            run("ip", "-n", namespace, "link", "set", "vpn", "up")
        self.assertEqual(self.open_direct_path(), "dial")

    def test_retries_reach_a_distant_nat(self):
        """The caller's probes need a higher TTL than its distance from the node suggests."""
        # Only every fifth attempt has that TTL, and its guesses can miss. The usual backoff would leave time for one.
        self.patch(path_selection, "AGAIN_S", path_selection.AGAIN_S[:1])
        self.lab.home(self.CALLEE, "port")
        peer = self.lab.network.address(self.CALLEE)
        self.lab.nft(self.CALLER, f"insert rule ip filter passing ip daddr {peer} ip ttl < 8 drop")
        self.assertEqual(self.open_direct_path(), "birthday")
