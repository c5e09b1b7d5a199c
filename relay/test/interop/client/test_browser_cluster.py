"""Tests for a browser chat on three load-balanced nodes, one of which is killed."""

from __future__ import annotations

import signal

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.faults.lossy_tcp_proxy import Balancer
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import Loop, Tab
from relay.test.support.servers.cluster_processes import ClusterProcesses, cluster

USERS = {1: "ann", 2: "bob", 3: "eve"}
LOBBY = {"pattern": "lobby", "history": {"kind": "durable"}}


class ChatTests(SynchronousTestCase):
    def setUp(self):
        require("chromium")

    def test_three_pages_on_three_nodes(self):
        """When a node is killed, no user misses a message, including the user who was on that node."""
        with cluster(channels=[LOBBY]) as nodes:
            self.balancers: dict[int, Balancer] = {}
            self.loop = Loop()
            self.addCleanup(self.loop.close)
            self.loop.run(nodes.founded("lobby"))
            tabs = {user: self.open_page(nodes, node, user) for node, user in USERS.items()}
            for user, tab in tabs.items():
                self.wait_for_people(tab, set(USERS.values()) - {user})
                tab.send(f"hello from {user}")
            expected = {f"hello from {user}" for user in tabs}
            for tab in tabs.values():
                for text in expected:
                    self.wait_for_message(tab, text)
                self.assertEqual((set(tab.messages()), len(tab.messages())), (expected, len(expected)))

            ann, bob, eve = tabs.values()
            self.balancers[2].down = True  # keeps Bob offline during the next message
            nodes.nodes[2].signal(signal.SIGKILL)
            ann.send("who is still there?")
            self.wait_for_message(eve, "who is still there?")
            self.balancers[2].down = False
            self.wait_for_message(bob, "who is still there?")
            bob.send("on another node")
            for tab in tabs.values():
                self.wait_for_message(tab, "on another node")
            self.assertEqual(
                (bob.messages(), eve.messages(), len(ann.messages())), (ann.messages(), ann.messages(), len(tabs) + 2)
            )

    def open_page(self, nodes: ClusterProcesses, node: int, user: str) -> Tab:
        """Open a page through a balancer that prefers ``node``, and fails over to the others."""
        order = [node, *(other for other in nodes.nodes if other != node)]
        balancer = self.balancers[node] = Balancer(lambda: [nodes.nodes[number].web for number in order])
        self.loop.run(balancer.start())
        self.addCleanup(self.loop.run, balancer.stop())
        tab = Tab()
        self.addCleanup(tab.close)
        tab.sign_in(f"http://127.0.0.1:{balancer.port}/", user)
        return tab

    def wait_for_message(self, tab: Tab, text: str) -> None:
        tab.wait(lambda: text in tab.messages())

    def wait_for_people(self, tab: Tab, users: set[str]) -> None:
        tab.wait(lambda: set(tab.texts("#people li:not(.self) span:first-child")) == users)
