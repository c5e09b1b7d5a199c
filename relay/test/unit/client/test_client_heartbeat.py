"""Tests for the client core's heartbeats and idle timeouts."""

from __future__ import annotations

from twisted.trial import unittest

from relay.client.protocol import effects
from relay.test.support.fixtures.client import ClientHarness, event
from relay.wire import handshake, kinds
from relay.wire.message import Message


class HeartbeatTests(unittest.TestCase):
    def test_silence_is_asked_then_closed(self) -> None:
        """The client pings after one silent heartbeat interval, and disconnects after two and a half."""
        bench = ClientHarness().start(heartbeat_ms=10_000)
        bench.wait(9.9)
        self.assertEqual(bench.sent, [])

        bench.wait(0.2)
        ping = bench.last(kinds.PING)
        self.assertTrue(ping.seq)
        self.assertEqual(ping.fields, {kinds.RECEIVED: 0})

        bench.wait(14.8)
        self.assertEqual(bench.effects_of(effects.Hangup), [])
        bench.wait(0.2)
        self.assertEqual(bench.effects_of(effects.Hangup), [effects.Hangup(1, True)])
        self.assertIn("waiting", bench.states)

    def test_a_busy_stream_falls_silent(self) -> None:
        """The client pings after two seconds and disconnects after five more.

        It then starts overlapping attempts, and resumes on the first that connects.
        """
        bench = ClientHarness().start(heartbeat_ms=25_000)
        for _ in range(25):
            bench.wait(0.5)
            bench.deliver(event("state"))

        bench.wait(1.9)
        self.assertEqual(bench.sent, [])
        bench.wait(0.2)
        self.assertEqual(bench.sent_kinds(), ["ping"])

        bench.wait(5)
        self.assertEqual(bench.effects_of(effects.Hangup), [effects.Hangup(1, True)])

        bench.wait(5.1)
        first, second, third = bench.effects_of(effects.Connect)
        self.assertEqual(bench.states, ["waiting", "connecting"])

        bench.core.link.connected(second.attempt, bench.now)
        bench.take()
        self.assertEqual(
            {hangup.attempt for hangup in bench.effects_of(effects.Hangup)}, {1, first.attempt, third.attempt}
        )
        hello = handshake.read(bench.last(kinds.HELLO), handshake.Hello)
        assert hello.resume is not None
        self.assertEqual(hello.resume.received, 25)

    def test_attempts_do_not_overlap_after_a_reset(self):
        """The network works, so a server that responds slowly is busy."""
        bench = ClientHarness().start()

        bench.lose()
        bench.wait(9)

        self.assertEqual(len(bench.effects_of(effects.Connect)), 1)

    def test_a_quiet_stream_is_left_alone(self) -> None:
        bench = ClientHarness().start(heartbeat_ms=25_000)
        for _ in range(20):
            bench.wait(3)
            bench.deliver(event("chat"))
        bench.wait(24)
        self.assertEqual(bench.sent, [])

    def test_datagrams_end_by_silence(self) -> None:
        """UDP does not report a lost server, so the client pings at growing intervals and waits ten seconds."""
        bench = ClientHarness("udp://one:1").start(heartbeat_ms=15_000)
        ping_delays_s = []
        for _ in range(5):
            before = bench.now
            while not bench.sent:
                bench.wait(0.5)
            ping_delays_s.append(bench.now - before)
            bench.deliver(Message(kinds.PONG, seq=bench.last(kinds.PING).seq))
            bench.clear()
        self.assertEqual(ping_delays_s, [2, 4, 8, 15, 15])

        bench.deliver(event("a"))
        bench.wait(2)
        self.assertEqual(len(bench.sent), 1)

        bench.wait(9.9)
        self.assertEqual(bench.effects_of(effects.Hangup), [])
        bench.wait(0.2)
        self.assertEqual(bench.effects_of(effects.Hangup), [effects.Hangup(1, True)])

    def test_network_error_triggers_server_probe(self) -> None:
        bench = ClientHarness("kcp://one:1").start(heartbeat_ms=15_000)
        for server_responds in (True, False):
            for _ in range(3):
                bench.core.link.told(1, (), bench.now)
            self.assertEqual([message.kind for message in bench.sent], [kinds.PING])
            if server_responds:
                bench.deliver(Message(kinds.PONG, seq=bench.last(kinds.PING).seq))
                bench.wait(1.5)
                self.assertEqual(bench.effects_of(effects.Hangup), [])
                bench.clear()

        bench.wait(1.1)
        self.assertEqual(bench.effects_of(effects.Hangup), [effects.Hangup(1, True)])

    def test_any_frame_is_a_sign_of_life(self) -> None:
        bench = ClientHarness().start(heartbeat_ms=10_000)
        for _ in range(5):
            bench.wait(9)
            bench.deliver(event("a"))
        self.assertEqual(bench.sent, [])

    def test_a_ping_is_answered_with_its_seq_and_the_count(self) -> None:
        bench = ClientHarness().start()
        bench.deliver(event("a"), event("b"), Message(kinds.PING, seq=9))
        self.assertEqual(bench.sent, [Message(kinds.PONG, seq=9, fields={kinds.RECEIVED: 2})])

    def test_the_count_is_reported_after_so_many_bytes(self) -> None:
        bench = ClientHarness().start(resume_ack_bytes=1000)
        for _ in range(10):
            bench.deliver(event("a", bytes(200)))
        reports = [message.get(kinds.RECEIVED) for message in bench.sent]
        self.assertGreaterEqual(len(reports), 2)
        self.assertTrue(all(later - earlier <= 5 for earlier, later in zip([0, *reports], reports, strict=False)))


class ProbeTests(unittest.TestCase):
    def setUp(self):
        self.client = ClientHarness().start(heartbeat_ms=25_000)
        self.link = self.client.core.link

    def seconds_until_disconnect(self):
        started_at = self.client.now
        self.link.expect_traffic()
        while self.link.state == "ready":
            self.client.wait(0.1)
        return round(self.client.now - started_at)

    def upload(self, size):
        self.client.core.requests.tell(Message(kinds.PUBLISH, "a", bytes(size)), self.client.now)

    def test_silence_is_noticed_in_seconds(self):
        self.assertEqual(self.seconds_until_disconnect(), 4)

    def test_steady_traffic_needs_no_ping(self):
        for _ in range(20):
            self.link.expect_traffic()
            self.client.wait(1)
            self.client.deliver(event("a"))
        self.assertEqual(self.client.sent, [])

    def test_client_that_becomes_idle_pings_once(self):
        self.link.expect_traffic()
        self.client.wait(2)
        self.client.deliver(Message(kinds.PONG))
        self.client.wait(24)
        self.assertEqual(self.client.sent_kinds(), ["ping"])

    def test_pending_heartbeat_is_hastened(self):
        self.client.wait(26)
        self.assertEqual(self.seconds_until_disconnect(), 3)

    def test_slow_upload_gets_more_time(self):
        self.upload(480_000)
        self.assertEqual(self.seconds_until_disconnect(), 21)

    def test_fast_upload_does_not(self):
        for count in (1, 2, 3):
            self.upload(480_000)
            self.client.wait(1)
            self.client.deliver(Message(kinds.PONG, fields={kinds.RECEIVED: count}))
        self.upload(480_000)
        self.assertEqual(self.seconds_until_disconnect(), 4)

    def test_repeated_timeouts_back_off(self):
        durations_s = []
        for _ in range(4):
            durations_s.append(self.seconds_until_disconnect())
            self.client.reconnect(heartbeat_ms=25_000)
        self.assertEqual(durations_s, [4, 4, 7, 13])

    def test_stalled_client_reads_before_it_gives_up(self):
        self.link.expect_traffic()
        self.client.wait(2)
        self.client.now += 10
        self.client.wait(0.1)
        self.assertEqual(self.link.state, "ready")
        self.client.wait(1)
        self.assertNotEqual(self.link.state, "ready")
