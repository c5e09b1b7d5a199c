"""Tests for how wall-clock deadlines and durations behave when the system clock changes."""

from __future__ import annotations

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.clock import ClusterClock
from relay.config import Config, Limits
from relay.config.auth import EVERYTHING
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.links import capture_log_lines
from relay.test.support.fixtures.queue import QueueCore
from relay.util.clock_watch import ClockWatch
from relay.wire import kinds
from relay.wire.handshake import read

HOUR_S = 3600
MINUTE_S = 60


class QueueTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.core = QueueCore()
        self.ann = self.core.connect("ann")
        self.worker = self.core.worker()

    def bodies(self) -> list[bytes]:
        return [body for _, body in self.core.deliveries(self.worker)]

    def test_deliver_at_follows_forward_jump(self) -> None:
        due_ms = int(self.core.hub.unix_time() * 1000) + HOUR_S * 1000
        self.core.put(self.ann, body=b"soon", deliver_at=due_ms)
        self.core.put(self.ann, body=b"later", deliver_at=due_ms + 10_000)

        self.core.set_clock(HOUR_S + 1)
        self.core.pass_time(0.5)
        self.assertEqual(self.bodies(), [b"soon"])
        self.core.pass_time(10)
        self.assertEqual(self.bodies(), [b"later"])

    def test_deliver_at_follows_backward_jump(self) -> None:
        self.core.put(self.ann, body=b"later", deliver_at=int(self.core.hub.unix_time() * 1000) + 5000)
        self.core.set_clock(-10)
        self.core.pass_time(14.5)
        self.assertEqual(self.bodies(), [])
        self.core.pass_time(0.7)
        self.assertEqual(self.bodies(), [b"later"])

    def test_deliver_at_beyond_window_follows_jump(self) -> None:
        due_ms = int(self.core.hub.unix_time() * 1000) + HOUR_S * 1000
        for number in range(self.core.queues.registry.rule("jobs").window + 2):
            self.core.put(self.ann, body=b"%d" % number, deliver_at=due_ms)
        self.worker.send(kinds.CONSUME, "jobs", {"credits": 10_000})
        self.core.set_clock(HOUR_S + 1)
        self.core.pass_time(1)
        self.assertGreater(len(self.bodies()), 0)

    def check_back_off(self, by_s: float) -> None:
        """Assert that a 3 s redelivery delay is unaffected by a clock jump of ``by_s``."""
        self.core.put(self.ann)
        self.assertEqual(self.bodies(), [b"x"])
        self.worker.send(kinds.NACK, "jobs", {"delay_ms": 3000}, offset=1)
        self.core.pass_time(0.5)

        self.core.set_clock(by_s)
        self.core.pass_time(2.3)
        self.assertEqual(self.bodies(), [])
        self.core.pass_time(0.5)
        self.assertEqual(self.bodies(), [b"x"])

    def test_backoff_under_forward_jump(self) -> None:
        self.check_back_off(HOUR_S)

    def test_backoff_under_backward_jump(self) -> None:
        self.check_back_off(-HOUR_S)


class ProofTests(SynchronousTestCase):
    """Sessions whose credentials expire."""

    def guest(self, core: Core, lasts_s: float, **more: Any) -> FakeClient:
        """Connect a client whose credential expires after ``lasts_s``."""
        permissions = permissions_for(EVERYTHING, "ann")
        core.identify = lambda hello, peer: Identity(
            "ann", "default", permissions, "test", expires_at=core.hub.unix_time() + lasts_s, **more
        )
        return core.connect()

    def wait(self, core: Core, guest: FakeClient, seconds: float) -> None:
        """Advance the clock while keeping the connection alive."""
        while seconds > 0:
            core.pass_time(min(10, seconds))
            seconds -= 10
            if guest.peer.closed is None:
                guest.send(kinds.PING, seq=0)

    def test_forward_jump_requests_token_refresh(self) -> None:
        core = Core()
        guest = self.guest(core, HOUR_S / 2)
        core.set_clock(HOUR_S)
        self.wait(core, guest, 0.5)
        (request,) = guest.receive(kinds.REFRESH)
        self.assertEqual(read(request, dict), {"expires_in_ms": 30_000})

        self.wait(core, guest, 29)
        self.assertIsNone(guest.peer.closed)
        self.wait(core, guest, 2)
        self.assertEqual(guest.goodbye().reason, kinds.EXPIRED)

    def test_backward_jump_extends_token(self) -> None:
        core = Core()
        guest = self.guest(core, 100)
        core.set_clock(-5 * MINUTE_S)
        self.wait(core, guest, 200)
        self.assertIsNone(guest.peer.closed)
        self.wait(core, guest, 5 * MINUTE_S - 101)
        self.assertIsNone(guest.peer.closed)
        self.wait(core, guest, 3)
        self.assertEqual(guest.goodbye().reason, kinds.EXPIRED)

    def test_duration_ignores_clock_jumps(self) -> None:
        for by_s in (HOUR_S, -HOUR_S):
            core = Core()
            guest = self.guest(core, 100, expires_in=True)
            core.set_clock(by_s)
            self.wait(core, guest, 99)
            self.assertIsNone(guest.peer.closed)
            (session,) = core.hub.sessions.values()
            self.assertAlmostEqual(session.identity.expires_at, core.hub.unix_time() + 1, 3)
            self.assertAlmostEqual(core.hub.unix_time() - session.started_at, 99, 3)
            self.wait(core, guest, 2)
            self.assertEqual(guest.goodbye().reason, kinds.EXPIRED)


class WatchTests(SynchronousTestCase):
    def test_each_observer_is_notified_once(self) -> None:
        """A failing observer does not affect the others, and small jumps are reported together."""
        core = Core(Config(limits=Limits()))
        watch = ClockWatch(core.clock, core.hub.unix_time)
        jumps: list[float] = []
        watch.listeners += [lambda by_s: 1 / 0, lambda by_s: jumps.append(round(by_s, 3))]
        watch.start()

        core.pass_time(10)
        core.wall_offset_s += 60
        core.pass_time(10)
        for _ in range(3):
            core.wall_offset_s -= 0.1
            core.pass_time(1)
        self.assertEqual(jumps, [60, -0.3])
        watch.stop()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 2)

    def test_log_names_the_cluster_as_a_cause_of_a_jump(self) -> None:
        cluster_time_s = 1_800_000_000
        clock = Clock()
        cluster_clock = ClusterClock(1, lambda: cluster_time_s + 48 * HOUR_S, clock.seconds)
        watch = ClockWatch(clock, cluster_clock.now)
        lines = capture_log_lines(self)

        for node in (2, 3):
            cluster_clock.reading_received(node, cluster_time_s * 1000)
        cluster_clock.update_agreed_time(voters=(1, 2, 3))
        watch.check()

        self.assertRegex(lines[-1], "time jumped back by 172800 s;.* adopted its cluster's time")
