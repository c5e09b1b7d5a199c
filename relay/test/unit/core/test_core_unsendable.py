"""Tests that an unsendable message does not disturb sequence counts, buffered frames or replies."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.app import Application, Reply
from relay.config import ChannelRule, Config, Handlers, Limits, Slow
from relay.config.history import ChannelHistory
from relay.core.sessions.outbox import Flusher, Outbox
from relay.test.support.fixtures.core import Core, Guest
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.message import Message

NO_TEXT: Any = {"k": 1}
"""Metadata that no form can write."""


class Bad:
    """Answers that a node must not send, each under its own name."""

    def metadata(self) -> Reply:
        """Metadata that is no text."""
        return Reply(b"", kinds.RAW, NO_TEXT)

    def codec(self) -> Reply:
        """A codec that no byte holds."""
        return Reply(b"", 300, {})

    def large(self) -> bytes:
        """More than a client is told to expect."""
        return b"x" * 5000

    async def stream(self) -> Any:
        """The second of its answers is too large."""
        yield b"x"
        yield b"x" * 5000


def core_with_handlers(**hooks: Any) -> Core:
    """A node that has ``Bad``."""
    core = Core(Config(limits=Limits(frame_bytes_max=4096)), **hooks)
    application = Application(core.node, Handlers(), core.clock, core.hub.metrics)
    application.add(Bad())
    core.hub.local.update(application.providers())
    return core


def resumable(core: Core, user: str) -> tuple[Guest, dict[str, Any]]:
    """A client that may resume, and the ``resume`` that it would say."""
    guest = Guest(core)
    welcome = guest.hello(user=user, features=["resume"])
    guest.got.clear()
    return guest, {"session": welcome.session, "secret": welcome.secret}


class Unsendable(SynchronousTestCase):
    """What cannot be written is not counted, so that a resume brings what is missing and nothing else."""

    def assert_in_step(self, core: Core, guest: Guest, resume: dict[str, Any]) -> None:
        """After a lost connection exactly what came meanwhile is sent, once."""
        received = sum(message.kind >= kinds.SESSION_KIND_MIN for message in guest.got)
        session = guest.connection.session
        self.assertEqual(session.sent, received)
        guest.vanish()
        core.node.push_session(session, Message(kinds.PUSH, "later"))
        again = Guest(core)
        self.assertTrue(again.hello(features=["resume"], resume={**resume, "received": received}).resumed)
        self.assertEqual([message.name for message in again.take()], ["later"])

    def test_unsendable_handler_reply_becomes_error(self):
        """The caller hears of one end, an error; the answers to its other calls are not sent twice."""
        for name, number in (("metadata", 1), ("codec", 1), ("large", 41), ("stream", 41)):
            core = core_with_handlers()
            ann, resume = resumable(core, "ann")
            seq = ann.send(kinds.PULL, f"bad.{name}")
            core.pass_time(0.1)
            answers = [message for message in ann.got if message.seq == seq and not message.flags & kinds.MORE]
            self.assertEqual([(m.kind, m.get(kinds.ERROR_CODE)) for m in answers], [(kinds.ERROR, number)], name)
            self.assertEqual(answers[0].get(kinds.OUTCOME), "unknown")
            self.assertEqual(ann.connection.session.calls, {})
            self.assert_in_step(core, ann, resume)
            self.flushLoggedErrors()

    def test_unsendable_node_message_is_refused(self):
        """A push, a pull or a publication of code in the node is refused there; its receivers are left alone."""
        for bad in (
            Message(kinds.PUSH, "c", fields={kinds.METADATA: NO_TEXT}),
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
                self.assertEqual(session.pending, {})
                if not away:
                    self.assertEqual(session.sent, 1)
                    ann.vanish()
            again = Guest(core)
            again.hello(features=["resume"], resume={**resume, "received": 1})
            self.assertEqual(again.take(), [])

    def test_unsendable_hook_result_is_refused(self):
        """A hook's message that cannot be sent is refused to who sent the first one."""
        for hook in ("before_message", "before_publish"):
            for made in ({"body": b"x" * 5000}, {"codec": 300}):

                def rewrite(session: Any, message: Message, made: Any = made) -> Message:
                    if message.kind != kinds.PUBLISH:
                        return message
                    return Message(kinds.PUBLISH, message.name, seq=message.seq, **made)

                core = core_with_handlers(**{hook: rewrite})
                ann, (bob, resume) = core.guest("ann"), resumable(core, "bob")
                bob.send(kinds.SUBSCRIBE, "c")
                seq = ann.send(kinds.PUBLISH, "c", b"")
                self.assertEqual(ann.answer(seq).kind, kinds.ERROR)
                self.assert_in_step(core, bob, resume)

    def test_a_providers_answer_that_a_hook_spoils(self):
        """The caller hears at once that there will be no answer."""

        made: tuple[dict[str, Any], ...] = ({"fields": {kinds.METADATA: NO_TEXT}}, {"codec": 300})
        for spoiled in made:

            def rewrite(session: Any, message: Message, spoiled: dict[str, Any] = spoiled) -> Message:
                return message if message.kind != kinds.REPLY else Message(kinds.REPLY, seq=message.seq, **spoiled)

            core = core_with_handlers(before_message=rewrite)
            ann, bob = core.guest("ann"), core.guest("bob")
            bob.send(kinds.REGISTER, "work")
            bob.take()
            seq = ann.send(kinds.PULL, "work")
            bob.send(kinds.REPLY, seq=bob.take()[0].seq)
            self.assertEqual(ann.answer(seq).get(kinds.ERROR_CODE), errors.ProviderLost.code)
            self.flushLoggedErrors()


class Conflating(SynchronousTestCase):
    """The policy ``latest`` for a peer that is slow."""

    def test_each_channel_keeps_its_newest(self):
        """The same conflation key in two channels, or in an event and a push, is two things."""
        rules = (ChannelRule(pattern="kept", history=ChannelHistory()),)
        core = Core(Config(channels=rules))
        ann, bob = core.guest("ann"), core.guest("bob")
        bob.send(kinds.SUBSCRIBE, "**")
        bob.send(kinds.SUBSCRIBE, "kept")
        bob.peer.sent.clear()
        for number in range(3):
            for name in ("tick.a", "tick.b", "kept", "tick", "tick a"):
                ann.send(kinds.PUBLISH, name, b"%d" % number, conflation_key="k" if name != "tick" else "a k")
            ann.send(kinds.PUSH, "tick.a", b"%d" % number, user="bob", conflation_key="k")
        self.assertEqual(len(bob.peer.sent), 18)
        box = Outbox(Flusher(lambda f: f()), lambda data: None, Slow(policy="latest"), lambda: None)
        box.pauseProducing()
        for frame, key, flags in bob.peer.sent:
            box.send(frame, key, flags)
        frames = [held.frame for held in box._held or () if held.frame]
        left = [(message.kind, message.name, message.body) for message in map(decode_frame, frames)]
        wanted = [(kinds.EVENT, name, b"2") for name in ("tick.a", "tick.b", "kept", "tick", "tick a")]
        self.assertEqual(left, [*wanted, (kinds.PUSH, "tick.a", b"2")])
