"""Tests that an operator's subscription is answered only when publications from every node reach the session."""

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.core.channels.memberships import SessionSubscription
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.wire import kinds

OPERATOR_NODE = 1
PUBLISHER_NODE = 3
ANSWER_S = 0.5


class AnsweredSubscriptionTestsMixin:
    def setUp(self):
        self.cluster = MessageCluster(3, answer_s=ANSWER_S, ack_wait_s=2 * ANSWER_S)
        for node, core in self.cluster.cores.items():
            requests = self.cluster.messages[node].requests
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

    def test_silent_node_does_not_fail_the_subscription_of_one_session(self):
        self.cluster.transports[self.user_node].held.add(PUBLISHER_NODE)
        request = SessionSubscription("default", "ann", "news", "", self.ann.connection.session.id, 0)
        answer = Deferred.fromCoroutine(self.memberships.subscribe_sessions(request))
        self.cluster.settle(3 * ANSWER_S)
        self.assertTrue(self.successResultOf(answer))


class SameNodeTests(AnsweredSubscriptionTestsMixin, SynchronousTestCase):
    user_node = OPERATOR_NODE

    def test_membership_waits_for_an_announcement_that_the_requests_overtake(self):
        """Where names are announced through a shared table, the replies of the other nodes say nothing about it."""
        waiting = []
        self.patch(self.cluster.cores[OPERATOR_NODE].hub.remote_nodes, "when_announced", waiting.append)
        answer = Deferred.fromCoroutine(self.memberships.change("default", "ann", "news", ""))
        self.cluster.settle(0.1)
        self.assertNoResult(answer)

        for announced in waiting:
            announced()
        self.cluster.settle(0.1)
        self.successResultOf(answer)


class OtherNodeTests(AnsweredSubscriptionTestsMixin, SynchronousTestCase):
    user_node = 2

    def test_unsubscription_does_not_wait_for_the_routes(self):
        Deferred.fromCoroutine(self.memberships.change("default", "ann", "news", ""))
        self.cluster.settle(0.05)
        self.cluster.transports[self.user_node].held.add(PUBLISHER_NODE)
        answer = Deferred.fromCoroutine(self.memberships.change("default", "ann", "news", None))
        self.cluster.settle(0.05)
        self.successResultOf(answer)
