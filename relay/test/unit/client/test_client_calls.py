"""Tests for how the client core handles incoming calls and pushes."""

from __future__ import annotations

from twisted.trial import unittest

from relay.client.protocol import effects
from relay.client.protocol.incoming_calls import LocalRoute
from relay.errors import ApplicationError, Cancelled, ConnectionClosed, DeadlineExceeded, LimitExceeded, NoProvider
from relay.test.support.fixtures.client import ClientHarness
from relay.wire import handshake, kinds
from relay.wire.message import Message


def pull(seq: int, name: str = "p", **fields: object) -> Message:
    """Build a call as the server sends it to a provider."""
    numbered = {kinds.FIELD_NUMBERS[key]: value for key, value in fields.items()}
    return Message(kinds.PULL, name, seq=seq, fields=numbered or None)


class ProviderTests(unittest.TestCase):
    def provide(self, name: str = "p", provider: str = "provider", calls_max: int = 100) -> ClientHarness:
        """Return a harness whose client has one confirmed registration."""
        bench = ClientHarness(calls_max=calls_max).start()
        bench.core.registrations.join(name, provider, handshake.RegisterOptions(), bench.now)
        bench.reply(bench.last(kinds.REGISTER))
        bench.clear()
        return bench

    def test_a_pull_is_answered(self) -> None:
        bench = self.provide()
        bench.deliver(pull(5))
        (invoke,) = bench.effects_of(effects.Invoke)
        self.assertEqual(invoke.call.provider, "provider")

        bench.core.calls.reply(invoke.call, b"1", kinds.RAW, bench.now, more=True)
        bench.core.calls.reply(invoke.call, b"2", kinds.RAW, bench.now)
        bench.core.calls.reply(invoke.call, b"3", kinds.RAW, bench.now)
        self.assertEqual(
            [(message.kind, message.seq, message.flags, message.body) for message in bench.sent],
            [(kinds.REPLY, 5, kinds.MORE, b"1"), (kinds.REPLY, 5, 0, b"2")],
        )

    def test_a_providers_error_reaches_the_caller(self) -> None:
        bench = self.provide()
        bench.deliver(pull(5))
        error = ApplicationError("broken", app_code=1234, data={"a": 1}, temporary=True, outcome="not_done")
        bench.core.calls.fail(bench.effects_of(effects.Invoke)[0].call, error, bench.now)
        message = bench.last(kinds.ERROR)
        self.assertEqual(message.fields, {kinds.ERROR_CODE: 1234, kinds.OUTCOME: "not_done", kinds.TEMPORARY: True})
        detail = handshake.read(message, handshake.ErrorDetail)
        self.assertEqual((message.seq, detail.message, detail.data), (5, "broken", {"a": 1}))

    def test_cancel_stops_the_call(self) -> None:
        bench = self.provide()
        bench.deliver(pull(5), Message(kinds.CANCEL, seq=5), Message(kinds.CANCEL, seq=6))
        call = bench.effects_of(effects.Invoke)[0].call
        self.assertEqual(bench.effects_of(effects.Revoke), [effects.Revoke(call)])

        bench.core.calls.reply(call, b"", kinds.RAW, bench.now)
        errors = [(message.seq, message.get(kinds.ERROR_CODE)) for message in bench.sent]
        self.assertEqual(errors, [(5, Cancelled.code)])

    def test_the_deadline_stops_the_call(self) -> None:
        bench = self.provide()
        bench.deliver(pull(5, deadline_ms=1500))
        bench.wait(1.4)
        self.assertEqual(bench.effects_of(effects.Revoke), [])
        bench.wait(0.2)
        self.assertEqual(len(bench.effects_of(effects.Revoke)), 1)
        self.assertEqual(bench.last(kinds.ERROR).get(kinds.ERROR_CODE), DeadlineExceeded.code)

    def test_calls_are_bounded(self) -> None:
        bench = self.provide(calls_max=2)
        bench.deliver(pull(1), pull(2), pull(3))
        self.assertEqual(len(bench.effects_of(effects.Invoke)), 2)
        refusal = bench.last(kinds.ERROR)
        self.assertEqual((refusal.seq, refusal.get(kinds.ERROR_CODE)), (3, LimitExceeded.code))
        self.assertTrue(refusal.get(kinds.TEMPORARY))

    def test_the_most_literal_name_answers(self) -> None:
        bench = self.provide("a.b.c", "literal")
        for name in ("a.*.c", "a.**", "**"):
            bench.core.registrations.join(name, name, handshake.RegisterOptions(), bench.now)
        bench.core.calls.pulls.add("x.y", LocalRoute("x.y", "local"))
        providers = {name: bench.core.calls.provider(pull(1, name)) for name in ("a.b.c", "a.z.c", "a.z", "z")}
        self.assertEqual(providers, {"a.b.c": "literal", "a.z.c": "a.*.c", "a.z": "a.**", "z": "**"})
        self.assertIs(ClientHarness().start().core.calls.provider(pull(1, "x")), None)

    def listeners_of_push(self, bench: ClientHarness, fields: dict[int, bool] | None = None) -> tuple[object, ...]:
        bench.deliver(Message(kinds.PUSH, "p", fields=fields))
        return bench.effects_of(effects.Deliver)[-1].listeners

    def test_push_runs_a_registration_unless_its_sender_lacks_call(self) -> None:
        bench = self.provide()
        self.assertEqual(self.listeners_of_push(bench), ("provider",))
        self.assertEqual(self.listeners_of_push(bench, {kinds.LACKS_CALL: True}), ())

    def test_push_runs_no_handler_for_addressed_calls(self) -> None:
        bench = ClientHarness().start()
        bench.core.calls.pulls.add("p", LocalRoute("p", "local"))
        self.assertEqual(self.listeners_of_push(bench), ())

    def test_caller_who_lacks_call_reaches_only_a_handler_for_addressed_calls(self) -> None:
        calls = self.provide().core.calls
        self.assertIsNone(calls.provider(pull(1, lacks_call=True)))
        calls.pulls.add("p", LocalRoute("p", "local"))
        self.assertEqual(calls.provider(pull(1, lacks_call=True)), "local")

    def test_unhandled_call_gets_no_provider(self) -> None:
        bench = ClientHarness().start()
        bench.deliver(pull(1, "nobody"))
        self.assertEqual(bench.last(kinds.ERROR).get(kinds.ERROR_CODE), NoProvider.code)

    def test_a_new_session_forgets_calls_and_registers_again(self) -> None:
        bench = self.provide()
        bench.deliver(pull(5))
        call = bench.effects_of(effects.Invoke)[0].call

        bench.lose()
        bench.core.calls.reply(call, b"late", kinds.RAW, bench.now, more=True)
        bench.reconnect()
        self.assertEqual(bench.effects_of(effects.Revoke), [effects.Revoke(call)])
        self.assertEqual(bench.sent_kinds(), ["hello", "register"])

    def test_a_resumed_session_answers_on(self) -> None:
        """A reply that is made while disconnected is sent after the resume."""
        bench = self.provide()
        bench.deliver(pull(5))
        bench.lose()
        bench.core.calls.reply(bench.effects_of(effects.Invoke)[0].call, b"late", kinds.RAW, bench.now)
        bench.reconnect(resumed=True, session="s1", received=1)
        self.assertEqual([(message.kind, message.body) for message in bench.sent[1:]], [(kinds.REPLY, b"late")])

    def test_a_pull_twice_breaks_the_protocol(self) -> None:
        """The server reuses the sequence number of a pending call."""
        bench = self.provide()
        bench.deliver(pull(5), pull(5))
        self.assertEqual(bench.sent_kinds()[-1], "goodbye")

    def test_closing_lets_calls_end(self) -> None:
        """The client unregisters, finishes its pending calls, and only then sends the goodbye."""
        bench = self.provide()
        bench.deliver(pull(5))
        bench.core.close(bench.now)
        bench.reply(bench.last(kinds.UNREGISTER))

        call = bench.effects_of(effects.Invoke)[0].call
        bench.core.calls.reply(call, b"1", kinds.RAW, bench.now, more=True)
        bench.core.calls.reply(call, b"2", kinds.RAW, bench.now)
        self.assertEqual(bench.sent_kinds()[-1], "reply")

        bench.deliver(Message(kinds.PONG, fields={kinds.RECEIVED: 4}))
        self.assertEqual(bench.sent_kinds()[-1], "goodbye")

    def test_pushes_reach_their_routes(self) -> None:
        """A push goes to every matching route, or else to the provider of its name."""
        bench = self.provide()
        for pattern in ("note.*", "note.x"):
            bench.core.calls.listen(LocalRoute(pattern, f"on {pattern}"))
        bench.deliver(Message(kinds.PUSH, "note.x"), Message(kinds.PUSH, "p", seq=3), Message(kinds.PUSH, "other"))
        receivers = [sorted(listeners) for listeners, _ in bench.delivered()]
        self.assertEqual(receivers, [["on note.*", "on note.x"], ["provider"], []])
        self.assertEqual([(message.kind, message.seq) for message in bench.sent], [(kinds.REPLY, 3)])

    def test_the_end_of_the_client_ends_its_routes(self) -> None:
        bench = ClientHarness().start()
        removed = LocalRoute("x", "gone")
        bench.core.calls.listen(removed)
        bench.core.calls.listen(LocalRoute("**", "here"))
        bench.core.calls.ignore(removed)
        bench.goodbye(kinds.KICKED, False)
        self.assertEqual([effect.listener for effect in bench.effects_of(effects.Ended)], ["here"])
        self.assertRaises(ConnectionClosed, bench.core.calls.listen, removed)
