"""Tests for the state that the client core preserves across reconnects: the session, subscriptions and user."""

from __future__ import annotations

from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.trial import unittest

from relay.client.protocol import effects
from relay.errors import ConnectionClosed, DeadlineExceeded, Denied, Unavailable
from relay.test.support.fixtures.client import ClientHarness, event
from relay.wire import handshake, kinds
from relay.wire.message import Message

# Steps of the property tests. A step is listed several times to make it more likely.
WIRE_STEPS = ["client", "client", "server", "server", "up", "down", "break"]
REQUEST_STEPS = ["ask"] * 4 + ["respond"] * 2 + ["resume", "new session", "wait", "abandon"]
SUBSCRIPTION_STEPS = ["join", "join", "leave", "leave", "respond", "cut", "deadline", "resume", "new session"]


class ResumeTests(unittest.TestCase):
    """Resuming a session (section 6 of the protocol)."""

    def test_resume_resends_missing_frames_in_order(self) -> None:
        bench = ClientHarness().start(secret="shh")
        for body in (b"1", b"2", b"3"):
            bench.tell(kinds.PUBLISH, "c", body)
        waiting = bench.ask(kinds.PULL, "p", "w", b"4")
        bench.deliver(event("a"), event("b"))

        bench.lose()
        bench.tell(kinds.PUBLISH, "c", b"5")
        hello = bench.reconnect(resumed=True, session="s1", received=2)
        self.assertEqual(hello.resume, handshake.Resume("s1", "shh", 2))
        self.assertEqual([message.body for message in bench.sent[1:]], [b"3", b"4", b"5"])
        self.assertTrue(bench.effects_of(effects.Changed)[-1].resumed)

        bench.reply(waiting)
        self.assertEqual(bench.result("w").kind, kinds.REPLY)

    def test_a_goodbye_that_invites_back_resumes_too(self) -> None:
        bench = ClientHarness().start()
        bench.goodbye(kinds.DRAIN, True)
        resume = bench.reconnect(resumed=True, session="s1").resume
        assert resume is not None
        self.assertEqual(resume.session, "s1")

    def test_a_new_session_fails_what_was_sent_and_sends_what_was_not(self) -> None:
        """Read-only requests are safe to repeat, so they are sent again."""
        bench = ClientHarness().start()
        bench.ask(kinds.PUBLISH, "c", "sent")
        bench.ask(kinds.PRESENCE, "c", "reading", fate="again")
        bench.tell(kinds.PUBLISH, "c", b"told")

        bench.lose()
        bench.ask(kinds.PUBLISH, "c", "unsent", b"unsent")
        bench.reconnect()

        error = bench.result("sent")
        self.assertIsInstance(error, ConnectionClosed)
        self.assertEqual(error.outcome, "unknown")
        self.assertEqual(
            [(kinds.KINDS[message.kind], message.body) for message in bench.sent[1:]],
            [("presence", b""), ("publish", b"unsent")],
        )
        self.assertEqual(bench.effects_of(effects.Changed)[-1].lost, 1)

        bench.reply(bench.last(kinds.PRESENCE))
        bench.reply(bench.last(kinds.PUBLISH))
        self.assertEqual((bench.result("reading").kind, bench.result("unsent").kind), (kinds.REPLY, kinds.REPLY))

    def test_without_the_feature_nothing_is_kept(self) -> None:
        bench = ClientHarness().start(features=(), secret="")
        bench.tell(kinds.PUBLISH, "c")
        bench.core.link.ping()
        self.assertEqual(bench.last(kinds.PING).fields, None)
        bench.lose()
        self.assertEqual(bench.reconnect(features=()).resume, None)
        self.assertNotIn("publish", bench.sent_kinds())

    def test_the_window_bounds_what_is_kept(self) -> None:
        bench = ClientHarness(unacked_bytes_max=1000).start()
        for _ in range(5):
            bench.tell(kinds.PUBLISH, "c", bytes(400))
        self.assertEqual(bench.sent_kinds(), ["publish", "publish", "ping"])
        bench.deliver(Message(kinds.PONG, seq=1, fields={kinds.RECEIVED: 2}))
        self.assertEqual(bench.sent_kinds()[3:], ["publish", "publish", "ping"])

    def test_an_impossible_count_ends_the_session(self) -> None:
        bench = ClientHarness().start()
        bench.tell(kinds.PUBLISH, "c")
        bench.deliver(Message(kinds.PONG, fields={kinds.RECEIVED: 2}))
        self.assertEqual(bench.sent_kinds()[-1], "goodbye")
        self.assertIsNone(bench.reconnect().resume)

    def test_a_resume_that_was_not_asked_for_ends_the_session(self) -> None:
        bench = ClientHarness()
        bench.core.link.start(bench.now)
        bench.accept(resumed=True)
        self.assertEqual(bench.sent_kinds()[-1], "goodbye")

        bench = ClientHarness().start()
        bench.lose()
        bench.reconnect(resumed=True, session="another")
        self.assertEqual(bench.sent_kinds()[-1], "goodbye")
        self.assertIsNone(bench.reconnect().resume)

    def test_skipped_frames_are_counted_and_reported(self) -> None:
        bench = ClientHarness().start()
        bench.deliver(event("a"), Message(kinds.PONG, fields={kinds.SKIPPED: 5}), event("b"))
        self.assertEqual(bench.effects_of(effects.Gap), [effects.Gap(5)])
        bench.lose()
        resume = bench.reconnect(resumed=True, session="s1").resume
        assert resume is not None
        self.assertEqual(resume.received, 7)

    def test_skipped_frames_are_reported_without_a_resumable_session(self) -> None:
        bench = ClientHarness().start(secret="")
        bench.deliver(Message(kinds.PONG, fields={kinds.SKIPPED: 5, kinds.RECEIVED: 0}))
        self.assertEqual(bench.effects_of(effects.Gap), [effects.Gap(5)])

    def test_what_is_of_an_unknown_kind_counts(self) -> None:
        bench = ClientHarness().start()
        bench.deliver(Message(200), Message(201, seq=4), Message(9))
        self.assertEqual([(message.kind, message.seq) for message in bench.sent], [(kinds.ERROR, 4)])
        bench.lose()
        resume = bench.reconnect(resumed=True, session="s1").resume
        assert resume is not None
        self.assertEqual(resume.received, 2)


class LossyWire:
    """A client core and a minimal server that exchange numbered frames over a connection that can break."""

    def __init__(self) -> None:
        self.bench = ClientHarness(unacked_bytes_max=400).start()
        self.up: list[Message] = []  # sent by the client, not yet arrived
        self.down: list[Message] = []
        self.client_sent_count = 0
        self.client_received: list[bytes] = []
        self.server_sent: list[Message] = []  # all its session frames, ever
        self.server_acknowledged = 0
        self.server_received: list[bytes] = []
        self._seen = 0  # effects looked at

    def collect_effects(self) -> None:
        """Collect the frames that the client has sent or delivered since the last call."""
        self.bench.take()
        for effect in self.bench.effects[self._seen :]:
            if isinstance(effect, effects.Send):
                self.up.append(effect.message)
            elif isinstance(effect, effects.Deliver):
                self.client_received.append(effect.message.body)
        self._seen = len(self.bench.effects)

    def client_sends(self) -> None:
        self.bench.tell(kinds.PUBLISH, "c", b"%d" % self.client_sent_count)
        self.client_sent_count += 1
        self.collect_effects()

    def server_sends(self) -> None:
        message = event("c", b"%d" % len(self.server_sent))
        self.server_sent.append(message)
        self.down.append(message)

    def deliver_to_server(self, count: int) -> None:
        """Deliver up to ``count`` frames in flight to the server."""
        for message in self.up[:count]:
            if message.kind >= kinds.SESSION_KIND_MIN:
                self.server_received.append(message.body)
            elif message.kind == kinds.PING:
                self.down.append(
                    Message(kinds.PONG, seq=message.seq, fields={kinds.RECEIVED: len(self.server_received)})
                )
            if message.kind in (kinds.PING, kinds.PONG):
                self.server_acknowledged = message.get(kinds.RECEIVED)
        del self.up[:count]

    def deliver_to_client(self, count: int) -> None:
        """Deliver up to ``count`` frames in flight to the client."""
        part = self.down[:count]
        del self.down[:count]
        self.bench.deliver(*part)
        self.collect_effects()

    def break_and_resume(self) -> None:
        """Lose the frames in flight, reconnect and resume."""
        self.down.clear()
        self.bench.lose()
        self.bench.retry()
        resume = self.bench.open().resume
        assert resume is not None
        assert self.server_acknowledged <= resume.received <= len(self.server_sent)
        self.collect_effects()
        self.up.clear()
        welcome = handshake.Welcome(
            "s1",
            secret="x",
            resumed=True,
            received=len(self.server_received),
            resume_ack_bytes=100,
            features=("resume",),
        )
        self.bench.deliver(handshake.write(kinds.WELCOME, welcome))
        self.down += self.server_sent[resume.received :]
        self.collect_effects()

    def settle(self) -> None:
        """Deliver frames until none is in flight."""
        while self.up or self.down:
            self.deliver_to_server(len(self.up))
            self.deliver_to_client(len(self.down))


class LossTests(unittest.TestCase):
    @settings(max_examples=150)
    @given(st.lists(st.tuples(st.sampled_from(WIRE_STEPS), st.integers(0, 8)), max_size=60))
    def test_a_lossy_connection_loses_nothing(self, steps: list[tuple[str, int]]) -> None:
        wire = LossyWire()
        for step, count in steps:
            if step == "client":
                wire.client_sends()
            elif step == "server":
                wire.server_sends()
            elif step == "up":
                wire.deliver_to_server(count)
            elif step == "down":
                wire.deliver_to_client(count)
            else:
                wire.break_and_resume()

        wire.break_and_resume()
        wire.settle()
        self.assertEqual(wire.server_received, [b"%d" % number for number in range(wire.client_sent_count)])
        self.assertEqual(wire.client_received, [message.body for message in wire.server_sent])


class SettlingTests(unittest.TestCase):
    @settings(max_examples=50)
    @given(st.data())
    def test_every_question_is_settled_once(self, data: st.DataObject) -> None:
        """Each request that is not abandoned completes exactly once, and none is sent in two sessions."""
        bench = ClientHarness(request_timeout_s=3.0, backoff_s_max=0.2).start()
        request_count = 0
        abandoned: set[int] = set()
        sessions_of: dict[str, set[int]] = {}  # question -> the sessions that it was sent in
        seen = 0

        for step in data.draw(st.lists(st.sampled_from(REQUEST_STEPS), max_size=40)):
            ledger = bench.core.outbound.ledger
            assert ledger is not None
            pending = [message for message in bench.sent if message.name[:1] == "q" and bench.is_pending(message.name)]
            if step == "ask":
                request_count += 1
                bench.ask(
                    data.draw(st.sampled_from([kinds.PUBLISH, kinds.PULL])), f"q{request_count}", f"q{request_count}"
                )
            elif step == "respond" and pending:
                request = data.draw(st.sampled_from(pending))
                if data.draw(st.booleans()):
                    bench.reply(request)
                else:
                    bench.refuse(request, Denied("no"))
            elif step == "resume":
                received = data.draw(st.integers(ledger.sent - len(ledger.kept), ledger.sent))
                bench.lose()
                bench.retry()
                bench.accept(resumed=True, session=f"s{bench.sessions}", received=received)
            elif step == "new session":
                bench.lose()
                bench.retry()
                bench.accept()
            elif step == "wait":
                bench.wait(data.draw(st.sampled_from([0.1, 1.0, 3.0])))
            elif step == "abandon" and request_count:
                number = data.draw(st.integers(1, request_count))
                if bench.is_pending(f"q{number}"):
                    abandoned.add(number)
                bench.core.requests.abandon(f"q{number}", bench.now)

            for message in bench.sent[seen:]:
                sessions_of.setdefault(message.name, set()).add(bench.sessions)
            seen = len(bench.sent)

        bench.core.link.finish()
        self.assertTrue(all(len(sessions) == 1 for name, sessions in sessions_of.items() if name))
        for number in range(1, request_count + 1):
            if number in abandoned:
                self.assertTrue(bench.is_pending(f"q{number}"))
            else:
                bench.result(f"q{number}")
        self.assertEqual(len(bench.core.requests), 0)
        self.assertEqual(bench.core.next_timer(), float("inf"))


class SubscriptionTests(unittest.TestCase):
    def test_listeners_share_one_subscription(self) -> None:
        bench = ClientHarness().start()
        bench.join("c", "one")
        bench.reply(bench.last(kinds.SUBSCRIBE))
        bench.join("c", "two")
        self.assertIsNone(bench.result("two"))

        bench.leave("c", "one", "left")
        self.assertIsNone(bench.result("left"))
        self.assertEqual(bench.sent_kinds(), ["subscribe"])

        bench.leave("c", "two", "gone")
        self.assertTrue(bench.is_pending("gone"))
        bench.reply(bench.last(kinds.UNSUBSCRIBE))
        self.assertIsNone(bench.result("gone"))

    def test_an_event_reaches_each_matching_listener_once(self) -> None:
        bench = ClientHarness().start()
        for name, listener in (("room.1", "a"), ("room.1", "b"), ("room.*", "c"), ("**", "d"), ("room.2", "e")):
            bench.join(name, listener)
        bench.deliver(event("room.1", b"x"))
        ((listeners, body),) = bench.delivered()
        self.assertEqual((sorted(listeners), body), (["a", "b", "c", "d"], b"x"))

    def test_presence_is_asked_for_when_one_wants_it(self) -> None:
        bench = ClientHarness().start()
        bench.join("c", "plain", role="r")
        bench.reply(bench.last(kinds.SUBSCRIBE))

        bench.join("c", "curious", presence=True)
        self.assertEqual(bench.last(kinds.SUBSCRIBE).body, b'{"presence":true,"role":"r"}')
        bench.reply(bench.last(kinds.SUBSCRIBE), {"presence": [{"session": "s9"}]})
        self.assertIn(b"s9", bench.result("curious").body)

        presence_kinds = (kinds.JOINED, kinds.LEFT, kinds.OCCUPIED, kinds.VACATED)
        bench.deliver(*(Message(kind, "c") for kind in presence_kinds))
        self.assertEqual([listeners for listeners, _ in bench.delivered()], [("curious",)] * 4)

    def test_a_refusal_reaches_its_listener_alone(self) -> None:
        bench = ClientHarness().start()
        bench.join("c", "plain")
        bench.reply(bench.last(kinds.SUBSCRIBE))
        bench.join("c", "curious", presence=True)
        bench.refuse(bench.last(kinds.SUBSCRIBE), Denied("no permission `presence` for channel c"))
        self.assertIsInstance(bench.result("curious"), Denied)
        bench.deliver(event("c"))
        self.assertEqual(bench.delivered(), [(("plain",), b"")])
        self.assertEqual(bench.effects_of(effects.Ended), [])

    def test_a_new_session_subscribes_again(self) -> None:
        bench = ClientHarness().start()
        for name in ("a", "b"):
            bench.join(name, f"on {name}")
            bench.reply(bench.last(kinds.SUBSCRIBE))

        bench.lose()
        bench.join("c", "on c")
        bench.reconnect()
        requests = [message for message in bench.sent if message.kind == kinds.SUBSCRIBE]
        self.assertEqual([message.name for message in requests], ["a", "b", "c"])

        bench.reply(requests[0])
        bench.refuse(requests[1], Denied("no more"))
        bench.reply(requests[2])
        (ended,) = bench.effects_of(effects.Ended)
        self.assertEqual((ended.listener, type(ended.error)), ("on b", Denied))
        self.assertEqual(bench.result("on c").kind, kinds.REPLY)

        bench.deliver(event("a"), event("b"))
        self.assertEqual([listeners for listeners, _ in bench.delivered()], [("on a",), ()])

    def test_subscription_survives_leaderless_cluster(self) -> None:
        bench = ClientHarness().start()
        bench.join("a", "on a")
        bench.reply(bench.last(kinds.SUBSCRIBE))

        bench.lose()
        bench.reconnect()
        first = bench.last(kinds.SUBSCRIBE)
        fields = {kinds.ERROR_CODE: Unavailable.code, kinds.TEMPORARY: True}
        bench.deliver(Message(kinds.ERROR, "a", b"no leader is known", kinds.TEXT, 0, first.seq, fields))
        bench.wait(1.0)
        self.assertNotEqual(bench.last(kinds.SUBSCRIBE).seq, first.seq)

        bench.reply(bench.last(kinds.SUBSCRIBE))
        bench.deliver(event("a"))
        self.assertEqual(
            (bench.effects_of(effects.Ended), [listeners for listeners, _ in bench.delivered()]), ([], [("on a",)])
        )

    def test_resumed_session_does_not_resubscribe(self) -> None:
        bench = ClientHarness().start()
        bench.join("a", "on a")
        bench.reply(bench.last(kinds.SUBSCRIBE))
        bench.lose()
        bench.reconnect(resumed=True, session="s1", received=1)
        self.assertNotIn("subscribe", bench.sent_kinds())

    def test_an_unanswered_subscription_is_given_up(self) -> None:
        """The client also unsubscribes, in case the server did process the request."""
        bench = ClientHarness(request_timeout_s=3.0).start()
        bench.join("a", "on a")
        bench.wait(3)
        self.assertIsInstance(bench.result("on a"), DeadlineExceeded)
        self.assertEqual(bench.sent_kinds(), ["subscribe", "unsubscribe"])

    def test_one_that_was_taken_back_unsent_is_never_sent(self) -> None:
        bench = ClientHarness().start()
        bench.lose()
        bench.join("a", "on a")
        bench.leave("a", "on a", "left")
        self.assertIsNone(bench.result("left"))
        bench.reconnect(resumed=True, session="s1")
        self.assertEqual(bench.sent_kinds(), ["hello"])

    def test_closing_client_ends_subscriptions(self) -> None:
        bench = ClientHarness().start()
        bench.join("a", "on a")
        bench.reply(bench.last(kinds.SUBSCRIBE))
        bench.join("b", "on b")
        bench.goodbye(kinds.KICKED, False)
        self.assertEqual([effect.listener for effect in bench.effects_of(effects.Ended)], ["on a"])
        self.assertIsInstance(bench.result("on b"), ConnectionClosed)

    def test_refusal_of_a_departed_listener_does_not_confirm_the_next(self) -> None:
        bench = ClientHarness().start()
        bench.join("a", "first")
        bench.join("a", "second")
        bench.leave("a", "first")
        for _ in range(2):
            bench.refuse(bench.last(kinds.SUBSCRIBE), Denied("no"))
        self.assertIsInstance(bench.result("second"), Denied)

    def test_new_listener_gets_only_the_events_after_the_previous_leave(self) -> None:
        """In a cluster, those can precede its own reply."""
        bench = ClientHarness().start()
        bench.join("a", "old")
        bench.leave("a", "old")
        bench.join("a", "new")
        bench.deliver(event("a", b"1"))
        bench.reply(bench.last(kinds.UNSUBSCRIBE))
        bench.deliver(event("a", b"2"))
        self.assertEqual(bench.delivered(), [((), b"1"), (("new",), b"2")])

    @settings(max_examples=100)
    @example([("join", "a", False), ("cut", "a", False), ("leave", "a", False), ("deadline", "a", False)])
    @given(st.lists(st.tuples(st.sampled_from(SUBSCRIPTION_STEPS), st.sampled_from("ab"), st.booleans()), max_size=30))
    def test_any_order_of_joins_and_leaves_ends_right(self, steps: list[tuple[str, str, bool]]) -> None:
        """The server ends up with exactly the channels that have listeners, and each wait is answered once."""
        bench = ClientHarness(backoff_s_max=0.1, request_timeout_s=1).start()
        listeners_by_name: dict[str, set[int]] = {"a": set(), "b": set()}
        leaves: list[int] = []
        server: set[str] = set()
        unanswered: list[Message] = []
        answered = 0

        def serve() -> None:
            nonlocal answered
            unanswered.extend(message for message in bench.sent[answered:] if message.seq)
            answered = len(bench.sent)

        for number, (step, name, presence) in enumerate([*steps, ("resume", "", False)]):
            if step == "join":
                bench.join(name, number, presence=presence)
                listeners_by_name[name].add(number)
            elif step == "leave" and listeners_by_name[name]:
                bench.leave(name, listeners_by_name[name].pop(), number)
                leaves.append(number)
            elif step == "cut":
                bench.lose()
            elif step == "deadline":
                bench.wait(1)
            elif step == "respond" and bench.core.link.state == "ready":
                self._answer(bench, unanswered, server)
            elif step in ("resume", "new session"):
                bench.lose()
                bench.retry()
                if step == "resume":
                    # What was sent and not answered yet has arrived all the same.
                    bench.accept(resumed=True, session=f"s{bench.sessions}", received=self._sent_frames(bench))
                else:
                    unanswered.clear()
                    server.clear()
                    bench.accept()
            serve()

        while unanswered:
            self._answer(bench, unanswered, server)
            serve()
        wanted = {
            name
            for name, listeners in listeners_by_name.items()
            for listener in listeners
            if not isinstance(bench.result(listener), DeadlineExceeded)
        }
        self.assertEqual(server, wanted)
        for waiter in leaves:
            bench.result(waiter)

    def _sent_frames(self, bench: ClientHarness) -> int:
        ledger = bench.core.outbound.ledger
        assert ledger is not None
        return ledger.sent

    def _answer(self, bench: ClientHarness, unanswered: list[Message], server: set[str]) -> None:
        if not unanswered:
            return
        message = unanswered.pop(0)
        if message.kind == kinds.SUBSCRIBE:
            server.add(message.name)
            bench.reply(message)
        elif message.kind == kinds.UNSUBSCRIBE:
            server.discard(message.name)
            bench.reply(message)


class BindTests(unittest.TestCase):
    def test_a_new_session_is_bound_with_the_refreshed_token(self) -> None:
        bench = ClientHarness().start()
        bench.core.bind(handshake.BindOptions(token="first"), "bound", bench.now)
        bench.reply(bench.last(kinds.BIND), {"user": "ann"})
        bench.core.refresh("second", "refreshed", bench.now)
        bench.reply(bench.last(kinds.REFRESH), {})
        bench.lose()
        bench.reconnect()
        self.assertEqual(handshake.read(bench.last(kinds.BIND), handshake.BindOptions).token, "second")

    def test_a_publication_is_not_repeated_under_the_name_of_a_later_bind(self) -> None:
        bench = ClientHarness().start()
        bench.core.requests.ask(Message(kinds.PUBLISH, "c"), "published", bench.now, fate="again")
        bench.core.bind(handshake.BindOptions(user="carol"), "bound", bench.now)
        bench.reply(bench.last(kinds.BIND), {"user": "carol"})
        bench.lose()
        bench.reconnect()
        bench.reply(bench.last(kinds.BIND), {"user": "carol"})
        self.assertEqual(bench.sent_kinds(), ["hello", "bind"])

    def test_a_new_session_is_bound_again_first(self) -> None:
        bench = ClientHarness().start()
        bench.core.bind(handshake.BindOptions(user="ann"), "w", bench.now)
        bench.reply(bench.last(kinds.BIND), {"user": "ann"})
        self.assertEqual(bench.result("w").body, b'{"user":"ann"}')

        bench.join("c", "on c")
        bench.lose()
        bench.tell(kinds.PUBLISH, "c")
        bench.reconnect()
        self.assertEqual(bench.sent_kinds(), ["hello", "bind", "subscribe"])
        bench.reply(bench.last(kinds.BIND), {"user": "ann"})
        self.assertEqual(bench.sent_kinds(), ["hello", "bind", "subscribe", "publish"])

        bench.lose()
        bench.tell(kinds.PUBLISH, "c")
        bench.reconnect()
        bench.refuse(bench.last(kinds.BIND), Denied("no"))
        self.assertEqual(bench.sent_kinds(), ["hello", "bind", "subscribe"])
        self.assertEqual([notice.name for notice in bench.effects_of(effects.Notice)], ["bind", "user"])
