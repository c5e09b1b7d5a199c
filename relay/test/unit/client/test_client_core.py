"""Tests for the client core against a scripted server, with a fake clock and no sockets."""

from __future__ import annotations

from twisted.trial import unittest

from relay.client.options import Identity
from relay.client.protocol import effects
from relay.client.protocol.connection import CannotConnect
from relay.client.protocol.deadlines import Deadlines
from relay.errors import (
    BadBody,
    BadName,
    ConnectionClosed,
    DeadlineExceeded,
    Denied,
    Expired,
    FrameTooLarge,
    Full,
    NoProvider,
    Unauthenticated,
)
from relay.test.support.fixtures.client import ClientHarness, event
from relay.wire import handshake, kinds
from relay.wire.message import Message

TWO_SERVERS = ("tcp://one:1", "tcp://two:2")


class AttemptTests(unittest.TestCase):
    """Connection attempts (section 5 of the protocol)."""

    def test_starts_at_a_random_address_and_goes_on_to_the_next(self) -> None:
        for draw, expected in ((0.1, ["tcp://one:1", "tcp://two:2"]), (0.6, ["tcp://two:2", "tcp://one:1"])):
            bench = ClientHarness(*TWO_SERVERS, draw=draw)
            bench.core.link.start(bench.now)
            bench.take()
            bench.lose()
            self.assertEqual(bench.attempts, expected)

    def test_first_connection_is_given_up_after_its_rounds(self) -> None:
        bench = ClientHarness(*TWO_SERVERS)
        bench.core.link.start(bench.now)
        bench.take()
        bench.lose()
        bench.lose("refused by two")
        (closed,) = bench.effects_of(effects.Closed)
        self.assertIsInstance(closed.error, CannotConnect)
        self.assertIn("tcp://one:1: refused by two", str(closed.error))
        self.assertEqual(bench.core.next_timer(), float("inf"))

    def test_back_off_is_a_random_part_of_a_growing_span(self) -> None:
        """The delay before round n is drawn from ``backoff_s_min * 2**n``, capped at ``backoff_s_max``."""
        bench = ClientHarness(draw=0.5, connect_rounds_max=0, backoff_s_min=1.0, backoff_s_max=5.0)
        bench.core.link.start(bench.now)
        for _ in range(5):
            bench.take()
            bench.lose()
            bench.retry()
        waits = [effect.wait_s for effect in bench.effects_of(effects.Changed) if effect.state == "waiting"]
        self.assertEqual(waits, [1.0, 2.0, 2.5, 2.5, 2.5])

    def test_a_silent_attempt_is_given_up(self) -> None:
        bench = ClientHarness(*TWO_SERVERS, connect_timeout_s=3.0)
        bench.core.link.start(bench.now)
        bench.open()
        bench.wait(2.9)
        self.assertEqual(bench.effects_of(effects.Hangup), [])
        bench.wait(0.2)
        self.assertEqual(bench.effects_of(effects.Hangup), [effects.Hangup(1, True)])
        self.assertEqual(len(bench.attempts), 2)

    def test_what_an_older_attempt_reports_is_ignored(self) -> None:
        bench = ClientHarness(*TWO_SERVERS)
        bench.core.link.start(bench.now)
        bench.take()
        bench.lose()
        bench.accept()

        bench.core.link.lost(1, "late", bench.now)
        bench.core.link.connected(1, bench.now)
        bench.core.link.received(1, [Message(99)], bench.now)
        self.assertEqual(bench.states[-1], "ready")

    def test_hello_carries_identity_and_features(self) -> None:
        bench = ClientHarness(
            identity=Identity(realm="r", user="u", device="d", token="t", password="p", info={"a": 1})
        )
        bench.core.link.start(bench.now)
        hello = bench.open()
        self.assertEqual(
            (hello.realm, hello.user, hello.device, hello.token, hello.password, hello.info, hello.features),
            ("r", "u", "d", "t", "p", {"a": 1}, ("resume", "renew", "jobs", "bind")),
        )

    def test_addresses_of_the_welcome_are_tried_too(self) -> None:
        """Addresses that are invalid or would drop TLS are ignored."""
        bench = ClientHarness("tls://one:1").start(addresses=("tls://two:2", "tcp://three:3", "junk"))
        bench.lose()
        bench.wait(1)
        bench.lose()
        bench.wait(1)
        self.assertEqual(bench.attempts, ["tls://one:1", "tls://two:2"])

    def test_a_session_frame_before_the_welcome_breaks_the_protocol(self) -> None:
        bench = ClientHarness()
        bench.core.link.start(bench.now)
        bench.open()
        bench.deliver(event("a"))
        goodbye = handshake.read(bench.last(kinds.GOODBYE), handshake.Goodbye)
        self.assertEqual(goodbye.reason, kinds.PROTOCOL)
        self.assertIsInstance(bench.effects_of(effects.Closed)[0].error, CannotConnect)


class GoodbyeTests(unittest.TestCase):
    """Whether, where and when the client reconnects after a goodbye (section 8 of the protocol)."""

    def test_reconnect_false_ends_the_client(self) -> None:
        for reason, type_ in (
            (kinds.KICKED, ConnectionClosed),
            (kinds.UNAUTHORIZED, Unauthenticated),
            (kinds.EXPIRED, Expired),
        ):
            bench = ClientHarness().start()
            bench.ask(kinds.PUBLISH, "c", "w")
            bench.goodbye(reason, False, text="go")
            (closed,) = bench.effects_of(effects.Closed)
            self.assertIsInstance(closed.error, type_)
            self.assertIn("go", str(closed.error))
            self.assertEqual(bench.result("w").outcome, "unknown")

    def test_call_that_crosses_the_goodbye_was_not_done(self):
        bench = ClientHarness().start()
        bench.ask(kinds.PULL, "sum", "handled")
        bench.ask(kinds.PULL, "sum", "crossed")
        bench.goodbye(kinds.DRAIN, True, received=1)
        bench.retry()
        bench.accept(session="new")
        self.assertEqual([bench.result(name).outcome for name in ("handled", "crossed")], ["unknown", "not_done"])

    def test_call_that_is_sent_again_after_a_goodbye_may_have_been_done(self):
        bench = ClientHarness().start()
        bench.ask(kinds.PULL, "sum", "crossed")
        bench.goodbye(kinds.DRAIN, True, received=0)
        bench.retry()
        bench.accept(resumed=True)
        bench.lose()
        bench.reconnect(session="new")
        self.assertEqual(bench.result("crossed").outcome, "unknown")

    def test_drain_names_the_time_and_the_place(self) -> None:
        bench = ClientHarness(*TWO_SERVERS, draw=0.0, backoff_s_min=1.0).start()
        bench.goodbye(kinds.DRAIN, True, reconnect_after_ms=4000, reconnect_to="tcp://three:3")
        self.assertEqual(bench.effects_of(effects.Hangup), [effects.Hangup(1, False)])
        bench.wait(3.9)
        self.assertEqual(bench.attempts, [])
        bench.wait(0.2)
        self.assertEqual(bench.attempts, ["tcp://three:3"])

        bench.lose()
        self.assertEqual(bench.attempts, ["tcp://three:3", "tcp://one:1"])

    def test_a_first_hello_may_be_sent_elsewhere_but_not_for_ever(self) -> None:
        """A limited number of redirects before the welcome do not count as failed attempts."""
        bench = ClientHarness()
        bench.core.link.start(bench.now)
        for _ in range(5):
            bench.open()
            bench.goodbye(kinds.UNAVAILABLE, True, reconnect_to="tcp://there:1")
        self.assertEqual(bench.attempts, ["tcp://one:1"] + 4 * ["tcp://there:1"] + ["tcp://one:1"])
        bench.lose()
        self.assertEqual(len(bench.effects_of(effects.Closed)), 1)

    def test_an_unknown_reason_is_judged_by_its_reconnect(self) -> None:
        for reconnect in (False, True):
            bench = ClientHarness().start()
            body = handshake.Goodbye(200, "novel", reconnect)
            bench.deliver(handshake.write(kinds.GOODBYE, body))
            self.assertEqual(len(bench.effects_of(effects.Closed)), not reconnect)

    def test_the_client_gives_up_when_it_is_told_to(self) -> None:
        """The client stops reconnecting after ``reconnect_timeout_s``."""
        bench = ClientHarness(reconnect_timeout_s=10.0, backoff_s_max=3.0).start()
        bench.lose()
        for _ in range(20):
            bench.wait(3)
            bench.lose()
        (closed,) = bench.effects_of(effects.Closed)
        self.assertIsInstance(closed.error, ConnectionClosed)


class TokenTests(unittest.TestCase):
    """Tokens that the application supplies on demand."""

    def test_the_token_is_asked_for_before_connecting(self) -> None:
        bench = ClientHarness(identity=Identity(token_wanted=True))
        bench.core.link.start(bench.now)
        self.assertEqual(len(bench.effects_of(effects.WantToken)), 1)
        self.assertEqual(bench.attempts, [])
        bench.core.token("t1", bench.now)
        self.assertEqual(bench.open().token, "t1")

    def test_an_expired_session_comes_back_with_a_new_token(self) -> None:
        bench = ClientHarness(identity=Identity(token_wanted=True))
        bench.core.link.start(bench.now)
        bench.core.token("t1", bench.now)
        bench.accept()

        bench.goodbye(kinds.EXPIRED, False)
        bench.wait(1)
        self.assertEqual(len(bench.effects_of(effects.WantToken)), 2)

        bench.core.token("t2", bench.now)
        hello = bench.open()
        self.assertEqual((hello.token, hello.resume), ("t2", None))

    def test_a_session_that_expires_during_its_refresh_comes_back(self) -> None:
        bench = ClientHarness(identity=Identity(token_wanted=True, token="old")).start()
        bench.deliver(handshake.write(kinds.REFRESH, {"expires_in_ms": 5000}, 7))
        bench.core.token("late", bench.now)

        bench.goodbye(kinds.EXPIRED, False)
        self.assertEqual(bench.effects_of(effects.Closed), [])
        bench.wait(1)
        bench.core.token("new", bench.now)
        self.assertEqual(bench.open().token, "new")

    def test_an_expiry_that_is_reported_twice_asks_for_one_subscription_token(self) -> None:
        bench = ClientHarness().start()
        subscriptions = bench.core.subscriptions
        subscriptions.join("news", "listener", handshake.SubscribeOptions(token="t1"), bench.now, renews=True)
        bench.reply(bench.last(kinds.SUBSCRIBE))
        subscriptions.update("news", "listener", handshake.SubscribeOptions(token="t2"), bench.now)

        bench.refuse(bench.last(kinds.SUBSCRIBE), Expired())
        subscriptions.over("news", Expired())
        self.assertEqual(len(bench.effects_of(effects.TokenExpired)), 1)

    def test_a_new_token_that_is_refused_ends_the_client(self) -> None:
        bench = ClientHarness(identity=Identity(token_wanted=True))
        bench.core.link.start(bench.now)
        bench.core.token("t1", bench.now)
        bench.open()
        bench.goodbye(kinds.UNAUTHORIZED, False)
        self.assertIsInstance(bench.effects_of(effects.Closed)[0].error, Unauthenticated)

    def test_the_server_asks_for_a_new_token(self) -> None:
        bench = ClientHarness(identity=Identity(token_wanted=True, token="old")).start()
        bench.deliver(handshake.write(kinds.REFRESH, {"expires_in_ms": 5000}, 7))
        self.assertEqual([(message.kind, message.seq) for message in bench.sent], [(kinds.REPLY, 7)])
        self.assertEqual(len(bench.effects_of(effects.WantToken)), 1)

        bench.core.token("new", bench.now)
        refresh = bench.last(kinds.REFRESH)
        self.assertEqual(refresh.body, b'{"token":"new"}')

        bench.reply(refresh, {"expires_in_ms": 60_000})
        bench.lose()
        self.assertEqual(bench.reconnect().token, "new")

    def test_an_application_without_token_is_told_and_asked_again(self) -> None:
        """A temporary failure of the token callback is retried. A permanent one closes the client."""
        bench = ClientHarness(identity=Identity(token_wanted=True), connect_rounds_max=0)
        bench.core.link.start(bench.now)
        bench.core.token_failed(NoProvider("no"), bench.now)
        self.assertEqual(len(bench.effects_of(effects.Notice)), 1)
        bench.wait(1)
        self.assertEqual(len(bench.effects_of(effects.WantToken)), 2)

        bench.core.token_failed(Unauthenticated("never"), bench.now)
        self.assertEqual(str(bench.effects_of(effects.Closed)[0].error), "never")


class RequestTests(unittest.TestCase):
    def test_an_answer_settles_its_request(self) -> None:
        bench = ClientHarness().start()
        first = bench.ask(kinds.PUBLISH, "c", "first")
        second = bench.ask(kinds.PUBLISH, "c", "second")
        self.assertNotEqual(first.seq, second.seq)

        bench.refuse(second, Denied("no"))
        bench.reply(first, reached=3)
        self.assertEqual(bench.result("first").get(kinds.REACHED), 3)
        error = bench.result("second")
        self.assertIsInstance(error, Denied)
        self.assertEqual((str(error), error.outcome), ("no", "not_done"))

    def test_a_pull_carries_its_deadline_and_is_cancelled_at_it(self) -> None:
        bench = ClientHarness().start()
        pull = bench.ask(kinds.PULL, "p", "w", timeout_s=2.0)
        self.assertEqual(pull.get(kinds.DEADLINE_MS), 2000)

        bench.wait(2)
        error = bench.result("w")
        self.assertIsInstance(error, DeadlineExceeded)
        self.assertEqual(error.outcome, "unknown")
        self.assertEqual(bench.last(kinds.CANCEL).seq, pull.seq)

        bench.reply(pull)
        bench.result("w")

    def test_a_caller_who_gives_up_takes_a_pull_back(self) -> None:
        """An abandoned call is cancelled if it was sent, and otherwise never sent."""
        bench = ClientHarness().start()
        pull = bench.ask(kinds.PULL, "p", "w")
        bench.core.requests.abandon("w", bench.now)
        self.assertEqual(bench.last(kinds.CANCEL).seq, pull.seq)

        bench.lose()
        bench.ask(kinds.PULL, "q", "v")
        bench.core.requests.abandon("v", bench.now)
        bench.reconnect()
        self.assertNotIn("pull", bench.sent_kinds())
        self.assertTrue(bench.is_pending("w") and bench.is_pending("v"))

    def test_progressive_replies_are_streamed(self) -> None:
        for stream, expected in ((True, [b"1", b"2"]), (False, [])):
            bench = ClientHarness().start()
            pull = bench.ask(kinds.PULL, "p", "w", stream=stream)
            for body in (b"1", b"2"):
                bench.deliver(Message(kinds.REPLY, "", body, flags=kinds.MORE, seq=pull.seq))
            self.assertTrue(bench.is_pending("w"))
            bench.reply(pull)
            self.assertEqual([effect.message.body for effect in bench.effects_of(effects.Progress)], expected)
            self.assertEqual(bench.result("w").body, b"" if stream else b"2")

    def test_not_connected_in_time_is_not_done(self) -> None:
        bench = ClientHarness(request_timeout_s=5.0).start()
        bench.lose()
        bench.ask(kinds.PUBLISH, "c", "w")
        bench.core.link.wake(bench.now)
        bench.wait(5)
        self.assertEqual(bench.result("w").outcome, "not_done")

        bench.accept()
        self.assertNotIn("publish", bench.sent_kinds())

    def test_the_queue_is_bounded(self) -> None:
        bench = ClientHarness(queue_frames_max=4).start()
        bench.lose()
        for _ in range(4):
            bench.tell(kinds.PUBLISH, "c")
        self.assertRaises(Full, bench.tell, kinds.PUBLISH, "c")
        bench.core.room("room", bench.now)
        self.assertTrue(bench.is_pending("room"))

        bench.reconnect(resumed=True, session="s1")
        self.assertEqual(bench.sent_kinds().count("publish"), 4)
        self.assertIsNone(bench.result("room"))

    def test_the_queue_is_bounded_in_bytes(self) -> None:
        bench = ClientHarness(queue_bytes_max=1000).start()
        bench.lose()
        bench.tell(kinds.PUBLISH, "c", bytes(900))
        self.assertRaises(Full, bench.tell, kinds.PUBLISH, "c", bytes(900))

    def test_pending_requests_are_bounded(self) -> None:
        bench = ClientHarness(pending_max=2).start()
        bench.ask(kinds.PUBLISH, "c", 1)
        bench.ask(kinds.PUBLISH, "c", 2)
        self.assertRaises(Full, bench.ask, kinds.PUBLISH, "c", 3)

    def test_what_cannot_be_written_fails_at_the_call(self) -> None:
        bench = ClientHarness().start()
        self.assertRaises(BadName, bench.tell, kinds.PUBLISH, "x" * 256)
        self.assertEqual(bench.core.outbound.queued_frames, 0)
        bench.core.link.ping()
        self.assertEqual(bench.sent_kinds(), ["ping"])

    def test_a_frame_over_the_servers_limit_is_not_sent(self) -> None:
        bench = ClientHarness().start(limits=handshake.Limits(frame_bytes_max=1000))
        bench.ask(kinds.PUBLISH, "c", "w", bytes(2000))
        bench.tell(kinds.PUBLISH, "c", bytes(2000))
        self.assertIsInstance(bench.result("w"), FrameTooLarge)
        self.assertIsInstance(bench.effects_of(effects.Notice)[0].error, FrameTooLarge)
        self.assertEqual(bench.sent, [])

    def test_error_names_the_limit_that_the_server_announced(self) -> None:
        bench = ClientHarness().start(limits=handshake.Limits(frame_bytes_max=1000, frame_limit_name="some.setting"))
        bench.ask(kinds.PUBLISH, "c", "w", bytes(2000))
        self.assertIn("1000 (some.setting)", str(bench.result("w")))

    def test_a_refused_message_without_answer_is_noticed(self) -> None:
        bench = ClientHarness().start()
        bench.refuse(Message(kinds.PUBLISH, "secret"), Denied("no"))
        (notice,) = bench.effects_of(effects.Notice)
        self.assertEqual((notice.name, type(notice.error)), ("secret", Denied))

    def test_a_full_transport_holds_frames_back(self) -> None:
        bench = ClientHarness().start()
        bench.core.outbound.writable(False, bench.now)
        bench.tell(kinds.PUBLISH, "c")
        self.assertEqual(bench.sent, [])
        bench.core.outbound.writable(True, bench.now)
        self.assertEqual(bench.sent_kinds(), ["publish"])


class DeadlineTests(unittest.TestCase):
    def test_non_numeric_deadline_is_refused(self) -> None:
        bench = ClientHarness().start()
        self.assertRaises(BadBody, bench.ask, kinds.PULL, "a", "one", timeout_s=float("nan"))
        bench.ask(kinds.PULL, "b", "two", timeout_s=5)
        bench.wait(5)
        self.assertIsInstance(bench.result("two"), DeadlineExceeded)

    def test_they_expire_in_order_and_not_when_cancelled(self) -> None:
        deadlines = Deadlines()
        expired = []
        for name, at in (("b", 2.0), ("a", 1.0), ("never", float("inf")), ("c", 2.0), ("x", 1.5)):
            deadline = deadlines.add(at, lambda now, name=name: expired.append((name, now)))  # type: ignore[misc]
            if name == "x":
                deadline.cancel()
                deadline.cancel()
        self.assertEqual(deadlines.next(), 1.0)

        deadlines.run(2.5)
        self.assertEqual(expired, [("a", 2.5), ("b", 2.5), ("c", 2.5)])
        self.assertEqual(deadlines.next(), float("inf"))

    def test_cancelled_ones_do_not_pile_up(self) -> None:
        deadlines = Deadlines()
        kept = deadlines.add(1e9, lambda now: None)
        for number in range(10_000):
            deadlines.add(float(number), lambda now: None).cancel()
        self.assertLess(len(deadlines._heap), 200)
        kept.cancel()


class ClosingTests(unittest.TestCase):
    def test_close_waits_for_answers_and_acknowledgements(self) -> None:
        bench = ClientHarness().start()
        publish = bench.ask(kinds.PUBLISH, "c", "w")
        bench.tell(kinds.PUBLISH, "c")
        bench.core.close(bench.now)
        self.assertNotIn("goodbye", bench.sent_kinds())

        bench.reply(publish)
        self.assertNotIn("goodbye", bench.sent_kinds())

        bench.deliver(Message(kinds.PONG, seq=bench.last(kinds.PING).seq, fields={kinds.RECEIVED: 2}))
        self.assertEqual(bench.sent_kinds()[-1], "goodbye")
        self.assertEqual(bench.effects_of(effects.Closed), [effects.Closed(None)])

    def test_close_does_not_wait_for_ever(self) -> None:
        bench = ClientHarness(close_timeout_s=2.0).start()
        bench.ask(kinds.PULL, "p", "w")
        bench.core.close(bench.now)
        bench.wait(2)
        self.assertEqual(len(bench.effects_of(effects.Closed)), 1)
        self.assertIsInstance(bench.result("w"), ConnectionClosed)

    def test_closing_twice_closes_at_once(self) -> None:
        bench = ClientHarness().start()
        bench.ask(kinds.PULL, "p", "w")
        bench.core.close(bench.now)
        bench.core.close(bench.now)
        self.assertEqual(bench.effects_of(effects.Closed), [effects.Closed(None)])
        self.assertEqual(bench.result("w").outcome, "unknown")

    def test_call_after_close_fails_as_not_done(self) -> None:
        bench = ClientHarness().start()
        bench.core.close(bench.now)
        self.assertEqual(len(bench.effects_of(effects.Closed)), 1)
        error = self.assertRaises(ConnectionClosed, bench.ask, kinds.PUBLISH, "c", "w")
        self.assertEqual(error.outcome, "not_done")
        self.assertRaises(ConnectionClosed, bench.join, "c", "l")
        self.assertEqual(bench.core.next_timer(), float("inf"))
