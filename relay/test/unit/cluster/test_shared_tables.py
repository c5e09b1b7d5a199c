"""Tests for the tables that are replicated to every node, using real Raft groups in memory."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.cluster.coordination.kv_client import KeyValueClient
from relay.cluster.coordination.shared_tables import ReplicatedTables, row_key
from relay.cluster.kv.machine import KeyValueMachine
from relay.config import Config
from relay.config.auth import EVERYTHING, Auth
from relay.core.auth.revocations import Revocation, Revocations
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.errors import Unauthenticated, Unavailable
from relay.interfaces import ISharedTables
from relay.node.cluster.shared_tables import SharedTableSync
from relay.test.support.clusters import group_cluster
from relay.test.support.fixtures.core import Core
from relay.wire import kinds


class SharedTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(group_cluster, "ListMachine", KeyValueMachine)
        self.cluster = group_cluster.GroupCluster()
        self.cores: dict[int, Core] = {}
        self.revocations: dict[int, Revocations] = {}
        self.shared: dict[int, ReplicatedTables] = {}
        for node in (1, 2, 3):
            self.attach_core(node)
        self.leader = self.cluster.elect().node

    def attach_core(self, node: int) -> None:
        """Create the core and the replicated tables of a node that has just started."""
        member = self.cluster[node]
        machine: Any = member.machines[1]
        clock = self.cluster.clock_of(member)
        core = self.cores[node] = Core()
        directory = Path(self.mktemp())
        directory.mkdir()
        self.revocations[node] = Revocations(directory, core.hub.unix_time, maybeDeferred)
        shared = self.shared[node] = ReplicatedTables(
            clock, SharedTableSync(core.hub, core.sessions, self.revocations[node]).tables
        )
        core.add_collaborators(shared_tables=shared)
        shared.start(KeyValueClient(machine, member.group(), clock, write_timeout_s=2.0))

    def wait(self, coroutine: Any) -> Any:
        """Run the cluster until ``coroutine`` finishes, and return its result or Failure."""
        results: list[Any] = []
        Deferred.fromCoroutine(coroutine).addBoth(results.append)
        self.cluster.until(lambda: results)
        return results[0]

    def members(self, node: int, user: str = "ann") -> dict[str, str]:
        """The memberships of a user, as a node knows them."""
        session: Any = SimpleNamespace(realm=SimpleNamespace(name="default"), user=user)
        return dict(self.cores[node].sessions.memberships.of(session))

    def until_members(self, expected: dict[str, str]) -> None:
        """Wait until Ann's memberships are ``expected`` on every node."""
        self.cluster.until(lambda: all(self.members(node) == expected for node in self.cores))

    def test_memberships_replicate_to_all_nodes(self) -> None:
        verifyObject(ISharedTables, self.shared[1])
        self.cores[1].node.subscribe_user("default", "ann", "news", "editor")
        self.until_members({"news": "editor"})

        self.cluster.kill(2)
        self.cluster.restart(2)
        self.attach_core(2)
        self.until_members({"news": "editor"})

        self.assertTrue(self.cores[3].node.unsubscribe_user("default", "ann", "news"))
        self.until_members({})

    def test_membership_replicates_once_majority_returns(self) -> None:
        others = [node for node in (1, 2, 3) if node != self.leader]
        for node in others:
            self.cluster.cut(node, self.leader)

        access = self.cores[self.leader].node
        access.subscribe_user("default", "ann", "news")
        access.subscribe_user("default", "ann", "old")
        access.unsubscribe_user("default", "ann", "old")
        self.assertEqual(self.members(self.leader), {"news": ""})
        self.cluster.run(5)
        self.assertEqual(self.members(others[0]), {})

        for other in others:
            self.cluster.restore_link(other, self.leader)
        self.until_members({"news": ""})

    def test_revocation_applies_on_all_nodes(self) -> None:
        identity = Identity("ann", "default", permissions_for(EVERYTHING, "ann"), "jwt", token_id="t1")
        unaffected = [core.connect("bob") for core in self.cores.values()]
        for core in self.cores.values():
            core.identify = lambda hello, peer: identity
        guests = [core.connect() for core in self.cores.values()]

        revocation = msgspec.json.encode(Revocation(realm="default", token="t1"))
        self.assertIsNone(self.wait(self.shared[1].put("revoked", "t1", revocation)))
        self.cluster.until(lambda: all(guest.peer.closed == kinds.REVOKED for guest in guests))
        self.assertEqual([guest.peer.closed for guest in unaffected], [None, None, None])
        for revocations in self.revocations.values():
            self.assertRaises(Unauthenticated, revocations.check, identity)

    def test_revoked_subscription_token_ends_subscriptions_everywhere(self) -> None:
        identity = Identity("ann", "default", permissions_for(EVERYTHING, "ann"), "jwt", token_id="t1", channel="a")
        guests = [core.connect("ann") for core in self.cores.values()]
        for guest, (node, core) in zip(guests, self.cores.items(), strict=True):
            core.identify = lambda hello, peer: identity
            core.sessions.rights.reviewers[""] = lambda token, node=node: self.revocations[node].check(token) or token
            self.assertEqual(guest.reply_to(guest.send(kinds.SUBSCRIBE, "a", {"token": "t"})).kind, kinds.REPLY)

        revocation = msgspec.json.encode(Revocation(realm="default", token="t1"))
        self.assertIsNone(self.wait(self.shared[1].put("revoked", "t1", revocation)))
        self.cluster.until(lambda: all(guest.inbox[-1].kind == kinds.UNSUBSCRIBE for guest in guests))
        self.assertEqual(
            [(client.inbox[-1].kind, client.peer.closed) for client in guests], [(kinds.UNSUBSCRIBE, None)] * 3
        )

    def store_logout(self, user, age_s):
        """Replicate a logout, and return the name of its row."""
        logout = Revocation.of_user("default", user, self.cores[1].hub.unix_time() - age_s, is_logout=True)
        self.wait(self.shared[1].put("revoked", logout.row_name, msgspec.json.encode(logout)))
        return logout.row_name

    def has_revocation_row(self, name):
        return self.cluster[1].machines[1].state.keys.get(row_key("revoked", name)) is not None

    def test_evicted_logout_is_deleted_from_the_table(self):
        for core in self.cores.values():
            core.hub.reconfigure(Config(auth=Auth(revocations_max=1, logout_s_min=60)))
        old_row = self.store_logout("ann", age_s=100)
        self.store_logout("bob", age_s=0)
        self.cluster.run(2)
        self.assertFalse(self.has_revocation_row(old_row))
        self.assertEqual([revocation.user for revocation in self.revocations[3]], ["bob"])

    def test_late_eviction_does_not_delete_a_new_logout(self):
        row = self.store_logout("ann", age_s=0)
        self.shared[2].want("revoked", row, None)
        self.cluster.run(2)
        self.assertTrue(self.has_revocation_row(row))

    def test_writes_wait_until_cluster_starts(self) -> None:
        member: Any = self.cluster[1]
        clock = self.cluster.clock_of(member)
        shared = ReplicatedTables(clock, {})
        self.wait(shared.put("members", "x", b"z")).trap(Unavailable)
        shared.want("members", "n", msgspec.json.encode(("default", "ann", "late", "")))
        shared.start(KeyValueClient(member.machines[1], member.group(), clock))
        self.cluster.until(lambda: self.members(3) == {"late": ""})
