"""Tests that a client keeps a whole node's view of its subscriptions and registrations up to date."""

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client import ClientOptions
from relay.client.protocol.subscriptions import RESTORE_RETRY_S
from relay.interfaces import IRelayPlugin, implementer
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire import kinds


@implementer(IRelayPlugin)
class Gatekeeper:
    name = "gatekeeper"

    def __init__(self):
        self.refusals = []
        self.kinds = []

    def before_message(self, session, message):
        self.kinds.append(message.kind)
        if message.kind in (kinds.REGISTER, kinds.SUBSCRIBE) and self.refusals:
            raise self.refusals.pop()


class RetiredOptionTests(SynchronousTestCase):
    def test_true_is_accepted(self):
        self.assertIs(ClientOptions(strict_access=True, strict_waits=True).strict_access, True)

    def test_false_names_the_step(self):
        self.assertRaisesRegex(errors.ConfigError, "return True from the accept", ClientOptions, strict_access=False)
        self.assertRaisesRegex(errors.ConfigError, "pass a longer wait_s", ClientOptions, strict_waits=False)


class InterestTests(InProcessCase):
    def setUp(self):
        self.plugin = Gatekeeper()
        self.start(self.plugin)
        self.client = self.connect_outside(user="ann")

    def dial(self, protocol):
        super().dial(protocol)
        self.node_end = protocol.transport.other

    def register(self):
        self.wait(self.client.register("answer", lambda call: 42))

    def lose_session_and_refuse_once(self, error_class):
        self.plugin.refusals.append(error_class("the back end is down"))
        session = self.session_of(self.client)
        self.node_end.abortConnection()
        session.close(kinds.KICKED)
        self.wait_until(lambda: not self.plugin.refusals)
        self.pass_time(1)

    def test_registration_is_restored_after_unavailable(self):
        self.register()
        self.lose_session_and_refuse_once(errors.Unavailable)
        self.assertEqual(self.wait(self.connect().call("answer")).value, 42)

    def test_subscription_is_restored_after_unavailable(self):
        events = []
        self.wait(self.client.subscribe("news", events.append))
        self.lose_session_and_refuse_once(errors.Unavailable)
        self.wait(self.connect().publish("news", 1))
        self.settle()
        self.assertEqual([event.value for event in events], [1])

    def test_registration_is_restored_after_another_temporary_error(self):
        self.register()
        self.lose_session_and_refuse_once(errors.AuthUnavailable)
        self.pass_time(RESTORE_RETRY_S)
        self.assertEqual(self.wait(self.connect().call("answer")).value, 42)
        self.assertEqual(len(self.flushLoggedErrors(errors.AuthUnavailable)), 1)

    def test_subscription_ends_with_an_error_that_is_not_temporary(self):
        ends = []
        self.wait(self.client.subscribe("news", on_end=ends.append))
        self.lose_session_and_refuse_once(errors.Denied)
        self.assertEqual([type(error) for error in ends], [errors.Denied])

    def test_first_registration_fails_with_a_temporary_error(self):
        self.plugin.refusals.append(errors.AuthUnavailable("the back end is down"))
        self.assertRaises(errors.AuthUnavailable, self.register)

    def info_after_second_subscriber_leaves(self, **options):
        self.events = []
        self.wait(self.client.subscribe("room", self.events.append, info="first", retained=True))
        second = self.wait(self.client.subscribe("room", **options))
        self.settle()
        self.plugin.kinds.clear()
        self.events.clear()
        self.wait(second.unsubscribe())
        [member] = self.wait(self.client.presence("room")).members
        return member.info

    def test_info_leaves_with_its_subscriber(self):
        self.assertEqual(self.info_after_second_subscriber_leaves(info="second"), "first")

    def test_withdrawing_the_info_repeats_no_last_value(self):
        self.wait(self.client.publish("room", 1, flags=("retained",)))
        self.info_after_second_subscriber_leaves(info="second")
        self.assertEqual(self.events, [])

    def test_subscriber_without_info_leaves_silently(self):
        self.assertEqual(self.info_after_second_subscriber_leaves(presence=True), "first")
        self.assertNotIn(kinds.SUBSCRIBE, self.plugin.kinds)
