"""Tests that a node's services use the cluster's time when the system clock is days ahead of it."""

import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import succeed
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.clock import ClusterClock
from relay.config import Config
from relay.config.cluster import Cluster, ClusterPeer
from relay.core.auth.revocation_entries import Key, Revocation
from relay.core.auth.revocation_file import FILE
from relay.core.auth.revocation_sync import RevocationSync
from relay.core.auth.revocations import Revocations
from relay.core.identity import Identity
from relay.core.permissions import Permissions, Permit
from relay.errors import LimitExceeded, Unauthenticated
from relay.interfaces.records import HistoryAppend, HistoryQuery, LastValue, Retention
from relay.node import auth, core
from relay.node.cluster import deployment
from relay.node.service import NodeServices
from relay.node.storage import StorageService
from relay.test.support.fixtures.core import Core
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

DAY_S = 86_400


class ClusterTimeTests(SynchronousTestCase):
    def setUp(self):
        self.now_s = int(time.time()) - 3 * DAY_S
        self.patch(ClusterClock, "now", lambda clock: self.now_s)
        self.patch(auth, "deferToThreadPool", lambda reactor, pool, call, *arguments: succeed(None))
        config = Config(data=self.mktemp(), cluster=Cluster(node=1))
        self.node = NodeServices(config, Core().clock, [StorageService, core.CoreService, auth.AuthService])

    def test_revocation_lasts_as_long_as_its_token(self):
        revocations = self.node[auth.AuthService].revocations
        revocation = Revocation(realm="default", token="t", until=self.now_s + 60)
        revocations.apply(revocation)
        identity = Identity("ann", "default", Permissions(Permit()), "jwt", token_id="t")
        self.assertRaises(Unauthenticated, revocations.check, identity)

    def test_shared_in_memory_history_expires_by_the_time_of_the_cluster(self):
        history = self.node[StorageService].stores.transferable_history(self.node[core.CoreService].hub.unix_time)
        now_ms = self.now_s * 1000
        day = Retention(age_ms_max=DAY_S * 1000)
        history.append([HistoryAppend("r", "c", b"x", now_ms, day, now_ms + 60_000)], lambda batch: None)
        pages = []
        for _ in range(2):
            history.read(HistoryQuery("r", "c", limit=10), pages.append)
            self.now_s += 61
        self.assertEqual([len(page.publications) for page in pages], [1, 0])

    def test_shared_in_memory_history_waits_for_the_time_of_the_cluster(self):
        clock = self.node[core.CoreService].cluster_clock
        stamp_ms = self.now_s * 1000
        history = self.node[StorageService].stores.transferable_history(clock.confirmed_now)
        day = Retention(age_ms_max=DAY_S * 1000)
        history.append([HistoryAppend("r", "c", b"x", stamp_ms, day, stamp_ms + 60_000)], lambda batch: None)
        self.now_s += 3 * DAY_S
        pages = []
        for voters in ((1, 2, 3), (1,)):  # first no other voter has been heard, then this node is the majority
            clock.update_agreed_time(voters)
            history.sweep()
            history.read(HistoryQuery("r", "c", limit=10), pages.append)
        self.assertEqual([len(page.publications) for page in pages], [1, 0])


class StartUpTests(SynchronousTestCase):
    """Node 1 of three starts with a clock that is days ahead. Token "old" has expired, and token "live" has not."""

    def setUp(self):
        self.now_s = int(time.time()) - 3 * DAY_S
        self.monotonic_s = 0.0
        self.patch(deployment, "monotonic_with_suspend", lambda: self.monotonic_s)
        self.patch(auth, "deferToThreadPool", lambda reactor, pool, call, *arguments: succeed(call(*arguments)))
        self.rows = [
            Revocation(realm="default", token="old", until=self.now_s - 60),
            Revocation(realm="default", token="live", until=self.now_s + 60),
        ]
        self.data = Path(self.mktemp())
        self.data.mkdir()
        (self.data / FILE).write_bytes(b"".join(msgspec.json.encode(revocation) + b"\n" for revocation in self.rows))

    def start(self, nodes=(1, 2, 3)):
        peers = tuple(ClusterPeer(node=node_id, address=f"127.0.0.1:{7000 + node_id}") for node_id in nodes)
        config = Config(data=str(self.data), cluster=Cluster(node=1, peers=peers) if nodes else None)
        node = NodeServices(config, Core().clock, [StorageService, core.CoreService, auth.AuthService])
        self.core = node[core.CoreService]
        self.core.hub.shared_tables = None
        self.core.hub.peer_requests = None
        self.auth = node[auth.AuthService]
        self.clock = self.core.cluster_clock
        if len(nodes) > 1:
            self.clock.update_agreed_time(nodes)

    def hear_time_from_majority(self):
        for node in (2, 3):
            self.clock.handshake_received(node, [f"clock {self.now_s * 1000}"])

    def assert_kept(self, *tokens):
        self.auth.tick(0.0)
        in_memory = [revocation.token for revocation in self.auth.revocations]
        in_file = [msgspec.json.decode(line)["token"] for line in (self.data / FILE).read_bytes().split()]
        self.assertEqual(in_memory, list(tokens))
        self.assertEqual(in_file, list(tokens))

    def table_sync(self, revocations, count_max):
        """Return a ``RevocationSync`` that has received the rows, and the list of the rows that it deletes."""
        deleted = []
        hub = SimpleNamespace(
            clock=self.core.hub.clock,
            config=SimpleNamespace(auth=SimpleNamespace(revocations_max=count_max, logout_s_min=60)),
            shared_tables=SimpleNamespace(
                put=lambda table, name, value: succeed(deleted.append(name)), synchronize=lambda: succeed(None)
            ),
        )
        sync = RevocationSync(hub, self.core.sessions, revocations)
        for revocation in self.rows:
            sync.row_changed(msgspec.json.encode(revocation), None)
        return sync, deleted

    def test_revocations_are_kept_until_the_time_is_known(self):
        self.start()
        self.assert_kept("old", "live")
        identity = Identity("ann", "default", Permissions(Permit()), "jwt", token_id="live")
        self.assertRaises(Unauthenticated, self.auth.revocations.check, identity)
        self.assertRaises(LimitExceeded, self.auth.revocations.check_space, Key("default", token="new"), 2)

        self.hear_time_from_majority()
        self.assert_kept("live")
        self.assertRaises(Unauthenticated, self.auth.revocations.check, identity)

    def test_replicated_revocations_are_kept_until_the_time_is_known(self):
        (self.data / FILE).unlink()
        self.start()
        sync, deleted = self.table_sync(self.auth.revocations, count_max=1)
        self.assert_kept("old", "live")
        sync.poll(0)
        sync.poll(1)
        self.assertEqual(deleted, [])

        self.hear_time_from_majority()
        sync.poll(2)
        self.assertEqual(deleted, [self.rows[0].key.row_name])
        self.assert_kept("live")

    def test_other_workers_delete_no_rows_and_follow_the_table(self):
        self.start()
        revocations = Revocations(self.data, time.time, None, False, lambda: False)
        sync, deleted = self.table_sync(revocations, count_max=2)
        sync.poll(0)
        sync.poll(1)
        self.assertEqual((len(revocations), deleted), (2, []))
        sync.row_changed(None, msgspec.json.encode(self.rows[0]))
        self.assertEqual([revocation.token for revocation in revocations], ["live"])

    def test_own_clock_is_used_without_a_cluster(self):
        self.start(nodes=())
        self.assert_kept()

    def test_own_clock_is_used_in_a_single_node_cluster(self):
        self.start(nodes=(1,))
        self.assert_kept()

    def test_last_values_are_kept_until_the_time_is_known(self):
        self.start()
        stored = []
        deleted = []
        for revocation in self.rows:
            frame = encode_frame(Message(kinds.EVENT, revocation.token, b"x"))
            stored.append(LastValue("default", revocation.token, frame, at_ms=1, expires_ms=revocation.until * 1000))
        values = self.core.router.last_values
        self.patch(values.writer, "keep", lambda batch, done: deleted.extend(batch))
        values.apply_committed(stored)
        values.sweep()
        values.submit()
        self.assertEqual((values.count, deleted), (2, []))

        self.hear_time_from_majority()
        values.sweep()
        values.submit()
        self.assertEqual((values.count, [value.channel for value in deleted]), (1, ["old"]))
