"""Tests for the health verdict that ``cluster.status`` reports."""

from __future__ import annotations

from typing import Any

from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema.base import Missing
from relay.admin.schema.cluster import ClusterShown, GroupSeen, NodeSeen
from relay.admin.schema.node import NodeProblem
from relay.admin.schema.status import BEHIND_MAX, ClusterStatus, NodeHealth, View
from relay.cli.cluster_status import lines

NODES = ("1", "2", "3")


def view(node: str, link: dict[str, Any] | None = None, **slots: Any) -> View:
    """Return a healthy node's view, with overrides for its ``link`` to node 3 and its group of ``slots``."""
    peers = [
        NodeSeen(node=peer, up=True, here=peer == node, member="voter", address=f"tcp:n{peer}:1", round_trip_us=400)
        for peer in NODES
    ]
    peers[2] = structs.replace(peers[2], **(link or {}))
    keys = GroupSeen(group=1, leader="1", committed=5000, applied=5000, voters=NODES)
    groups = (keys, structs.replace(keys, group=2, slots=256, **slots))
    return View(node=node, sees=ClusterShown(by="cluster", nodes=tuple(peers), groups=groups))


def status(first: View, *missing: Missing) -> ClusterStatus:
    """Combine ``first`` with the views of two healthy nodes."""
    return ClusterStatus(views=(first, view("2"), view("3")), missing=missing).finalized()


class HealthTests(SynchronousTestCase):
    def assert_problems(self, report: ClusterStatus, *parts: str) -> None:
        """Assert that exactly one problem is reported for each of ``parts``."""
        self.assertFalse(report.well)
        self.assertEqual(len(report.troubles), len(parts), report.troubles)
        for part, trouble in zip(parts, report.troubles, strict=True):
            self.assertIn(part, trouble)

    def test_healthy_cluster_is_reported_well(self):
        """Neither a small lag nor an indirect route between two leaves is a problem."""
        for first in (view("1"), view("1", applied=5000 - BEHIND_MAX), view("1", {"via": ("2",), "address": ""})):
            self.assertTrue(status(first).well)
        self.assertEqual(list(lines(status(view("1"))))[-1], "all is well")

    def test_replaced_voter_is_reported(self):
        self.assert_problems(status(view("1", voters=(*NODES, "9"))), "group 2 on node 1 still counts node 9")
        self.assert_problems(status(view("1", outgoing=("1", "2", "9"))), "still counts node 9")
        self.assert_problems(
            status(view("1", voters=("1", "2", "9"))), "still counts node 9", "does not count the voter 3"
        )

    def test_unhealthy_groups_are_reported(self):
        self.assert_problems(status(view("1", leader="")), "group 2 on node 1 has no leader")
        self.assert_problems(status(view("1", voters=())), "is waiting for its first snapshot")
        self.assert_problems(status(view("1", applied=0)), "node 1 is 5000 entries behind in group 2")
        sees = view("1").sees
        self.assert_problems(
            status(View(node="1", sees=structs.replace(sees, groups=sees.groups[:1]))), "the groups 2 yet"
        )
        self.assert_problems(
            status(View(node="1", sees=structs.replace(sees, groups=(), begun=False))), "not bootstrapped"
        )

    def test_problem_of_a_group_begins_with_its_effect_on_users(self):
        for fault, effect in (
            ({"leader": ""}, "some durable messages and jobs may be delayed or refused"),
            ({"leader": "", "key_group": "carts"}, "requests for the key group carts may be delayed or refused"),
            ({"applied": 0}, "some durable messages and jobs may be delayed"),
            ({"voters": ()}, "writes may stop if a node fails now"),
            ({"voters": ("1", "2", "9")}, "writes may stop if a node fails now"),
        ):
            troubles = status(view("1", **fault)).troubles
            self.assertEqual({trouble.partition(":")[0] for trouble in troubles}, {effect})

    def test_nodes_on_redis_are_called_by_name(self):
        overload = NodeProblem(kind="overload", message="the node is overloaded")
        first = View(node="17", sees=ClusterShown(by="redis"), health=NodeHealth(name="web-a", problems=(overload,)))
        links = (NodeSeen(node="17", up=True),)
        second = View(node="23", sees=ClusterShown(by="redis", nodes=links), health=NodeHealth(name="web-b"))
        self.assert_problems(
            ClusterStatus(views=(first, second)).finalized(),
            "node web-a (17): the node is overloaded",
            "node web-a (17) does not reach node web-b (23)",
        )

    def test_lost_links_are_reported(self):
        self.assert_problems(status(view("1", {"up": False})), "node 1 does not reach node 3")
        detour = status(view("1", {"via": ("2",)}), Missing(node="4", why="no link"))
        self.assert_problems(detour, "node 4 does not answer: no link", "messages go through 2")
        text = "\n".join(lines(detour))
        self.assertIn("0.4 ms via 2", text)
        self.assertNotIn("all is well", text)
