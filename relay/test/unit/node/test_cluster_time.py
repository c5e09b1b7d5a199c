"""Tests that a node's services use the cluster's time when the system clock is days ahead of it."""

import time

from twisted.internet.defer import Deferred, succeed
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.clock import ClusterClock
from relay.config import Config
from relay.config.cluster import Cluster
from relay.core.auth.revocations import Revocation
from relay.core.identity import Identity
from relay.core.permissions import Permissions, Permit
from relay.errors import Unauthenticated
from relay.interfaces.records import HistoryAppend, HistoryQuery, Retention
from relay.node import auth, core
from relay.node.service import NodeServices
from relay.node.storage import StorageService
from relay.test.support.fixtures.core import Core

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
        self.successResultOf(Deferred.fromCoroutine(revocations.add(revocation, 10)))
        identity = Identity("ann", "default", Permissions(Permit()), "jwt", token_id="t")
        self.assertRaises(Unauthenticated, revocations.check, identity)

    def test_shared_in_memory_history_expires_by_the_time_of_the_cluster(self):
        history = self.node[StorageService].stores.transferable_history(self.node[core.CoreService].hub.wall)
        now_ms, day = self.now_s * 1000, Retention(age_ms_max=DAY_S * 1000)
        history.append([HistoryAppend("r", "c", b"x", now_ms, day, now_ms + 60_000)], lambda batch: None)
        pages = []
        for _ in range(2):
            history.read(HistoryQuery("r", "c", limit=10), pages.append)
            self.now_s += 61
        self.assertEqual([len(page.publications) for page in pages], [1, 0])

    def test_shared_in_memory_history_waits_for_the_time_of_the_cluster(self):
        clock, stamp_ms = self.node[core.CoreService].cluster_clock, self.now_s * 1000
        history = self.node[StorageService].stores.transferable_history(clock.confirmed)
        day = Retention(age_ms_max=DAY_S * 1000)
        history.append([HistoryAppend("r", "c", b"x", stamp_ms, day, stamp_ms + 60_000)], lambda batch: None)
        self.now_s += 3 * DAY_S
        pages = []
        for voters in ((1, 2, 3), (1,)):  # first no other voter has been heard, then this node is the majority
            clock.compare(voters)
            history.sweep()
            history.read(HistoryQuery("r", "c", limit=10), pages.append)
        self.assertEqual([len(page.publications) for page in pages], [1, 0])
