"""Tests that the HTTP bridges of all processes accept each signature once."""

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth import used_signatures
from relay.core.auth.used_signatures import Signature, UsedSignatures
from relay.test.support.clusters.message_cluster import MessageCluster


def signature(signed_at, key="shop"):
    return Signature(key, b"%d" % signed_at, float(signed_at), 0.0)


class UsedSignaturesTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = MessageCluster(2)
        self.first, self.second = (UsedSignatures(self.cluster.messages[node].requests, lambda: 0.0) for node in (1, 2))

    def use(self, *attempts):
        """Make the attempts at the same moment, and return which are accepted."""
        results = [Deferred.fromCoroutine(process.use(used)) for process, used in attempts]
        self.cluster.settle()
        return [self.successResultOf(result) for result in results]

    def test_every_process_refuses_a_repetition(self):
        self.assertEqual(self.use((self.first, signature(1)), (self.second, signature(2))), [True, True])
        self.assertEqual(self.use((self.first, signature(1)), (self.second, signature(1))), [False, False])

    def test_two_processes_do_not_both_accept_it(self):
        self.assertIn(False, self.use((self.first, signature(1)), (self.second, signature(1))))

    def test_forgotten_signature_stays_refused_for_its_own_key(self):
        self.patch(used_signatures, "SIGNATURES_MAX", 2)
        self.assertEqual(self.use(*[(self.first, signature(time)) for time in (1, 2, 3)]), [True] * 3)
        self.assertEqual(self.use((self.first, signature(1)), (self.first, signature(1, "till"))), [False, True])
