"""Tests the limits and the order of the publications that wait for a private channel's subscription."""

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.test.support.fixtures.client import ClientHarness
from relay.wire import kinds


class HeldPublicationTests(SynchronousTestCase):
    def setUp(self):
        self.client = ClientHarness(queue_frames_max=3).start()
        self.client.join("chat", "listener", token="t")
        self.confirm()
        self.start_new_session()

    def start_new_session(self):
        self.client.lose()
        self.client.reconnect()

    def confirm(self):
        self.client.reply(self.client.last(kinds.SUBSCRIBE))

    def publish(self, *bodies):
        for body in bodies:
            self.client.tell(kinds.PUBLISH, "chat", body)

    def published(self):
        return [message.body for message in self.client.sent if message.kind == kinds.PUBLISH]

    def test_order_survives_another_session(self):
        self.publish(b"1")
        self.client.lose()
        self.publish(b"2")
        self.client.reconnect()
        self.publish(b"3")
        self.assertEqual(self.published(), [])

        self.confirm()
        self.assertEqual(self.published(), [b"1", b"2", b"3"])

    def test_they_count_towards_the_limit_of_the_queue(self):
        self.publish(b"1", b"2", b"3")
        self.assertRaises(errors.Full, self.publish, b"4")

    def test_publication_that_has_timed_out_is_never_sent(self):
        self.client.ask(kinds.PUBLISH, "chat", "waiter", b"1", timeout_s=1)
        self.client.wait(2)
        self.assertEqual((self.client.result("waiter").outcome, self.client.core.outbound.held), ("not_done", {}))
        self.confirm()
        self.assertEqual(self.published(), [])

    def test_they_are_not_sent_as_another_user(self):
        self.publish(b"1")
        self.client.lose()
        self.client.reconnect(user="eve")
        self.confirm()
        self.assertEqual(self.published(), [])
