"""Compares a running node with the model of access. ``relay.test.campaigns.access`` searches further."""

from relay.test.support.access.comparison import run
from relay.test.support.access.machine import AccessMachine, RestartMachine
from relay.test.support.access.model_case import ModelCase
from relay.test.support.access.nodes import ChannelNodes
from relay.test.support.access.strategies import NO_HOOKS, WIDE_HOOKS


class AccessModelTests(ModelCase):
    create_nodes = ChannelNodes

    def test_without_hooks(self):
        run(AccessMachine, self.search, NO_HOOKS, seed=2, examples=10, steps=25)
        self.assert_exercised("login with token", "subscribe", "publish")

    def test_with_hooks(self):
        run(AccessMachine, self.search, WIDE_HOOKS, seed=1, examples=20, steps=25)
        self.assertIn(("batch", "published"), self.search.counts)
        self.assertLessEqual({("defaults_version", version) for version in "012"}, self.search.counts.keys())
        self.assert_exercised("publish with an empty budget", "enqueue")
        self.assert_exercised("login with token", "subscribe", "publish")

    def test_restarts(self):
        run(RestartMachine, self.search, NO_HOOKS, seed=1, examples=3, steps=10)
        self.assertIn(("restart", "taken"), self.search.counts)
