"""Tests for the calls that are running when a node stops."""

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import ChannelHistory, ChannelRule, Config, Timing
from relay.core.sessions.call_drain import WRITES_S_MAX, CallDrain
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.procedures import error_code_of, receive_call
from relay.wire import kinds
from relay.wire.message import Message


class SlowHandler:
    """A handler that leaves it to the test to answer."""

    def __init__(self):
        self.calls = []

    def pull(self, session, message, answer):
        self.calls.append(answer)


class CallDrainCase(SynchronousTestCase):
    timing = Timing(drain_s=0)

    def setUp(self):
        self.core = Core(Config(timing=self.timing))
        self.handler = SlowHandler()
        self.core.hub.add_local_providers({"slow": self.handler})
        self.caller = self.core.connect("ann")

    def provider_of(self, name):
        provider = self.core.connect("bob")
        provider.send(kinds.REGISTER, name)
        provider.receive()
        return provider

    def stop(self, seconds=1.0, **arguments):
        self.stopped = self.core.gate.drain(CallDrain(self.core.gate, **arguments))
        self.core.pass_time(seconds)

    def assert_refused(self, client, seq, error_class):
        reply = client.reply_to(seq)
        self.assertEqual((error_code_of(reply), reply.get(kinds.OUTCOME)), (error_class.code, "not_done"))

    def assert_closes(self, *clients):
        self.core.pass_time(0.1)
        self.assertEqual({client.goodbye().reason for client in clients}, {kinds.DRAIN})


class HandlerTests(CallDrainCase):
    def setUp(self):
        super().setUp()
        self.seq = self.caller.send(kinds.PULL, "slow")
        (self.call,) = self.handler.calls

    def test_call_is_answered_before_the_goodbye(self):
        self.stop(10)
        self.call.reply(b"done", kinds.RAW)
        self.assert_closes(self.caller)
        self.assertEqual(self.caller.reply_to(self.seq).body, b"done")

    def test_migration_takes_only_a_share_of_a_short_stop(self):
        self.patch(CallDrain, "_can_migrate", lambda drain, session: True)
        self.stop(4.5, within_s=6)
        self.assertEqual(self.caller.receive(kinds.GOODBYE), [])
        self.core.pass_time(0.4)
        self.assert_closes(self.caller)

    def test_drain_ends_when_the_caller_has_left(self):
        self.stop(10)
        self.assertNoResult(self.stopped)
        self.call.reply(b"", kinds.RAW)
        self.assert_closes(self.caller)
        self.caller.disconnect()
        self.core.pass_time(0.1)
        self.successResultOf(self.stopped)

    def test_idle_client_does_not_wait_for_the_calls_of_others(self):
        idle = self.core.connect("bob")
        self.stop(0)
        self.assertIsNotNone(idle.peer.closed)

    def test_new_call_is_refused_as_not_done(self):
        self.stop()
        self.assert_refused(self.caller, self.caller.send(kinds.PULL, "slow"), errors.Unavailable)
        self.assertEqual(self.handler.calls, [self.call])

    def test_wait_ends_at_handover_max_s(self):
        self.stop(self.timing.handover_max_s - 0.1)
        self.assertIsNone(self.caller.peer.closed)
        self.core.pass_time(0.1)
        self.assert_closes(self.caller)

    def test_stream_adds_no_wait(self):
        self.call.reply(b"first", kinds.RAW, more=True)
        self.stop(0)
        self.assertIsNotNone(self.caller.peer.closed)

    def test_stream_that_has_sent_nothing_adds_no_wait(self):
        self.stop(0, is_streaming={"slow"}.__contains__)
        self.assertIsNotNone(self.caller.peer.closed)

    def test_handler_can_call_its_caller(self):
        self.stop()
        reply = self.core.node.call_session(self.call.caller, Message(kinds.PULL, "name"), None)
        self.caller.send(kinds.REPLY, body=b"ann", seq=receive_call(self.caller).seq)
        self.assertEqual(self.successResultOf(reply).body, b"ann")

    def test_idle_provider_stays_until_the_call_is_answered(self):
        provider = self.provider_of("price")
        self.stop()
        self.assertIsNone(provider.peer.closed)
        self.call.reply(b"", kinds.RAW)
        self.assert_closes(provider)

    def test_call_of_a_client_that_has_gone_keeps_no_provider(self):
        provider = self.provider_of("price")
        resumable = self.core.connect("cat", features=["resume"])
        resumable.send(kinds.PULL, "slow")
        resumable.disconnect()
        self.call.reply(b"", kinds.RAW)
        self.stop(0)
        self.assertIsNotNone(provider.peer.closed)


class ProviderTests(CallDrainCase):
    def setUp(self):
        super().setUp()
        self.provider = self.provider_of("order")
        self.seq = self.caller.send(kinds.PULL, "order")
        self.call = receive_call(self.provider)

    def test_call_is_answered_before_the_goodbyes(self):
        self.stop(10)
        self.provider.send(kinds.REPLY, body=b"done", seq=self.call.seq)
        self.assert_closes(self.caller, self.provider)
        self.assertEqual(self.caller.reply_to(self.seq).body, b"done")

    def test_provider_can_call_another_while_it_answers(self):
        other = self.provider_of("price")
        self.stop()
        seq = self.provider.send(kinds.PULL, "price")
        other.send(kinds.REPLY, body=b"7", seq=receive_call(other).seq)
        self.assertEqual(self.provider.reply_to(seq).body, b"7")

    def test_stream_of_replies_adds_no_wait(self):
        self.provider.send(kinds.REPLY, body=b"first", seq=self.call.seq, flags=kinds.MORE)
        self.stop(0)
        self.assertEqual([client.peer.closed is None for client in (self.caller, self.provider)], [False, False])

    def test_idle_provider_stays_for_the_calls_of_another_worker(self):
        self.provider.send(kinds.REPLY, seq=self.call.seq)
        busy_workers = [1]
        self.stop(are_others_busy=lambda: bool(busy_workers))
        self.assertIsNone(self.provider.peer.closed)
        busy_workers.clear()
        self.assert_closes(self.provider)


class WithdrawalTests(CallDrainCase):
    """The provider's turn has come, and only a call that it got afterwards is running. Another client still calls."""

    timing = Timing(drain_s=10)

    def setUp(self):
        super().setUp()
        self.provider = self.provider_of("order")
        self.late = self.provider_of("unused")  # Its turn is the last.
        self.caller.send(kinds.PULL, "order")
        first = receive_call(self.provider)
        self.stop(4)
        self.seq = self.late.send(kinds.PULL, "order")
        self.second = receive_call(self.provider)
        self.provider.send(kinds.REPLY, seq=first.seq)
        self.core.pass_time(0.1)

    def test_call_that_was_made_before_the_callers_turn_is_answered(self):
        self.provider.send(kinds.REPLY, body=b"done", seq=self.second.seq)
        self.assert_closes(self.provider)
        self.assertEqual(self.late.reply_to(self.seq).body, b"done")

    def test_new_call_to_its_procedure_is_refused(self):
        self.assert_refused(self.late, self.late.send(kinds.PULL, "order"), errors.NoProvider)

    def test_new_call_to_its_session_is_refused(self):
        seq = self.late.send(kinds.PULL, "order", session=self.provider.connection.session.id)
        self.assert_refused(self.late, seq, errors.NoReceiver)


class HookTests(CallDrainCase):
    def test_call_that_waits_for_a_hook_is_answered(self):
        approved = Deferred()
        self.core.hooks.before_message = lambda session, message: approved
        seq = self.caller.send(kinds.PULL, "slow")
        self.stop()
        approved.callback(None)
        self.core.pass_time(1)
        self.handler.calls[0].reply(b"done", kinds.RAW)
        self.assert_closes(self.caller)
        self.assertEqual(self.caller.reply_to(seq).body, b"done")


class WriteTests(SynchronousTestCase):
    def setUp(self):
        rule = ChannelRule(pattern="kept", history=ChannelHistory(kind="durable"))
        self.core = Core(Config(channels=(rule,)))
        self.publisher = self.core.connect("ann")
        self.seq = self.publisher.send(kinds.PUBLISH, "kept", b"1")
        self.core.gate.drain()

    def test_publication_that_is_being_stored_is_acknowledged(self):
        self.core.pass_time(0.5)
        self.core.store()
        self.core.pass_time(0.1)
        self.assertEqual(self.publisher.reply_to(self.seq).kind, kinds.REPLY)
        self.assertIsNotNone(self.publisher.peer.closed)

    def test_stalled_store_delays_the_goodbye_only_briefly(self):
        self.core.pass_time(WRITES_S_MAX + 0.1)
        self.assertIsNotNone(self.publisher.peer.closed)
