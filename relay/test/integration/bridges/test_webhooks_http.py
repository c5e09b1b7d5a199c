"""Tests for webhooks over real sockets: failures, restarts and the sample receiver in the documentation."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from typing import Any

from twisted.internet import reactor as global_reactor
from twisted.internet.defer import Deferred
from twisted.internet.protocol import ProcessProtocol
from twisted.trial.unittest import TestCase
from twisted.web.client import Agent, HTTPConnectionPool
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Site

from relay.bridges.webhooks import WebhookDispatcher, signature
from relay.core.lifecycle_events import LifecycleEvent
from relay.core.metrics import Metrics
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.webhook import SECRET, memory, webhook
from relay.test.support.paths import EXAMPLES
from relay.test.support.polling import until_twisted
from relay.test.support.requirements import require
from relay.util.timer_wheel import TimerWheel


class RecordingReceiver(Resource):
    """Records the events that it accepts. ``answer(events)`` returns the status, or None to never respond."""

    isLeaf = True

    def __init__(self) -> None:
        super().__init__()
        self.answer: Callable[[list[dict[str, Any]]], int | None] = lambda events: 200
        self.events: list[dict[str, Any]] = []
        self.requests = 0
        self.valid_signatures = 0
        self._waiters: list[tuple[Callable[[], bool], Deferred[None]]] = []

    def render_POST(self, request: Any) -> Any:
        self.requests += 1
        body = request.content.read()
        stamp = int(request.getHeader("Relay-Signature").partition(",")[0][2:])
        self.valid_signatures += request.getHeader("Relay-Signature") == signature(SECRET.encode(), stamp, body)
        events = json.loads(body)["events"]
        status = self.answer(events)
        if status is None:
            self._notify_waiters()
            return NOT_DONE_YET
        if status < 300:
            self.events += events
        request.setResponseCode(status)
        self._notify_waiters()
        return b""

    def when(self, condition: Callable[[], bool]) -> Deferred[None]:
        """Return a Deferred that fires after the request that makes ``condition`` true."""
        waiting: Deferred[None] = Deferred()
        self._waiters.append((condition, waiting))
        self._notify_waiters()
        return waiting

    def _notify_waiters(self) -> None:
        for waiter in self._waiters[:]:
            if waiter[0]():
                self._waiters.remove(waiter)
                waiter[1].callback(None)


class HttpTests(TestCase):
    timeout = 60

    def setUp(self):
        reactor: Any = global_reactor
        self.reactor = reactor
        self.receiver = RecordingReceiver()
        self.listen(0)
        self.pool = HTTPConnectionPool(reactor)
        self.addCleanup(self.pool.closeCachedConnections)
        self.agent = Agent(reactor, connectTimeout=5, pool=self.pool)
        self.wheel = TimerWheel(reactor, 0.01)
        self.wheel.start()
        self.addCleanup(self.wheel.stop)
        self.store = memory()
        self.metrics = Metrics()

    def listen(self, number: int) -> None:
        self.port = self.reactor.listenTCP(number, Site(self.receiver), interface="127.0.0.1")
        self.addCleanup(self.port.stopListening)
        self.port_number = self.port.getHost().port

    def start_dispatcher(self, **config: Any) -> WebhookDispatcher:
        url = f"http://127.0.0.1:{self.port_number}/"
        dispatcher = WebhookDispatcher(
            (webhook(**{"url": url, "retry_s_min": 0.02, "retry_s_max": 0.1, **config}),),
            store=self.store,
            agent=lambda: self.agent,
            clock=self.reactor,
            wheel=self.wheel,
            unix_time=time.time,
            random=lambda: 0.5,
            random_bytes=os.urandom,
            metrics=self.metrics,
            losses=Core().hub.losses,
        )
        dispatcher.startService()
        self.addCleanup(dispatcher.stopService)
        return dispatcher

    def enqueue_events(self, hooks: WebhookDispatcher, count: int, first: int = 0, channels: int = 5) -> None:
        """Enqueue events across several channels, numbered in their ``since`` field."""
        for number in range(first, first + count):
            at = int(time.time() * 1000)
            hooks.enqueue(LifecycleEvent("joined", "default", at, f"c.{number % channels}", since=number + 1))

    def assert_in_order(self, count: int, channels: int = 5) -> None:
        """Assert that each event arrived once, and in order within its channel."""
        by_channel: dict[str, list[int]] = {}
        for event in self.receiver.events:
            by_channel.setdefault(event["channel"], []).append(event["since"] - 1)
        expected = {f"c.{channel}": list(range(channel, count, channels)) for channel in range(channels)}
        self.assertEqual(by_channel, expected)
        self.assertEqual(self.receiver.requests, self.receiver.valid_signatures)

    def drop_duplicates(self) -> None:
        first: dict[str, dict[str, Any]] = {}
        for event in self.receiver.events:
            first.setdefault(event["id"], event)
        self.receiver.events = list(first.values())

    async def test_events_arrive_in_order_despite_failures(self) -> None:
        statuses = [500, 200, 503, 404, 200, 429, 301, 200, 200, 500]

        def answer(events: list[dict[str, Any]]) -> int | None:
            return statuses.pop() if statuses else 200

        self.receiver.answer = answer
        hooks = self.start_dispatcher(batch_max=7)
        self.enqueue_events(hooks, 200)
        await self.receiver.when(lambda: len(self.receiver.events) >= 200)
        self.assert_in_order(200)
        counts = self.metrics.webhooks["w"]
        await until_twisted(self.reactor, lambda: not counts.waiting)
        self.assertEqual((counts.delivered, counts.failed, dict(counts.dropped)), (200, 6, {}))

    async def test_timed_out_delivery_is_retried(self) -> None:
        self.receiver.answer = lambda events: None if self.receiver.requests == 1 else 200
        hooks = self.start_dispatcher(timeout_s=0.2)
        self.enqueue_events(hooks, 10)
        await until_twisted(self.reactor, lambda: not self.metrics.webhooks["w"].waiting)
        self.drop_duplicates()  # on a busy host, other responses may time out too
        self.assert_in_order(10)

    async def test_events_wait_for_unreachable_receiver(self) -> None:
        await self.port.stopListening()
        hooks = self.start_dispatcher()
        self.enqueue_events(hooks, 50)
        counts = self.metrics.webhooks["w"]
        await until_twisted(self.reactor, lambda: counts.failed >= 2)
        self.enqueue_events(hooks, 50, 50)
        self.listen(self.port_number)
        await self.receiver.when(lambda: len(self.receiver.events) >= 100)
        self.assert_in_order(100)

    async def test_restarts_lose_no_events(self) -> None:
        """Only the events that were in flight at a shutdown may be repeated."""
        first = 0
        for _ in range(4):
            hooks = self.start_dispatcher(batch_max=3, parallel_max=2)
            self.enqueue_events(hooks, 40, first)
            first += 40
            goal = len(self.receiver.events) + 15
            await self.receiver.when(lambda goal=goal: len(self.receiver.events) >= goal)  # type: ignore[misc]
            hooks.stopService()
        hooks = self.start_dispatcher()
        await until_twisted(self.reactor, lambda: not self.metrics.webhooks["w"].waiting)
        with_duplicates = len(self.receiver.events)
        self.drop_duplicates()
        self.assertLessEqual(with_duplicates - len(self.receiver.events), 4 * 2 * 3)
        self.assert_in_order(160)

    async def test_documented_receiver_verifies_and_prints_events(self) -> None:
        require("checkout")
        receiver = ExampleReceiver({**os.environ, "RELAY_WEBHOOK_SECRET": SECRET})
        self.reactor.spawnProcess(
            receiver, sys.executable, [sys.executable, str(EXAMPLES / "webhook_receiver.py"), "0"], receiver.environment
        )
        self.addCleanup(receiver.stop)
        await receiver.wait_for_lines(1)
        url = receiver.out.decode().strip()
        forged = self.start_dispatcher(url=url, secret="not the secret of it", name="forged")
        self.enqueue_events(forged, 1)
        await until_twisted(self.reactor, lambda: self.metrics.webhooks["forged"].failed)
        forged.stopService()
        hooks = self.start_dispatcher(url=url)
        self.enqueue_events(hooks, 10)
        await receiver.wait_for_lines(11)
        self.receiver.events = [json.loads(line) for line in receiver.out.decode().splitlines()[1:]]
        self.assert_in_order(10)


class ExampleReceiver(ProcessProtocol):
    """Runs the receiver from the manual as a process."""

    def __init__(self, environment: dict[str, str]) -> None:
        self.environment = environment
        self.out = b""
        self.ended: Deferred[None] = Deferred()
        self._waiters: list[tuple[int, Deferred[None]]] = []

    def wait_for_lines(self, count: int) -> Deferred[None]:
        waiting: Deferred[None] = Deferred()
        self._waiters.append((count, waiting))
        self._notify_waiters()
        return waiting

    def stop(self) -> Deferred[None]:
        if not self.ended.called:
            self.transport.signalProcess("KILL")  # type: ignore[union-attr]  # it runs
        return self.ended

    def _notify_waiters(self) -> None:
        for waiter in self._waiters[:]:
            if self.out.count(b"\n") >= waiter[0]:
                self._waiters.remove(waiter)
                waiter[1].callback(None)

    # --- ProcessProtocol

    def outReceived(self, data: bytes) -> None:  # noqa: N802 - Twisted's name
        self.out += data
        self._notify_waiters()

    def processEnded(self, reason: Any) -> None:  # noqa: N802 - Twisted's name
        self.ended.callback(None)
