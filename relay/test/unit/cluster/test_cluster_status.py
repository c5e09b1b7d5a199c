"""Tests for the health verdict that ``cluster.status`` reports."""

from __future__ import annotations

from typing import Any

from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema.base import Missing
from relay.admin.schema.cluster import ClusterShown, GroupSeen, NodeSeen
from relay.admin.schema.status import BEHIND_MAX, ClusterStatus, View
from relay.cli.cluster_status import lines

NODES = ("1", "2", "3")


def view(node: str, link: dict[str, Any] | None = None, **slots: Any) -> View:
    """Of a node that is well, but for its ``link`` to node 3 and its group of ``slots``."""
    seen = [
        NodeSeen(node=each, up=True, here=each == node, member="voter", address=f"tcp:n{each}:1", round_trip_us=400)
        for each in NODES
    ]
    seen[2] = structs.replace(seen[2], **(link or {}))
    keys = GroupSeen(group=1, leader="1", committed=5000, applied=5000, voters=NODES)
    groups = (keys, structs.replace(keys, group=2, slots=256, **slots))
    return View(node=node, sees=ClusterShown(by="cluster", nodes=tuple(seen), groups=groups))


def status(first: View, *missing: Missing) -> ClusterStatus:
    """With two nodes that are well."""
    return ClusterStatus(views=(first, view("2"), view("3")), missing=missing).finalized()


class Verdicts(SynchronousTestCase):
    """One node's view is enough for a trouble."""

    def troubled(self, found: ClusterStatus, *parts: str) -> None:
        """There is one sentence for each of ``parts``."""
        self.assertFalse(found.well)
        self.assertEqual(len(found.troubles), len(parts), found.troubles)
        for part, trouble in zip(parts, found.troubles, strict=True):
            self.assertIn(part, trouble)

    def test_healthy_cluster_is_reported_well(self):
        """Also with entries on their way, and with leaves, which have no address of each other."""
        for first in (view("1"), view("1", applied=5000 - BEHIND_MAX), view("1", {"via": ("2",), "address": ""})):
            self.assertTrue(status(first).well)
        self.assertEqual(list(lines(status(view("1"))))[-1], "all is well")

    def test_replaced_voter_is_reported(self):
        """A group of slots that counts it, on one node only, or as one that is on its way out."""
        self.troubled(status(view("1", voters=(*NODES, "9"))), "group 2 on node 1 still counts node 9")
        self.troubled(status(view("1", outgoing=("1", "2", "9"))), "still counts node 9")
        self.troubled(status(view("1", voters=("1", "2", "9"))), "still counts node 9", "does not count the voter 3")

    def test_unhealthy_groups_are_reported(self):
        """No leader, no snapshot, too far behind, not there at all."""
        self.troubled(status(view("1", leader="")), "group 2 on node 1 has no leader")
        self.troubled(status(view("1", voters=())), "is waiting for its first snapshot")
        self.troubled(status(view("1", applied=0)), "node 1 is 5000 entries behind in group 2")
        sees = view("1").sees
        self.troubled(status(View(node="1", sees=structs.replace(sees, groups=sees.groups[:1]))), "the groups 2 yet")
        self.troubled(status(View(node="1", sees=structs.replace(sees, groups=(), begun=False))), "not bootstrapped")

    def test_lost_links_are_reported(self):
        """A link that is lost, also where messages go round it; a node that does not answer."""
        self.troubled(status(view("1", {"up": False})), "node 1 does not reach node 3")
        detour = status(view("1", {"via": ("2",)}), Missing(node="4", why="no link"))
        self.troubled(detour, "node 4 does not answer: no link", "messages go through 2")
        text = "\n".join(lines(detour))
        self.assertIn("0.4 ms via 2", text)
        self.assertNotIn("all is well", text)
