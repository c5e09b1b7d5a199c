"""A base test case for providers that compete for a procedure."""

import attrs
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Timing
from relay.errors import Conflict
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.migration import MigratingClient
from relay.wire import kinds

STARTING_NODE = 4


class ProviderCase(SynchronousTestCase):
    """Three nodes, and a fourth that does not serve the requests yet. The new session is on ``new_node``."""

    def setUp(self):
        self.cluster = MessageCluster(4, Config(timing=Timing(resume_window_s=30)))
        for node, core in self.cluster.cores.items():
            requests = self.cluster.messages[node].requests
            if node != STARTING_NODE:
                core.add_collaborators(peer_requests=requests)
                core.router.takeover.serve(requests)

    def connect(self, node, user="shop", realm="default", **identity):
        client = MigratingClient(self.cluster, node, user, realm=realm)
        client.session = client.client.connection.session
        client.session.identity = attrs.evolve(client.session.identity, **identity)
        return client

    def register(self, client, policy="single", wait_s=0.1):
        """Return the code of the error, or None if the registration succeeds."""
        seq = client.client.send(kinds.REGISTER, "price", {"policy": policy})
        self.cluster.settle(wait_s)
        return client.client.reply_to(seq).get(kinds.ERROR_CODE)

    def provide(self, node=1, policy="single", **identity):
        client = self.connect(node, **identity)
        self.assertIsNone(self.register(client, policy))
        return client

    def leave_provider(self, node=1, policy="single", **identity):
        client = self.provide(node, policy, **identity)
        client.disconnect()
        return client

    def assert_refused(self, old, policy="single", wait_s=0.1, **identity):
        self.assertEqual(self.register(self.connect(self.new_node, **identity), policy, wait_s), Conflict.code)
        self.assertIn("price", old.session.registrations)
