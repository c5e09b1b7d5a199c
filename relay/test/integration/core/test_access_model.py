"""Compares a running node with the model of access. ``relay.test.campaigns.access`` searches further."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.access.comparison import Search
from relay.test.support.access.machine import AccessMachine, RestartMachine, run
from relay.test.support.access.nodes import Nodes
from relay.test.support.access.strategies import NO_HOOKS, WIDE_HOOKS


class AccessModelTests(SynchronousTestCase):
    def setUp(self):
        nodes = Nodes()
        self.addCleanup(nodes.close)
        self.search = Search(nodes)

    def assert_exercised(self, *questions):
        for question in questions:
            self.assertIn((question, "allowed"), self.search.counts)
            self.assertIn((question, "refused"), self.search.counts)

    def test_without_hooks(self):
        run(AccessMachine, self.search, NO_HOOKS, seed=1, examples=10, steps=25)
        self.assert_exercised("login with token", "subscribe", "publish")

    def test_with_hooks(self):
        run(AccessMachine, self.search, WIDE_HOOKS, seed=1, examples=20, steps=25)
        self.assert_exercised("login with token", "subscribe", "publish")

    def test_restarts(self):
        run(RestartMachine, self.search, NO_HOOKS, seed=1, examples=3, steps=10)
        self.assertIn(("restart", "taken"), self.search.counts)
