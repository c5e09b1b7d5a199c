"""A base class for the tests that compare one node with the model of access."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.access.comparison import Search


class ModelCase(SynchronousTestCase):
    def setUp(self):
        nodes = self.create_nodes()
        self.addCleanup(nodes.close)
        self.search = Search(nodes)

    def assert_exercised(self, *questions):
        for question in questions:
            self.assertIn((question, "allowed"), self.search.counts)
            self.assertIn((question, "refused"), self.search.counts)
