"""Tests that a disconnected provider yields to a new session of its user, and to nobody else."""

from relay.config.auth import Permit
from relay.core.rpc.takeover import DISPLACE_DISCONNECTED
from relay.errors import Conflict, Denied
from relay.test.support.clusters.providers import STARTING_NODE, ProviderCase
from relay.wire import kinds


class YieldingTestsMixin:
    def test_restarted_service_gets_the_calls(self):
        self.leave_provider()
        new = self.provide(self.new_node)
        self.cluster.connect(3, "ann").send(kinds.PULL, "price")
        self.cluster.settle()
        self.assertEqual(new.read()[-1].kind, kinds.PULL)

    def test_provider_is_told_wherever_it_resumes(self):
        old = self.leave_provider()
        self.provide(self.new_node)
        self.assertTrue(old.resume_on(3).resumed)
        [notice] = old.read()
        self.assertEqual((notice.kind, notice.name), (kinds.UNREGISTER, "price"))
        self.assertEqual(notice.get(kinds.ERROR_CODE), Conflict.code)

    def test_restarted_service_may_change_its_policy(self):
        self.leave_provider(1, "round_robin")
        self.leave_provider(3, "round_robin")
        self.provide(self.new_node, "least_pending")

    def test_provider_that_is_no_obstacle_stays(self):
        old = self.leave_provider(policy="round_robin")
        self.provide(self.new_node, "round_robin")
        self.assertIn("price", old.session.registrations)

    def assert_standby_is_refused(self, standby, old):
        self.assertEqual(self.register(standby), Conflict.code)
        self.assertIn("price", old.session.registrations)

    def test_standby_is_refused(self):
        old = self.provide()
        standby = self.connect(self.new_node)
        old.disconnect()
        self.cluster.settle(0.5)
        self.assert_standby_is_refused(standby, old)

    def test_standby_that_has_resumed_is_refused(self):
        standby = self.connect(self.new_node)
        old = self.leave_provider()
        self.assertTrue(standby.migrate_to(self.new_node).resumed)
        self.assert_standby_is_refused(standby, old)

    def test_standby_that_has_migrated_is_refused(self):
        self.cluster.cores[3].set_clock(60)
        standby = self.connect(3)
        old = self.leave_provider()
        self.assertTrue(standby.migrate_to(self.new_node).resumed)
        self.assert_standby_is_refused(standby, old)

    def test_standby_from_an_earlier_outage_is_refused(self):
        old = self.leave_provider()
        standby = self.connect(self.new_node)
        old.resume_on(1)
        old.disconnect()
        self.assert_standby_is_refused(standby, old)

    def test_restarted_service_may_register_late(self):
        self.leave_provider()
        new = self.connect(self.new_node)
        self.cluster.settle(2)
        self.assertIsNone(self.register(new))

    def test_connected_provider_stays(self):
        self.assert_refused(self.provide())

    def test_provider_that_was_asked_to_reconnect_stays(self):
        old = self.leave_provider()
        old.session.is_reconnect_expected = True
        self.assert_refused(old)

    def test_migrating_provider_stays(self):
        old = self.leave_provider()
        new = self.connect(self.new_node)
        self.cluster.transports[1].held.add(3)
        resume = {"session": old.welcome.session, "secret": old.welcome.secret, "received": old.received}
        self.cluster.connect(3, "shop", features=["resume"], resume=resume)
        self.assertIsNotNone(old.session.migration)
        self.assertEqual(self.register(new), Conflict.code)

    def test_other_user_is_refused(self):
        self.assert_refused(self.leave_provider(), user="eve")

    def test_namesake_in_another_realm_displaces_nobody(self):
        old = self.leave_provider()
        self.provide(self.new_node, realm="other")
        self.assertIn("price", old.session.registrations)

    def test_sessions_without_a_user_do_not_match(self):
        self.assert_refused(self.leave_provider(user=""), user="")

    def test_guest_with_the_same_name_is_refused(self):
        old = self.leave_provider()
        for guest in (
            {"source": "anonymous:local:test"},
            {"source": "anonymous-approved:local:test"},
            {"wamp_method": "anonymous"},
            {"subject": ""},
        ):
            self.assert_refused(old, **guest)

    def test_guest_does_not_yield_to_the_user_of_that_name(self):
        self.assert_refused(self.leave_provider(source="anonymous:local:test"))

    def test_forbidden_registration_displaces_nobody(self):
        old = self.leave_provider()
        self.cluster.cores[self.new_node].permit = Permit()
        self.assertEqual(self.register(self.connect(self.new_node)), Denied.code)
        self.assertIn("price", old.session.registrations)

    def test_registration_that_a_third_node_refuses_displaces_nobody(self):
        old = self.leave_provider(1, "round_robin")
        self.provide(3, "round_robin")
        self.assert_refused(old)

    def test_registration_that_its_own_node_refuses_displaces_nobody(self):
        old = self.leave_provider(1, "round_robin")
        self.provide(self.new_node, "round_robin")
        self.assert_refused(old)


class SameNodeTests(YieldingTestsMixin, ProviderCase):
    new_node = 1


class OtherNodeTests(YieldingTestsMixin, ProviderCase):
    new_node = 2

    def test_clocks_of_the_nodes_may_differ(self):
        self.cluster.cores[1].set_clock(60)
        self.leave_provider()
        self.provide(self.new_node)

    def test_provider_on_a_starting_node_stays(self):
        self.assert_refused(self.leave_provider(STARTING_NODE))

    def test_provider_on_a_silent_node_stays(self):
        old = self.leave_provider()
        new = self.connect(self.new_node)
        self.cluster.transports[2].held.add(1)
        self.assertEqual(self.register(new, wait_s=2.5), Conflict.code)
        self.cluster.transports[2].held.clear()
        self.cluster.transports[2].carry(1)
        self.cluster.settle(0.1)
        self.assertIn("price", old.session.registrations)

    def test_provider_that_resumes_between_the_two_requests_stays(self):
        old = self.leave_provider()
        old.resume_on(1)
        requests = self.cluster.cores[2].hub.peer_requests
        answer = requests.call(1, DISPLACE_DISCONNECTED, ("default", "price", ("shop", 0.0)), None)
        self.cluster.settle(0.1)
        self.successResultOf(answer)
        self.assertIn("price", old.session.registrations)
