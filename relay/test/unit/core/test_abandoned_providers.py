"""Tests that a client does not lose a procedure to its own earlier session, which still seems connected."""

from relay.errors import Conflict
from relay.test.support.clusters.migration import MigratingClient
from relay.test.support.clusters.providers import STARTING_NODE, ProviderCase
from relay.wire import kinds


class AbandonedProviderTests(ProviderCase):
    def connect(self, node, user="shop", instance="one"):
        client = MigratingClient(self.cluster, node, user, instance=instance)
        client.session = client.client.connection.session
        return client

    def assert_provider(self, winner, loser):
        self.assertIn("price", winner.session.registrations)
        self.assertNotIn("price", loser.session.registrations)

    def provide_on_both_sides(self, old_node, new_node, **new_client):
        old = self.provide(old_node)
        self.cluster.partition(old_node)
        self.cluster.settle(10)
        return old, self.provide(new_node, **new_client)

    def heal(self):
        self.cluster.join(*self.cluster.cores)
        self.cluster.settle(5)

    def test_new_session_on_the_same_node(self):
        old = self.provide(1)
        self.assert_provider(self.provide(1), old)

    def test_new_session_on_another_node(self):
        old = self.provide(1)
        self.assert_provider(self.provide(2), old)

    def test_new_session_of_a_guest(self):
        old = self.provide(1, user="")
        self.assert_provider(self.provide(2, user=""), old)

    def test_late_request_of_the_old_session_is_refused(self):
        for node in (1, 2):
            old = self.connect(node)
            new = self.provide(1)
            self.assertEqual(self.register(old), Conflict.code)
            self.assert_provider(new, old)

    def test_other_clients_are_refused(self):
        old = self.provide(1)
        for node in (1, 2):
            for other in ({"instance": "two"}, {"user": "eve"}):
                self.assertEqual(self.register(self.connect(node, **other)), Conflict.code)
        self.assertIn("price", old.session.registrations)

    def test_clients_without_an_instance_do_not_match(self):
        self.provide(1, instance="")
        self.assertEqual(self.register(self.connect(1, instance="")), Conflict.code)

    def test_provider_on_a_starting_node_stays(self):
        self.provide(STARTING_NODE)
        self.assertEqual(self.register(self.connect(1)), Conflict.code)

    def test_higher_node_returns(self):
        old, new = self.provide_on_both_sides(3, 1)
        self.heal()
        self.assert_provider(new, old)

    def test_lower_node_returns(self):
        old, new = self.provide_on_both_sides(1, 3)
        self.heal()
        self.assert_provider(new, old)

    def test_rival_on_a_higher_node_still_prevails(self):
        old, new = self.provide_on_both_sides(3, 1, instance="two")
        self.heal()
        self.assert_provider(old, new)
        self.assertEqual(new.read()[-1].get(kinds.ERROR_CODE), Conflict.code)

    def test_higher_node_returns_before_the_registration_is_confirmed(self):
        old = self.provide(3)
        self.cluster.partition(3)
        self.cluster.settle(10)
        new = self.connect(1)
        self.cluster.transports[2].held.add(1)
        seq = new.client.send(kinds.REGISTER, "price", {})
        self.cluster.join(1, 3)
        self.cluster.settle(0.1)
        self.cluster.transports[2].held.clear()
        self.cluster.transports[2].carry(1)
        self.cluster.settle(5)
        self.assertEqual(new.client.reply_to(seq).kind, kinds.REPLY)
        self.assert_provider(new, old)
