"""Regression tests for attacks on the core that could bypass permissions or produce a wrong reply."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import ChannelRule, Config, Limits, Slow
from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.send_buffer import SendBuffer
from relay.core.sessions.session import Session
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds
from relay.wire.message import Message


def error_code(message: Message) -> int | None:
    number: int | None = message.get(kinds.ERROR_CODE)
    return number


class ResumeTests(SynchronousTestCase):
    def connect_resumable(self, core: Core, **more: Any) -> tuple[FakeClient, dict[str, Any]]:
        """Return a resumable client, and the ``resume`` field for its next hello."""
        guest = FakeClient(core)
        welcome = guest.hello(user="p", features=["resume"], **more)
        return guest, {"session": welcome.session, "secret": welcome.secret, "received": 0}

    def test_what_cannot_be_resumed_ends(self):
        """Otherwise, the old session's registrations would block its replacement."""
        core = Core()
        guest, resume = self.connect_resumable(core)
        guest.send(kinds.REGISTER, "work")
        guest.disconnect()
        other = core.connect("x")
        for _ in range(12):
            other.send(kinds.PUSH, "r", b"z" * 100_000, user="p")

        again = FakeClient(core)
        welcome = again.hello(user="p", features=["resume"], resume=resume)
        self.assertFalse(welcome.resumed)
        self.assertIsNone(error_code(again.reply_to(again.send(kinds.REGISTER, "work"))))
        self.assertEqual(core.sessions.detached_count, 0)

    def test_a_wrong_secret_ends_nothing(self):
        core = Core()
        guest, resume = self.connect_resumable(core)
        FakeClient(core).hello(user="p", resume={**resume, "secret": "guess", "received": 99})
        self.assertIsNone(guest.peer.closed)
        self.assertIn(resume["session"], core.hub.sessions)

    def test_metadata_counts_as_kept(self):
        """Thousands of metadata entries in small frames cannot take many times ``resume_bytes_max``."""
        core = Core()
        guest, _ = self.connect_resumable(core)
        session = guest.connection.session
        metadata = {f"{number:x}": "v" for number in range(1000)}
        other = core.connect("x")
        for _ in range(20):
            other.send(kinds.PUSH, "r", user="p", metadata=metadata)
        self.assertLess(len(session.unacked), 10)
        guest.send(kinds.PONG, seq=0, received=session.sent)
        self.assertEqual((len(session.unacked), session.unacked_bytes), (0, 0))

    def test_grace_begins_with_each_loss(self):
        core = Core(Config(limits=Limits(provider_grace_s=10)))
        guest, resume = self.connect_resumable(core)
        guest.send(kinds.REGISTER, "work")
        caller = core.connect("x")
        seq = caller.send(kinds.PULL, "work")

        guest.disconnect()
        core.pass_time(8)
        again = FakeClient(core)
        self.assertTrue(again.hello(resume=resume).resumed)

        again.disconnect()
        core.pass_time(8)
        self.assertEqual(caller.receive(kinds.ERROR), [])
        core.pass_time(3)
        self.assertEqual(error_code(caller.reply_to(seq)), errors.ProviderLost.code)

    def test_closing_writes_a_pull_that_was_not_refused(self):
        """Closing flushes the queued call to the provider, so its outcome must not be "not_done"."""
        core = Core()
        guest, _ = self.connect_resumable(core)
        written: list[bytes] = []
        outbox = SendBuffer(core.flusher, written.append, core.config.slow, lambda: None)
        peer = guest.peer
        peer.send = outbox.send  # type: ignore[method-assign]  # the real queue before the transport
        peer.unsent = outbox.unsent  # type: ignore[method-assign]
        peer.close = lambda reason, text="": outbox.close()  # type: ignore[method-assign]

        guest.send(kinds.REGISTER, "work")
        outbox.flush()
        outbox.pauseProducing()
        caller = core.connect("x")
        seq = caller.send(kinds.PULL, "work", b"do it once")

        guest.connection.close(kinds.SLOW_CONSUMER)
        self.assertIn(b"do it once", b"".join(written))
        core.pass_time(1)
        self.assertEqual(error_code(caller.reply_to(seq)), errors.ProviderLost.code)

    def test_too_many_server_subscriptions_leave_nothing(self):
        core = Core(Config(limits=Limits(subscriptions_max=1)))
        core.identify = lambda hello, peer: Identity(
            "p", "default", permissions_for(Permit(), "p"), "test", subscriptions=("a", "b")
        )
        guest = FakeClient(core)
        guest.send(kinds.HELLO, "", {"features": ["resume"]}, seq=0)
        self.assertEqual(guest.peer.closed, kinds.LIMIT)
        self.assertEqual((core.hub.sessions, core.hub.realms, core.sessions.detached_count), ({}, {}, 0))


class ConversationTests(SynchronousTestCase):
    def test_frame_that_exceeds_rate_leaves_no_state(self):
        core = Core(Config(limits=Limits(frames_per_s_max=1, rate_delay_s_max=1.0)))
        core.connect("keeps the realm")
        guest = core.connect("ann")
        realm = guest.connection.session.realm
        for number in range(20):
            if guest.peer.closed is None:
                guest.send(kinds.REGISTER, f"p{number}")
        self.assertEqual(guest.peer.closed, kinds.RATE)
        self.assertEqual(realm.procedures, {})

    def test_impossible_frame_count_is_rejected(self):
        """A client cannot claim so many frames that their number fits no field."""
        core = Core()
        guest = core.connect("ann")
        guest.send(kinds.PONG, seq=0, skipped=2**64 - 1)
        self.assertEqual(guest.peer.closed, kinds.PROTOCOL)

    def test_a_hello_waits_for_the_accept_hook(self):
        for admit in (True, False):
            answer: Deferred[None] = Deferred()
            core = Core(accept=lambda peer, answer=answer: answer)
            guest = FakeClient(core)
            guest.send(kinds.HELLO, "", {"user": "ann"}, seq=0)
            guest.send(kinds.SUBSCRIBE, "room")
            self.assertEqual((core.hub.sessions, guest.inbox), ({}, []))
            if admit:
                answer.callback(None)
                self.assertEqual([message.kind for message in guest.inbox], [kinds.WELCOME, kinds.REPLY])
                self.assertEqual(core.hub.metrics.frames_in[kinds.HELLO], 1)
            else:
                answer.errback(errors.Denied("not you"))
                self.assertEqual((len(core.hub.sessions), guest.peer.closed), (0, kinds.UNAUTHORIZED))

    def test_a_mistake_behind_a_hook_costs_one_frame(self):
        """If routing fails after a suspended hook, the frames that waited are still handled."""
        answer: Deferred[Message] = Deferred()
        core = Core(before_publish=lambda session, message: answer)
        guest = core.connect("ann")
        core.hub.on_delivered = lambda *_: 1 / 0
        first = guest.send(kinds.PUBLISH, "room")
        second = guest.send(kinds.SUBSCRIBE, "room")
        answer.callback(Message(kinds.PUBLISH, "room", seq=first))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual(error_code(guest.reply_to(first)), errors.InternalError.code)
        self.assertIsNone(error_code(guest.reply_to(second)))
        self.assertEqual(guest.peer.pauses, set())

    def test_message_is_dropped_if_hook_closes_session(self):
        core = Core()
        core.connect("keeps the realm")
        guest = core.connect("ann")
        session = guest.connection.session

        def kick(session: Session, message: Message) -> Message:
            core.sessions.close(session, kinds.KICKED)
            return message

        core.hooks.before_message = kick
        guest.send(kinds.REGISTER, "squat")
        self.assertEqual((session.ended, session.realm.procedures), (True, {}))

    def test_handshake_during_drain_gets_goodbye(self):
        core = Core()
        core.gate.drain()
        guest = FakeClient(core)
        core.pass_time(0.1)
        self.assertEqual(guest.goodbye().reason, kinds.DRAIN)

    def test_resumed_session_waits_for_running_hook(self):
        answer: Deferred[Message] = Deferred()
        core = Core(before_message=lambda session, message: answer if message.name == "slow" else message)
        guest = FakeClient(core)
        welcome = guest.hello(user="ann", features=["resume"])
        guest.send(kinds.SUBSCRIBE, "slow")

        guest.disconnect()
        again = FakeClient(core)
        again.hello(resume={"session": welcome.session, "secret": welcome.secret, "received": 0})
        self.assertEqual(again.peer.pauses, {"hook"})
        answer.callback(Message(kinds.SUBSCRIBE, "slow", seq=1))
        self.assertEqual(again.peer.pauses, set())

    def test_closed_with_frames_left_out(self):
        """A slow consumer that is closed is still told about the dropped frames."""
        core = Core()
        guest = core.connect("slow")
        written: list[bytes] = []
        outbox = SendBuffer(
            core.flusher, written.append, Slow(policy="drop_oldest", queue_bytes_max=1000), lambda: None
        )
        peer = guest.peer
        connection = guest.connection
        outbox.on_overflow = connection.on_overflow
        assert peer.skip_frame is not None
        outbox.skip_frame = peer.skip_frame
        closed: list[int] = []
        peer.send = outbox.send  # type: ignore[method-assign]  # the real queue before the transport

        def close(reason: int, text: str = "") -> None:
            outbox.close()
            closed.append(reason)

        peer.close = close  # type: ignore[method-assign]

        outbox.pauseProducing()
        other = core.connect("x")
        for _ in range(20):
            other.send(kinds.PUSH, "r", b"z" * 100, user="slow")
        connection.close(kinds.KICKED)
        self.assertEqual(closed, [kinds.KICKED])
        self.assertGreater(core.hub.metrics.drops, 0)
        self.assertEqual(len(written), 1)


class PermissionTests(SynchronousTestCase):
    def test_presence_that_is_off(self):
        core = Core(Config(channels=(ChannelRule(pattern="secret.*", presence=False),)))
        core.connect("ann").send(kinds.SUBSCRIBE, "secret.1")
        bob = core.connect("bob")
        answer = bob.reply_to(bob.send(kinds.SUBSCRIBE, "secret.1", {"presence": True}))
        self.assertEqual(error_code(answer), errors.Unsupported.code)
        self.assertNotIn(b"ann", answer.body)

    def test_roles_are_short(self):
        core = Core()
        guest = core.connect("ann")
        for role in ("r" * 256, "a\nb"):
            answer = guest.reply_to(guest.send(kinds.SUBSCRIBE, "room", {"role": role}))
            self.assertEqual(error_code(answer), errors.BadName.code)

    def test_bind_to_what_is_no_user(self):
        core = Core(permit=Permit(bind=("**",)))
        guest = core.connect("ann")
        for user in ("u" * 256, "a\nb"):
            self.assertEqual(
                error_code(guest.reply_to(guest.send(kinds.BIND, "", {"user": user}))), errors.BadName.code
            )
        self.assertEqual(guest.connection.session.user, "ann")

    def test_own_name_is_not_its_escape(self):
        """For the user ``ann.x``, ``{user}`` must not match the user ``ann%2Ex``."""
        core = Core(permit=Permit(push=("{user}",)))
        other = core.connect("ann%2Ex")
        guest = core.connect("ann.x")
        self.assertEqual(error_code(guest.reply_to(guest.send(kinds.PUSH, "r", user="ann%2Ex"))), errors.Denied.code)
        self.assertIsNone(error_code(guest.reply_to(guest.send(kinds.PUSH, "r", user="ann.x"))))
        self.assertEqual(other.receive(), [])
