"""Tests that removed nodes are no longer dialled, while the others still are."""

from __future__ import annotations

from typing import Any

from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.frames import KEEPALIVE
from relay.cluster.links.handshake import HELLO_BYTES_MAX
from relay.cluster.links.link import Deframer
from relay.cluster.links.transport import AcceptFactory, TcpTransport
from relay.cluster.membership.removed_nodes import RemovedNodes
from relay.test.support.clusters.group_cluster import GroupCluster, Member, others
from relay.test.support.fixtures.cluster_metrics import scrape_member, transport
from relay.test.support.fixtures.links import accept_any_hello, capture_log_lines, framed, handshake_side, hello_factory


class MembershipTests(SynchronousTestCase):
    """The transport under test is separate from the in-memory links that carry the Raft groups."""

    def setUp(self) -> None:
        self.cluster = GroupCluster(5, founders=3)
        self.leader = self.cluster.elect()
        self.removed, self.remaining = others(self.cluster, self.leader)[:2]
        if self.removed.node > 3 or self.remaining.node > 3:
            self.fail("founders first")
        self.links, self.membership = self.start_links(self.leader)
        self.lines = capture_log_lines(self)

    def start_links(self, member: Member, *founders: int) -> tuple[TcpTransport, RemovedNodes]:
        """Start a transport for ``member`` that is configured with all five nodes."""
        links = transport(member.node)
        for node in range(1, 6):
            if node != member.node:
                links.add(node, f"tcp:h{node}:7400")
        links.start()
        self.addCleanup(links.stop)
        assert member.groups is not None
        return links, RemovedNodes(member.node, member.groups.replicas, links, founders)

    def change(self, what: str, node: int) -> None:
        """Change the membership, and wait until the running nodes have applied the change."""
        self.cluster.call(getattr(self.leader.group(), what), node)
        self.cluster.run(0.5)

    def accept_link(self, node: int) -> Any:
        """Accept a link from ``node`` at the leader."""
        link: Any = AcceptFactory(self.links).buildProtocol(None)
        wire = StringTransport()
        link.makeConnection(wire)
        dialler = handshake_side(b"", hello_factory(node), accept_any_hello, self.leader.node)
        deframer = Deframer(HELLO_BYTES_MAX)
        link.dataReceived(framed(dialler.begin()))
        for _ in range(2):
            data = wire.value()
            wire.clear()
            for frame in deframer.add(data):
                if answer := dialler.receive(frame):
                    link.dataReceived(framed(answer))
        return link

    def dialled(self) -> set[int]:
        self.membership.poll()
        return set(self.links.dialers)

    def test_removed_node_is_not_dialled(self):
        all_peers = set(self.links.dialers)
        self.assertEqual(self.dialled(), all_peers)

        self.change("remove", self.removed.node)
        self.assertEqual(self.dialled(), all_peers, "it may be waiting for the reply to its removal")
        self.assertEqual(self.dialled(), all_peers - {self.removed.node})
        peers = {name for name in scrape_member(self.leader, links=self.links) if f'peer="{self.removed.node}"' in name}
        self.assertEqual({name for name in peers if "silent" not in name}, set())
        self.assertIn(f"node {self.removed.node} was removed from the cluster", self.lines[-1])
        self.assertEqual(self.dialled(), all_peers - {self.removed.node})
        self.assertEqual(len(self.lines), 1)

    def test_learner_is_dialled_until_removed(self):
        self.dialled()
        self.change("add_learner", 4)
        self.assertIn(4, self.dialled())
        self.change("remove", 4)
        self.membership.poll()
        self.assertEqual({4, 5} & self.dialled(), {5})

    def test_readded_node_is_dialled_again(self):
        self.dialled()
        self.change("remove", self.removed.node)
        self.membership.poll()
        self.assertNotIn(self.removed.node, self.dialled())
        self.change("add_learner", self.removed.node)
        self.assertIn(self.removed.node, self.dialled())
        self.assertEqual(self.links.dialers[self.removed.node].address, f"tcp:h{self.removed.node}:7400")

    def test_removed_node_gets_replies_while_linked(self):
        """An empty heartbeat does not make the leader dial it, but any other frame does."""
        node = self.removed.node
        self.dialled()
        self.change("remove", node)
        self.membership.poll()
        self.assertNotIn(node, self.dialled())

        link = self.accept_link(node)
        link.dataReceived(framed(KEEPALIVE))
        self.assertNotIn(node, self.dialled())

        link.dataReceived(framed(b"may I lead?"))
        self.assertIn(node, self.links.dialers)
        self.assertIn(node, self.dialled())

        link.connectionLost(None)
        self.assertNotIn(node, self.dialled())
        self.assertEqual(len([line for line in self.lines if "was removed" in line]), 1)

    def test_node_reports_its_own_removal_once(self):
        links, membership = self.start_links(self.removed)
        membership.poll()
        self.change("remove", self.removed.node)
        for _ in range(3):
            membership.poll()
        self.assertEqual(self.lines, [f"this node, {self.removed.node}, was removed from the cluster: you can stop it"])
        self.assertEqual(len(links.dialers), 4)

    def test_membership_is_known_after_restart(self):
        self.dialled()
        self.change("add_learner", 4)
        self.change("remove", 4)
        self.change("remove", self.removed.node)

        node = self.leader.node
        self.cluster.kill(node)
        self.cluster.kill(self.remaining.node)
        self.cluster.restart(node)
        self.links, self.membership = self.start_links(self.cluster[node], 1, 2, 3)
        self.assertEqual(len(self.dialled()), 4, "the log is not applied")

        self.cluster.restart(self.remaining.node)
        self.cluster.elect()
        self.cluster.run(1)
        self.membership.poll()
        self.assertNotIn(self.removed.node, self.dialled())
        self.assertIn(5, self.dialled())

    def test_joining_node_drops_no_peers(self):
        links, membership = self.start_links(self.cluster[4], 1, 2, 3)
        membership.poll()
        self.assertEqual(len(links.dialers), 4)
        self.assertEqual(self.lines, [])
