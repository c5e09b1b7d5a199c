"""Tests for sessions: the handshake, heartbeats, admission limits, identity and closing."""

from __future__ import annotations

from functools import partial
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay import errors
from relay.config import ChannelRule, Config, Limits, Listener, Timing, WebSocket
from relay.config.auth import Auth, Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.admission import GOODBYES_S_MAX
from relay.interfaces import IAdmission, IConnection
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.procedures import error_code_of
from relay.wire import kinds
from relay.wire.handshake import Hello
from relay.wire.message import Message


def identify_with(answer: Deferred[Identity], hello: Hello, peer: Any) -> Deferred[Identity]:
    return answer


class HandshakeTests(SynchronousTestCase):
    def test_gate_and_connection_provide_their_interfaces(self):
        core = Core()
        self.assertTrue(verifyObject(IAdmission, core.gate))
        self.assertTrue(verifyObject(IConnection, core.connect().connection))

    def test_welcome_reports_identity_limits_and_timing(self):
        core = Core(Config(limits=Limits(frame_bytes_max=5000), addresses=("tcp://a:1",)))
        welcome = FakeClient(core).hello(user="ann", device="phone", features=["resume", "unheard"], heartbeat_ms=5000)
        self.assertEqual((welcome.user, welcome.device, welcome.realm), ("ann", "phone", "default"))
        self.assertEqual((welcome.features, welcome.resumed, welcome.received), (("resume",), False, 0))
        self.assertEqual((welcome.heartbeat_ms, welcome.resume_window_ms), (5000, 30000))
        self.assertEqual((welcome.limits.frame_bytes_max, welcome.addresses), (5000, ("tcp://a:1",)))
        self.assertGreaterEqual(len(welcome.secret), 20)

        plain = FakeClient(core).hello()
        self.assertEqual((plain.secret, plain.resume_window_ms, plain.features), ("", 0, ()))
        self.assertNotEqual(plain.session, welcome.session)

    def test_welcome_reports_websocket_frame_limit(self):
        web = Listener(name="web", address="tcp:0", websocket=WebSocket(message_bytes_max=2000))
        core = Core(Config(limits=Limits(frame_bytes_max=5000), listeners=(web,)))
        for transport, expected in (("tcp", 5000), ("ws", 2000)):
            guest = FakeClient(core)
            guest.peer.transport = transport
            guest.peer.listener = "web"
            self.assertEqual(guest.hello().limits.frame_bytes_max, expected)

    def test_hello_comes_first(self):
        for kind, body, reason in (
            (kinds.PUBLISH, None, kinds.PROTOCOL),
            (kinds.WELCOME, None, kinds.PROTOCOL),
            (kinds.HELLO, b"[1", kinds.PROTOCOL),
            (kinds.HELLO, {"user": 7}, kinds.PROTOCOL),
            (kinds.HELLO, {"version": "3.0"}, kinds.VERSION_MISMATCH),
        ):
            guest = FakeClient(Core())
            guest.send(kind, "", body, codec=kinds.JSON, seq=0)
            self.assertEqual((guest.goodbye().reason, guest.peer.closed), (reason, reason), (kind, body))

    def test_welcome_has_the_major_version_of_the_hello(self):
        for asked, agreed in (("1.9", "1.0"), ("2.9", "2.0")):
            self.assertEqual(FakeClient(Core()).hello(version=asked, user="x").version, agreed)

    def test_silent_connections_close_at_handshake_timeout(self):
        core = Core(Config(timing=Timing(handshake_timeout_s=5)))
        guests = [FakeClient(core) for _ in range(10_000)]
        core.pass_time(4.9)
        self.assertTrue(all(guest.peer.closed is None for guest in guests))
        core.pass_time(0.3)
        self.assertTrue(all(guest.peer.closed == kinds.HANDSHAKE_TIMEOUT for guest in guests))

        for guest in guests:
            guest.disconnect()
        self.assertEqual((len(core.gate.connections), len(core.hub.wheel), len(core.hub.sessions)), (0, 0, 0))

    def test_frames_before_the_welcome_wait(self):
        core = Core()
        answer: Deferred[Identity] = Deferred()
        core.identify = lambda hello, peer: answer
        guest = FakeClient(core)
        guest.send(kinds.HELLO, "", {"user": "ann"}, seq=0)
        guest.send(kinds.SUBSCRIBE, "c")
        guest.send(kinds.PUBLISH, "c", b"x")
        self.assertEqual((guest.inbox, guest.peer.pauses), ([], {"auth"}))

        answer.callback(Identity("ann", "default", permissions_for(core.permit, "ann"), "test"))
        self.assertEqual(
            [message.kind for message in guest.inbox], [kinds.WELCOME, kinds.REPLY, kinds.EVENT, kinds.REPLY]
        )
        self.assertEqual(guest.peer.pauses, set())
        self.assertEqual(core.hub.metrics.frames_in[kinds.PUBLISH], 1)

    def test_each_refusal_has_its_reason(self):
        for error, reason in (
            (errors.Unauthenticated("no"), kinds.UNAUTHORIZED),
            (errors.Expired(), kinds.EXPIRED),
            (errors.AuthUnavailable(), kinds.UNAVAILABLE),
            (errors.LimitExceeded(), kinds.LIMIT),
        ):
            for later in (False, True):
                core = Core()

                def identify(hello: Hello, peer: Any, error: Any = error, later: bool = later) -> Any:
                    if not later:
                        raise error
                    failed: Deferred[Identity] = Deferred()
                    failed.errback(error)
                    return failed

                core.identify = identify
                guest = FakeClient(core)
                guest.send(kinds.HELLO, seq=0)
                self.assertEqual(guest.goodbye().reason, reason)
                self.assertEqual(len(core.hub.sessions), 0)

        core = Core()
        broken: Deferred[Identity] = Deferred()
        core.identify = lambda hello, peer: broken
        guest = FakeClient(core)
        guest.send(kinds.HELLO, seq=0)
        broken.errback(ZeroDivisionError())
        self.assertEqual(guest.goodbye().reason, kinds.INTERNAL)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_leaving_peer_cancels_authentication(self):
        def out_of_time(guest: FakeClient) -> None:
            guest.core.pass_time(11)

        for leave in (FakeClient.disconnect, out_of_time):
            core = Core()
            cancelled: list[Any] = []
            waiting: Deferred[Identity] = Deferred(cancelled.append)
            core.identify = partial(identify_with, waiting)
            guest = FakeClient(core)
            guest.send(kinds.HELLO, seq=0)
            leave(guest)
            self.assertEqual((cancelled, len(core.hub.sessions)), ([waiting], 0))

    def test_accept_hook_can_reject_peer(self):
        def refuse(peer: Any) -> None:
            raise errors.Refused("not you")

        guest = FakeClient(Core(accept=refuse))
        self.assertEqual(guest.goodbye().text, "not you")

        later: Deferred[None] = Deferred()
        guest = FakeClient(Core(accept=lambda peer: later))
        self.assertEqual(guest.peer.pauses, {"accept"})
        later.callback(None)
        self.assertEqual(guest.peer.pauses, set())
        guest.hello()


class HeartbeatTests(SynchronousTestCase):
    def test_silence_causes_ping_then_close(self):
        core = Core()
        guest = core.connect("ann", heartbeat_ms=10_000)
        core.pass_time(16)
        self.assertEqual([message.kind for message in guest.receive()], [kinds.PING])

        guest.send(kinds.PONG, seq=0, received=0)
        core.pass_time(16)
        self.assertEqual([message.kind for message in guest.receive()], [kinds.PING])
        core.pass_time(10)
        self.assertIsNone(guest.peer.closed)
        core.pass_time(10)
        self.assertEqual(guest.goodbye().reason, kinds.IDLE)
        self.assertTrue(guest.goodbye().reconnect)

    def test_ping_is_answered_immediately(self):
        guest = Core().connect("ann")
        guest.send(kinds.PUBLISH, "c", b"", seq=0)
        guest.send(kinds.PING, seq=9)
        (pong,) = guest.receive()
        self.assertEqual((pong.kind, pong.seq, pong.fields), (kinds.PONG, 9, {kinds.RECEIVED: 1}))

    def test_a_count_that_cannot_be(self):
        """Acknowledging more frames than were sent is a protocol error."""
        guest = Core().connect("ann")
        guest.send(kinds.PONG, seq=0, received=1)
        self.assertEqual(guest.goodbye().reason, kinds.PROTOCOL)

    def test_second_hello_is_refused_and_unknown_kinds_ignored(self):
        guest = Core().connect("ann")
        guest.send(9, seq=0)
        self.assertEqual(guest.receive(), [])
        guest.send(kinds.HELLO, seq=0)
        self.assertEqual(guest.goodbye().reason, kinds.PROTOCOL)

    def test_unparsable_input_closes_connection(self):
        broken = errors.RemoteProtocolError("x")
        for error, reason in ((broken, kinds.PROTOCOL), (errors.FrameTooLarge(), kinds.TOO_LARGE)):
            guest = Core().connect("ann")
            guest.connection.failed(error)
            self.assertEqual((guest.goodbye().reason, guest.peer.closed), (reason, reason))

    def test_rate_limit_pauses_then_closes(self):
        core = Core(Config(limits=Limits(frames_per_s_max=10, rate_burst_s=1, rate_delay_s_max=2)))
        guest = core.connect("ann")
        for _ in range(15):
            guest.send(kinds.PUBLISH, "c", b"", seq=0)
        self.assertEqual(guest.peer.pauses, {"rate"})
        core.pass_time(0.3)
        self.assertEqual(guest.peer.pauses, {"rate"})
        core.pass_time(0.4)
        self.assertEqual(guest.peer.pauses, set())

        for _ in range(40):
            guest.send(kinds.PUBLISH, "c", b"", seq=0)
        self.assertEqual(guest.goodbye().reason, kinds.RATE)

        core = Core(Config(limits=Limits(bytes_per_s_max=1000, rate_burst_s=1)))
        guest = core.connect("ann")
        guest.send(kinds.PUBLISH, "c", b"x" * 2000, seq=0)
        self.assertEqual(guest.peer.pauses, {"rate"})

    def test_overflow_goodbye_follows_delivery(self):
        core = Core()
        guest = core.connect("ann")
        assert guest.peer.overflowed is not None
        guest.peer.overflowed()
        self.assertIsNone(guest.peer.closed)
        core.clock.advance(0)
        self.assertEqual(guest.goodbye().reason, kinds.SLOW_CONSUMER)


class AdmissionTests(SynchronousTestCase):
    def test_connections_are_limited_in_total_and_per_address(self):
        core = Core(Config(limits=Limits(connections_max=4, connections_per_address_max=2)))
        first = FakeClient(core, "192.0.2.1")
        FakeClient(core, "192.0.2.1")
        self.assertEqual(core.gate.admit("192.0.2.1", "test"), kinds.LIMIT)
        self.assertEqual(core.gate.admit("192.0.2.2", "test"), 0)
        first.disconnect()
        self.assertEqual(core.gate.admit("192.0.2.1", "test"), 0)
        for _ in range(3):
            FakeClient(core, "127.0.0.1")
        self.assertEqual(core.gate.admit("127.0.0.1", "test"), kinds.LIMIT)

    def test_network_lists_apply_per_listener(self):
        core = Core()
        core.gate.set_listeners((Listener(name="a", address="tcp:1", deny=("192.0.2.0/24",)),))
        self.assertEqual(core.gate.admit("192.0.2.9", "a"), kinds.UNAUTHORIZED)
        self.assertEqual(core.gate.admit("192.0.2.9", "b"), 0)
        core.gate.set_listeners((Listener(address="tcp:1", deny=("192.0.2.0/24",)),))
        self.assertEqual(core.gate.admit("192.0.2.9", "tcp:1"), kinds.UNAUTHORIZED)

    def test_sessions_per_user_are_limited(self):
        core = Core(Config(limits=Limits(sessions_per_user_max=2)))
        core.connect("ann")
        core.connect("ann")
        core.connect("bob")
        guest = FakeClient(core)
        guest.send(kinds.HELLO, "", {"user": "ann"}, seq=0)
        self.assertEqual(guest.goodbye().reason, kinds.LIMIT)

    def test_alone_with_the_same_device(self):
        """Replacing the only session of a realm must leave the new one reachable."""
        core = Core()
        for _ in range(2):
            ann = core.connect("ann", device="phone")
        bob = core.connect("bob")
        answer = bob.reply_to(bob.send(kinds.PUSH, "hi", user="ann"))
        self.assertEqual((answer.get(kinds.REACHED), len(ann.receive(kinds.PUSH))), (1, 1))

    def test_same_device_replaces_session_or_is_refused(self):
        core = Core()
        old = core.connect("ann", device="phone")
        core.connect("ann", device="phone")
        core.connect("ann", device="laptop")
        core.connect("bob", device="phone")
        self.assertEqual((old.goodbye().reason, old.goodbye().reconnect), (kinds.REPLACED, False))
        self.assertEqual(len(core.hub.sessions), 3)

        core = Core(Config(auth=Auth(duplicate_device="refuse")))
        old = core.connect("ann", device="phone")
        new = FakeClient(core)
        new.send(kinds.HELLO, "", {"user": "ann", "device": "phone"}, seq=0)
        self.assertEqual(new.goodbye().reason, kinds.UNAUTHORIZED)
        self.assertIsNone(old.peer.closed)

    def test_drain_is_paced_by_default(self):
        for count, within_s in ((10, 0.1), (2000, GOODBYES_S_MAX + 0.1)):
            core = Core()
            guests = [core.connect(f"u{number}") for number in range(count)]
            core.gate.drain()
            core.pass_time(within_s)
            self.assertTrue(all(guest.peer.closed is not None for guest in guests))

    def test_zero_drain_time_closes_all_at_once(self) -> None:
        core = Core(Config(timing=Timing(drain_s=0)))
        guests = [core.connect(f"u{number}") for number in range(200)]
        core.gate.drain()
        core.pass_time(0.05)
        self.assertTrue(all(guest.peer.closed is not None for guest in guests))

    def test_drain_spreads_goodbyes_and_admits_nobody(self):
        core = Core(Config(timing=Timing(drain_s=4)))
        self.assertTrue(core.gate.drain().called)  # nobody there: no wait

        core = Core(Config(timing=Timing(drain_s=4)))
        guests = [core.connect(f"u{number}") for number in range(4)]
        done = core.gate.drain()
        self.assertEqual(core.gate.admit("", "test"), kinds.UNAVAILABLE)

        closed = []
        for _ in range(4):
            core.pass_time(1.05)
            closed.append(sum(guest.peer.closed is not None for guest in guests))
        self.assertEqual(closed, [2, 3, 4, 4])
        waits = [guest.goodbye().reconnect_after_ms for guest in guests]
        self.assertEqual(waits, sorted(waits, reverse=True))
        self.assertTrue(all(guest.goodbye().reason == kinds.DRAIN and guest.goodbye().reconnect for guest in guests))

        self.assertNoResult(done)
        for guest in guests:
            guest.disconnect()
        core.pass_time(0.1)
        self.successResultOf(done)


class IdentityTests(SynchronousTestCase):
    def identity(self, user: str, **more: Any) -> Identity:
        permit = more.pop("permit", Permit(bind=("b*.**", "bob"), publish=("{user}",)))
        return Identity(user, more.pop("realm", "default"), permissions_for(permit, user), "test", **more)

    def test_bind_by_name_needs_permission(self):
        core = Core()
        core.identify = lambda hello, peer: self.identity(hello.user)
        guest = core.connect("")
        self.assertEqual(error_code_of(guest.reply_to(guest.send(kinds.BIND, "", {"user": "eve"}))), errors.Denied.code)
        self.assertIsNone(error_code_of(guest.reply_to(guest.send(kinds.BIND, "", {"user": "bob"}))))
        self.assertIsNone(error_code_of(guest.reply_to(guest.send(kinds.PUBLISH, "bob", b""))))
        self.assertEqual(list(core.hub.realms["default"].users), ["bob"])
        self.assertIsNone(error_code_of(guest.reply_to(guest.send(kinds.BIND, "", {}))))
        self.assertEqual(list(core.hub.realms["default"].users), [])

    def test_bind_and_refresh_by_token(self):
        core = Core()
        core.identify = lambda hello, peer: self.identity(hello.token, token_id=f"id-{hello.token}")
        guest = core.connect("", token="ann")
        self.assertEqual(
            error_code_of(guest.reply_to(guest.send(kinds.REFRESH, "", {"token": "eve"}))), errors.Denied.code
        )
        self.assertEqual(
            error_code_of(guest.reply_to(guest.send(kinds.REFRESH, "", {"token": ""}))), errors.BadBody.code
        )

        answer: Deferred[Identity] = Deferred()
        core.identify = lambda hello, peer: answer
        guest.receive()
        seq = guest.send(kinds.BIND, "", {"token": "bob"})
        publish = guest.send(kinds.PUBLISH, "bob", b"")
        self.assertEqual(guest.receive(), [])
        answer.callback(self.identity("bob", token_id="t2"))
        self.assertEqual([message.seq for message in guest.receive()], [seq, publish])

        self.assertEqual(core.sessions.revoke("default", "id-ann"), 0)
        self.assertEqual(core.sessions.revoke("default", "t2"), 1)
        self.assertEqual(guest.goodbye().reason, kinds.REVOKED)

    def test_token_cannot_change_realm(self):
        core = Core()
        core.identify = lambda hello, peer: self.identity("x", realm=hello.token or "default")
        guest = core.connect("")
        self.assertEqual(
            error_code_of(guest.reply_to(guest.send(kinds.BIND, "", {"token": "other"}))), errors.Denied.code
        )

    def test_session_expires_without_refresh(self):
        core = Core()
        core.identify = lambda hello, peer: self.identity("ann", expires_at=core.hub.unix_time() + 100)
        guest = core.connect("", heartbeat_ms=10_000_000)
        lifetime_s = 100
        core.pass_time(lifetime_s - 30 + 1)
        (request,) = guest.receive(kinds.REFRESH)
        self.assertEqual(request.kind, kinds.REFRESH)

        self.assertIsNone(error_code_of(guest.reply_to(guest.send(kinds.REFRESH, "", {"token": "new"}))))
        guest.send(kinds.PING, seq=0)
        core.pass_time(50)
        self.assertIsNone(guest.peer.closed)

        guest.send(kinds.PING, seq=0)
        core.pass_time(51)
        self.assertEqual(guest.goodbye().reason, kinds.EXPIRED)
        self.assertEqual(len(core.hub.sessions), 0)

    def test_short_lived_tokens_are_refreshed_at_half_of_their_lifetime(self):
        core = Core()
        core.identify = lambda hello, peer: self.identity("ann", expires_at=core.hub.unix_time() + 10)
        guest = core.connect("", heartbeat_ms=10_000_000)
        for _ in range(2):
            core.pass_time(4.5)
            self.assertEqual(guest.receive(kinds.REFRESH), [])
            core.pass_time(1)
            self.assertEqual(len(guest.receive(kinds.REFRESH)), 1)
            guest.send(kinds.REFRESH, "", {"token": "new"})

    def test_server_side_subscriptions_are_listed_in_welcome(self):
        core = Core(Config(channels=(ChannelRule(pattern="staff", subscribe_for=("ann",)),)))
        core.identify = lambda hello, peer: self.identity("ann", subscriptions=("news.*",))
        guest = FakeClient(core)
        self.assertEqual(guest.hello().subscriptions, ("news.*", "staff"))
        self.assertEqual(core.node.publish("default", Message(kinds.PUBLISH, "staff")), 1)
        self.assertEqual(core.node.publish("default", Message(kinds.PUBLISH, "news.1")), 1)

    def test_kick_closes_session_permanently(self):
        core = Core()
        guest = core.connect("ann", features=["resume"])
        (session,) = core.hub.sessions.values()
        core.sessions.close(session, kinds.KICKED, "bye")
        self.assertEqual((guest.goodbye().reason, len(core.hub.sessions)), (kinds.KICKED, 0))


class HookTests(SynchronousTestCase):
    def test_hook_can_rewrite_or_reject_message(self):
        def before(session: Any, message: Message) -> Message:
            if message.body == b"bad":
                raise errors.Refused("no")
            return Message(message.kind, message.name, message.body.upper(), seq=message.seq)

        core = Core(before_publish=before)
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.send(kinds.SUBSCRIBE, "c")
        bob.receive()
        self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.PUBLISH, "c", b"bad"))), errors.Refused.code)
        ann.send(kinds.PUBLISH, "c", b"good")
        self.assertEqual([message.body for message in bob.receive()], [b"GOOD"])

    def test_frames_wait_in_order_for_slow_hook(self):
        waiting: list[Deferred[Any]] = []

        def before(session: Any, message: Message) -> Any:
            if message.body == b"slow":
                waiting.append(Deferred())
                return waiting[-1]
            return message

        for hook in ("before_message", "before_publish"):
            waiting.clear()
            core = Core(Config(limits=Limits(held_frames_max=3)))
            setattr(core.hooks, hook, before)
            ann, bob = core.connect("ann"), core.connect("bob")
            bob.send(kinds.SUBSCRIBE, "c")
            bob.receive()

            ann.send(kinds.PUBLISH, "c", b"slow")
            for body in (b"1", b"slow", b"2"):
                ann.send(kinds.PUBLISH, "c", body)
            self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.PUBLISH, "c", b"3"))), errors.RateExceeded.code)
            self.assertEqual(ann.peer.pauses, {"hook"})
            bob.send(kinds.PUBLISH, "c", b"b", seq=0)
            self.assertEqual([message.body for message in bob.receive()], [b"b"])

            waiting[0].callback(Message(kinds.PUBLISH, "c", b"slow!"))
            self.assertEqual([message.body for message in bob.receive()], [b"slow!", b"1"])
            self.assertEqual(ann.peer.pauses, {"hook"})

            waiting[1].errback(errors.Refused("no"))
            self.assertEqual([message.body for message in bob.receive()], [b"2"])
            self.assertEqual((ann.peer.pauses, core.router.suspended), (set(), {}))

    def test_after_message_runs_once_per_message(self):
        after: list[bytes] = []
        waiting: list[Deferred[Any]] = []

        def before(session: Any, message: Message) -> Any:
            if message.body == b"slow":
                waiting.append(Deferred())
                return waiting[-1]
            return message

        for hook in ("before_message", "before_publish"):
            core = Core(after_message=lambda session, message: after.append(message.body))
            setattr(core.hooks, hook, before)
            ann = core.connect("ann")
            for body in (b"1", b"slow", b"2"):
                ann.send(kinds.PUBLISH, "c", body)
            self.assertEqual(after, [b"1"], hook)
            waiting.pop().callback(None)
            self.assertEqual(after, [b"1", b"slow", b"2"], hook)
            after.clear()

    def test_hook_result_is_ignored_after_session_ends(self):
        later: Deferred[Any] = Deferred()
        core = Core(before_message=lambda session, message: later)
        ann = core.connect("ann")
        ann.send(kinds.PUBLISH, "c", b"")
        ann.send(kinds.PUBLISH, "c", b"")
        ann.disconnect()
        later.callback(None)
        self.assertEqual(core.router.suspended, {})

    def test_routing_bug_fails_only_its_message(self):
        core = Core()
        ann = core.connect("ann")
        core.router.handlers[kinds.PRESENCE] = lambda session, message: 1 / 0
        self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.PRESENCE, "c"))), errors.InternalError.code)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertIsNone(error_code_of(ann.reply_to(ann.send(kinds.SUBSCRIBE, "c"))))
