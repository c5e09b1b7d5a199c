"""Tests for the tables that are replicated to every node, using real Raft groups in memory."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.config import Config
from relay.config.auth import EVERYTHING, Auth
from relay.config.schedules import Schedule
from relay.core.auth.revocation_entries import Key, Revocation
from relay.core.auth.revocation_sync import SWEEP_S, RevocationSync
from relay.core.auth.revocations import Revocations
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.errors import Unauthenticated, Unavailable
from relay.interfaces import ISharedTables
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.shared_tables import ReplicatedTables, row_key
from relay.node.shared_tables import SharedTableSync
from relay.test.support.clusters import group_cluster
from relay.test.support.fixtures.core import Core
from relay.wire import kinds


class SharedTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(group_cluster, "ListMachine", KeyValueMachine)
        self.cluster = group_cluster.GroupCluster()
        self.cores: dict[int, Core] = {}
        self.revocations: dict[int, Revocations] = {}
        self.syncs = {}
        self.polled_s = 0.0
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
        self.syncs[node] = RevocationSync(core.hub, core.sessions, self.revocations[node])
        table_sync = SharedTableSync(core.sessions, self.syncs[node], core.router.queues.schedules)
        shared = self.shared[node] = ReplicatedTables(clock, table_sync.tables, table_sync.mark_damaged)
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

    def test_node_learns_since_when_a_schedule_exists(self) -> None:
        schedule = Schedule(name="clean", cron="@hourly", queue="jobs")
        for node, now_s in ((1, 100.0), (2, 200.0)):
            records = self.cores[node].router.queues.schedules.records
            records.update([schedule], now_s)
            self.wait(self.shared[node].synchronize())
            records.share(self.shared[node], [schedule])
            self.wait(self.shared[node].put("other", "row", b""))  # It is committed after the background write.
            self.assertEqual(records.since_s("clean"), 100.0)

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

    def test_damaged_revocation_refuses_only_its_subject_until_it_is_replaced(self) -> None:
        ann = Identity("ann", "default", permissions_for(EVERYTHING, "ann"), "jwt", token_id="t1")
        bob = Identity("bob", "default", permissions_for(EVERYTHING, "bob"), "jwt", token_id="t2")
        user = Key("default", user="ann")
        for key in (Key("default", token="t1"), Key("", token="t1"), user, user.bucket_key()):
            self.wait(self.shared[1].put("revoked", key.row_name, b"damaged"))
            self.wait(self.shared[2].synchronize())
            self.assertRaises(Unauthenticated, self.revocations[2].check, ann)
            self.revocations[2].check(bob)

            self.wait(self.shared[1].put("revoked", key.row_name, None))
            self.wait(self.shared[2].synchronize())
            self.revocations[2].check(ann)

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

    def logout(self, user, age_s=0):
        time = self.cores[1].hub.unix_time() - age_s
        return Revocation.of_user("default", user, time, revoked_at=time)

    def stored_row(self, key):
        pair = self.cluster[1].machines[1].state.keys.get(row_key("revoked", key.row_name))
        return pair and msgspec.json.decode(pair.value, type=Revocation)

    def maintain(self, rounds=3):
        for _ in range(rounds):
            self.polled_s += SWEEP_S
            for sync in self.syncs.values():
                sync.poll(self.polled_s)
            self.cluster.run(0.5)

    def connect_with_cookie(self, node, user):
        core = self.cores[node]
        identity = Identity(user, "default", permissions_for(EVERYTHING, user), "http", authenticated_at=1.0)
        core.identify = lambda hello, peer: identity
        core.sessions.rights.reviewers[""] = lambda login: self.revocations[node].check(login) or login
        return core.connect()

    def test_row_alone_closes_a_cookie_session(self):
        page = self.connect_with_cookie(3, "ann")
        self.wait(self.syncs[1].store(self.logout("ann")))
        self.cluster.run(1)
        self.assertEqual(page.peer.closed, kinds.REVOKED)

    def test_bucket_alone_closes_a_cookie_session(self):
        page = self.connect_with_cookie(3, "ann")
        logout = self.logout("ann")
        self.wait(self.syncs[1].store(Revocation.of_bucket(logout.key.bucket_key(), [logout])))
        self.cluster.run(1)
        self.cores[3].pass_time(1)
        self.assertEqual(page.peer.closed, kinds.REVOKED)

    def test_packed_logout_reaches_a_new_node(self):
        for core in self.cores.values():
            core.hub.reconfigure(Config(auth=Auth(revocations_max=1, logout_s_min=60)))
        old = self.logout("ann", age_s=100)
        self.wait(self.syncs[1].store(old))
        self.wait(self.syncs[1].store(self.logout("bob")))
        self.maintain()
        self.assertIsNone(self.stored_row(old.key))

        self.cluster.kill(2)
        self.cluster.restart(2)
        self.attach_core(2)
        self.cluster.run(3)
        self.assertTrue(old.is_packed_in(self.revocations[2].get(old.key.bucket_key())))

    def test_row_stays_until_its_bucket_is_stored(self):
        logout = self.logout("ann")
        self.wait(self.syncs[1].store(logout))
        self.revocations[1].apply(Revocation.of_bucket(logout.key.bucket_key(), [logout]))
        del self.syncs[2], self.syncs[3]
        self.maintain()
        self.assertEqual(self.stored_row(logout.key), logout)

    def test_deleted_row_is_restored(self):
        logout = self.logout("ann")
        self.wait(self.syncs[1].store(logout))
        self.maintain()
        self.wait(self.shared[2].put("revoked", logout.key.row_name, None))
        self.maintain()
        self.assertEqual(self.stored_row(logout.key), logout)

    def test_row_that_was_overwritten_with_an_older_entry_is_restored(self):
        logout = self.logout("ann")
        self.wait(self.syncs[1].store(logout))
        self.maintain()
        self.wait(self.shared[2].put("revoked", logout.key.row_name, msgspec.json.encode(self.logout("ann", age_s=9))))
        self.maintain()
        self.assertEqual(self.stored_row(logout.key), logout)

    def test_expired_row_is_deleted_without_a_restart(self):
        revocation = Revocation(realm="default", token="t", until=int(self.cores[1].hub.unix_time()) + 60)
        self.wait(self.syncs[1].store(revocation))
        self.maintain()
        for core in self.cores.values():
            core.wall_offset_s += 61
        self.maintain()
        self.assertIsNone(self.stored_row(revocation.key))

    def test_one_wrong_clock_does_not_delete_a_revocation(self):
        revocation = Revocation(realm="default", token="t", until=int(self.cores[1].hub.unix_time()) + 60)
        self.wait(self.syncs[1].store(revocation))
        self.cores[3].wall_offset_s += 7200
        self.maintain()
        del self.syncs[3]
        self.maintain()
        self.assertEqual(self.stored_row(revocation.key), revocation)

    def test_writes_wait_until_cluster_starts(self) -> None:
        member: Any = self.cluster[1]
        clock = self.cluster.clock_of(member)
        shared = ReplicatedTables(clock, {})
        self.wait(shared.put("members", "x", b"z")).trap(Unavailable)
        shared.want("members", "n", msgspec.json.encode(("default", "ann", "late", "")))
        shared.start(KeyValueClient(member.machines[1], member.group(), clock))
        self.cluster.until(lambda: self.members(3) == {"late": ""})
