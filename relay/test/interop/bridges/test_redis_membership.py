"""Tests that a process whose links were interrupted distrusts what it knows until it has joined again."""

from types import SimpleNamespace

from twisted.internet import reactor

from relay.node.redis.membership import Membership
from relay.node.redis.readiness import Readiness
from relay.redis.state.roster import Roster
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.redis import RedisTestCase


class InterruptionTests(RedisTestCase):
    """The roster is in a real Redis, and the interruption of the links is simulated."""

    async def setUp(self):
        client = await self.connected(self.server().address, silent_s=60)
        roster = Roster(client, "relay:0", "process", 1, reactor)
        self.readiness = Readiness(self.read_revocations, lambda: True, 60, reactor)
        self.links = SimpleNamespace(on_interrupted=[], is_working=True)
        exchange = MessageCluster(1).messages[1]
        self.membership = Membership(
            roster, [client], self.links, exchange, self.readiness, reactor, meeting_s=1, takes_work=False
        )
        for part in (roster.poller, self.readiness.poller, self.membership):
            part.start()
            self.addCleanup(part.stop)
        await self.until(lambda: self.membership.has_joined)

    async def read_revocations(self):
        """Succeed at once."""

    def interrupt_links(self):
        self.links.is_working = False
        for callback in self.links.on_interrupted:
            callback()

    def test_process_has_to_join_again(self):
        self.interrupt_links()
        self.assertFalse(self.membership.has_joined)

    def test_revocations_have_to_be_read_again(self):
        self.readiness.poller.stop()
        self.interrupt_links()
        self.assertFalse(self.readiness.has_read_since_absence())
