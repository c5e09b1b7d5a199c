"""Tests that an unsendable message does not disturb sequence counts, buffered frames or replies."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.app import Application, Reply
from relay.config import ChannelRule, Config, Handlers, Limits, Slow
from relay.config.history import ChannelHistory
from relay.core.sessions.send_buffer import Flusher, SendBuffer
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.message import Message

INVALID_METADATA: Any = {"k": 1}
"""Metadata that no encoding can represent."""


class Bad:
    """Handlers whose replies cannot be sent."""

    def metadata(self) -> Reply:
        return Reply(b"", kinds.RAW, INVALID_METADATA)

    def codec(self) -> Reply:
        return Reply(b"", 300, {})

    def large(self) -> bytes:
        return b"x" * 5000

    async def stream(self) -> Any:
        yield b"x"
        yield b"x" * 5000


def core_with_handlers(**hooks: Any) -> Core:
    core = Core(Config(limits=Limits(frame_bytes_max=4096)), **hooks)
    application = Application(core.node, Handlers(), core.clock, core.hub.metrics)
    application.add(Bad())
    core.hub.local_providers.update(application.providers())
    return core


def resumable(core: Core, user: str) -> tuple[FakeClient, dict[str, Any]]:
    """Return a resumable client, and the ``resume`` field for its next hello."""
    guest = FakeClient(core)
    welcome = guest.hello(user=user, features=["resume"])
    guest.inbox.clear()
    return guest, {"session": welcome.session, "secret": welcome.secret}


class UnsendableTests(SynchronousTestCase):
    def assert_resumes_cleanly(self, core: Core, guest: FakeClient, resume: dict[str, Any]) -> None:
        """Assert that a resume delivers exactly the frames that were missed."""
        received = sum(message.kind >= kinds.SESSION_KIND_MIN for message in guest.inbox)
        session = guest.connection.session
        self.assertEqual(session.sent, received)

        guest.disconnect()
        core.node.push_session(session, Message(kinds.PUSH, "later"))
        again = FakeClient(core)
        self.assertTrue(again.hello(features=["resume"], resume={**resume, "received": received}).resumed)
        self.assertEqual([message.name for message in again.receive()], ["later"])

    def test_unsendable_handler_reply_becomes_error(self):
        for name, number in (
            ("metadata", 1),
            ("codec", 1),
            ("large", errors.LimitExceeded.code),
            ("stream", errors.LimitExceeded.code),
        ):
            core = core_with_handlers()
            ann, resume = resumable(core, "ann")
            seq = ann.send(kinds.PULL, f"bad.{name}")
            core.pass_time(0.1)

            answers = [message for message in ann.inbox if message.seq == seq and not message.flags & kinds.MORE]
            self.assertEqual(
                [(reply.kind, reply.get(kinds.ERROR_CODE)) for reply in answers], [(kinds.ERROR, number)], name
            )
            self.assertEqual(answers[0].get(kinds.OUTCOME), "unknown")
            self.assertEqual(ann.connection.session.outgoing_calls, {})
            self.assert_resumes_cleanly(core, ann, resume)
            self.flushLoggedErrors()

    def test_unsendable_node_message_is_refused(self):
        for bad in (
            Message(kinds.PUSH, "c", fields={kinds.METADATA: INVALID_METADATA}),
            Message(kinds.PUSH, "c", codec=300),
            Message(kinds.PUSH, "c", b"x" * 5000),
        ):
            core = core_with_handlers()
            ann, resume = resumable(core, "ann")
            ann.send(kinds.SUBSCRIBE, "c")
            session = ann.connection.session
            node = core.node
            for away in (False, True):
                with self.assertRaises(errors.RelayError):
                    node.push_session(session, bad)
                with self.assertRaises(errors.RelayError):
                    node.push_user("default", "ann", "", bad)
                with self.assertRaises(errors.RelayError):
                    node.pull_session(session, bad, None)
                with self.assertRaises((errors.RelayError, AttributeError)):
                    node.publish("default", bad)
                self.assertEqual(session.incoming_calls, {})
                if not away:
                    self.assertEqual(session.sent, 1)
                    ann.disconnect()

            again = FakeClient(core)
            again.hello(features=["resume"], resume={**resume, "received": 1})
            self.assertEqual(again.receive(), [])

    def test_unsendable_hook_result_is_refused(self):
        for hook in ("before_message", "before_publish"):
            for overrides in ({"body": b"x" * 5000}, {"codec": 300}):

                def rewrite(session: Any, message: Message, overrides: Any = overrides) -> Message:
                    if message.kind != kinds.PUBLISH:
                        return message
                    return Message(kinds.PUBLISH, message.name, seq=message.seq, **overrides)

                core = core_with_handlers(**{hook: rewrite})
                ann = core.connect("ann")
                (bob, resume) = resumable(core, "bob")
                bob.send(kinds.SUBSCRIBE, "c")
                seq = ann.send(kinds.PUBLISH, "c", b"")
                self.assertEqual(ann.reply_to(seq).kind, kinds.ERROR)
                self.assert_resumes_cleanly(core, bob, resume)

    def test_a_providers_answer_that_a_hook_spoils(self):
        """The caller gets an error at once, instead of waiting for its deadline."""

        cases: tuple[dict[str, Any], ...] = ({"fields": {kinds.METADATA: INVALID_METADATA}}, {"codec": 300})
        for spoiled in cases:

            def rewrite(session: Any, message: Message, spoiled: dict[str, Any] = spoiled) -> Message:
                return message if message.kind != kinds.REPLY else Message(kinds.REPLY, seq=message.seq, **spoiled)

            core = core_with_handlers(before_message=rewrite)
            ann, bob = core.connect("ann"), core.connect("bob")
            bob.send(kinds.REGISTER, "work")
            bob.receive()
            seq = ann.send(kinds.PULL, "work")
            bob.send(kinds.REPLY, seq=bob.receive()[0].seq)
            self.assertEqual(ann.reply_to(seq).get(kinds.ERROR_CODE), errors.ProviderLost.code)
            self.flushLoggedErrors()


class ConflationTests(SynchronousTestCase):
    def test_each_channel_keeps_its_newest(self):
        """A conflation key is scoped to its channel and frame kind."""
        rules = (ChannelRule(pattern="kept", history=ChannelHistory()),)
        core = Core(Config(channels=rules))
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.send(kinds.SUBSCRIBE, "**")
        bob.send(kinds.SUBSCRIBE, "kept")
        bob.peer.sent.clear()

        for number in range(3):
            for name in ("tick.a", "tick.b", "kept", "tick", "tick a"):
                ann.send(kinds.PUBLISH, name, b"%d" % number, conflation_key="k" if name != "tick" else "a k")
            ann.send(kinds.PUSH, "tick.a", b"%d" % number, user="bob", conflation_key="k")
        self.assertEqual(len(bob.peer.sent), 18)

        outbox = SendBuffer(Flusher(lambda f: f()), lambda data: None, Slow(policy="latest"), lambda: None)
        outbox.pauseProducing()
        for frame, key, flags in bob.peer.sent:
            outbox.send(frame, key, flags)
        frames = [held.frame for held in outbox._held or () if held.frame]
        left = [(message.kind, message.name, message.body) for message in map(decode_frame, frames)]
        expected = [(kinds.EVENT, name, b"2") for name in ("tick.a", "tick.b", "kept", "tick", "tick a")]
        self.assertEqual(left, [*expected, (kinds.PUSH, "tick.a", b"2")])
