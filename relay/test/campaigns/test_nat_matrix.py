"""Tests for Python clients behind seven types of NAT, in network namespaces. Only the full campaign checks timing."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.nat import describe_network
from relay.client.direct.nat_report import NatReport
from relay.test.campaigns.nat_matrix import MESSAGES, Matrix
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
