"""A join that the node ends while its reply waits for other nodes must not be confirmed."""

from relay import errors
from relay.core.realm import procedure_key
from relay.test.support.clusters.message_cases import CallTestCase
from relay.test.support.clusters.queue_case import QueueClusterCase
from relay.wire import kinds

REASON = errors.Denied("the permission is gone")


class SubscriptionAndRegistrationTests(CallTestCase):
    def setUp(self):
        super().setUp()
        self.core = self.all.cores[1]

    def assert_responses(self, codes_by_seq):
        self.all.settle()
        self.assertEqual({seq: self.code(self.ann.reply_to(seq)) for seq in codes_by_seq}, codes_by_seq)
        self.assertIsNone(self.session.pending_joins)

    def test_revoked_subscription_fails(self):
        for name in ("news", "news.*", "$group.readers.news"):
            seq = self.ann.send(kinds.SUBSCRIBE, name)
            self.core.router.channels.revoke(self.session, name, REASON)
            self.assert_responses({seq: REASON.code})

    def test_revoked_registration_fails(self):
        seq = self.ann.send(kinds.REGISTER, "add")
        self.core.sessions.rights.end_registration(self.session, procedure_key("add", ""), REASON)
        self.assert_responses({seq: REASON.code})

    def test_join_after_the_revocation_succeeds(self):
        first = self.ann.send(kinds.SUBSCRIBE, "news.*")
        self.core.router.channels.revoke(self.session, "news.*", REASON)
        second = self.ann.send(kinds.SUBSCRIBE, "news.*")
        self.assert_responses({first: REASON.code, second: None})

    def test_join_that_the_client_leaves_at_once_succeeds(self):
        join = self.ann.send(kinds.SUBSCRIBE, "news.*")
        leave = self.ann.send(kinds.UNSUBSCRIBE, "news.*")
        self.assert_responses({join: None, leave: None})


class ConsumerTests(QueueClusterCase):
    def test_revoked_consumer_fails(self):
        worker = self.connect(2)
        session = worker.connection.session
        seq = worker.send(kinds.CONSUME, "jobs", credits=1)
        self.cluster.nodes[2].core.sessions.rights.end_consumer(session, "jobs", REASON)
        self.cluster.run()
        self.assertEqual(worker.reply_to(seq).get(kinds.ERROR_CODE), REASON.code)
        self.assertIsNone(session.pending_joins)
