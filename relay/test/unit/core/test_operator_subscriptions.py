"""Tests that an operator's subscription is answered only when publications from every node reach the session."""

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.routing.peer_rpc import PeerRpc
from relay.core.channels.memberships import SessionSubscription
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.wire import kinds

OPERATOR_NODE = 1
PUBLISHER_NODE = 3


class AnsweredSubscriptionTestsMixin:
    def setUp(self):
        self.cluster = MessageCluster(3)
        for node, core in self.cluster.cores.items():
            requests = PeerRpc(self.cluster.messages[node], core.hub.wheel)
            core.add_collaborators(peer_requests=requests)
            core.sessions.memberships.serve(requests)
        self.memberships = self.cluster.cores[OPERATOR_NODE].sessions.memberships
        self.ann = self.cluster.connect(self.user_node, "ann")
        self.publisher = self.cluster.connect(PUBLISHER_NODE, "bob")

    def assert_gets_next_publication(self, subscribing):
        """The publisher's node is the last to hear from Ann's, and publishes as soon as the operator has an answer."""
        slow_link = self.cluster.transports[self.user_node]
        slow_link.held.add(PUBLISHER_NODE)
        answer = Deferred.fromCoroutine(subscribing)
        answer.addCallback(lambda _: self.publisher.send(kinds.PUBLISH, "news", "hello"))
        self.cluster.settle(0.05)
        slow_link.held.clear()
        slow_link.carry(PUBLISHER_NODE)
        self.cluster.settle(0.05)
        self.successResultOf(answer)
        self.assertIn(kinds.EVENT, [message.kind for message in self.ann.inbox])

    def test_one_session(self):
        request = SessionSubscription("default", "ann", "news", "", self.ann.connection.session.id, 0)
        self.assert_gets_next_publication(self.memberships.subscribe_sessions(request))

    def test_membership(self):
        self.assert_gets_next_publication(self.memberships.change("default", "ann", "news", ""))


class SameNodeTests(AnsweredSubscriptionTestsMixin, SynchronousTestCase):
    user_node = OPERATOR_NODE


class OtherNodeTests(AnsweredSubscriptionTestsMixin, SynchronousTestCase):
    user_node = 2
