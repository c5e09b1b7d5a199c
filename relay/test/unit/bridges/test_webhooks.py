"""Tests for webhooks: the events sent, their signatures and delivery failures."""

from __future__ import annotations

import hashlib
import hmac
import itertools
import json
import re
from email.utils import formatdate
from pathlib import Path

import msgspec
from prometheus_client import CollectorRegistry, generate_latest
from twisted.internet.error import ConnectionRefusedError
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.metrics import NodeCollector
from relay.bridges.webhooks import ANSWER_BYTES_MAX, REFUSALS_MAX, RETRY_AFTER_S_MAX, WebhookDispatcher, signature
from relay.config import Config
from relay.config.loader.load import load
from relay.config.webhooks import OCCURRENCES, Webhook
from relay.core.lifecycle_events import LifecycleEvent
from relay.node.assembly import service_classes
from relay.node.bridges.webhooks import WebhookService
from relay.node.checks.config import problems
from relay.node.core import CoreService as NodeCore
from relay.node.service import NodeServices
from relay.test.support.fakes_app import FakeAgent
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.webhook import SECRET, memory, webhook
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require
from relay.wire import kinds


class TellingTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core()
        self.agent = FakeAgent()
        self.store = memory()

    def start_webhooks(self, *configs: Webhook) -> WebhookDispatcher:
        core = self.core
        dispatcher = self.webhooks = WebhookDispatcher(
            configs,
            store=self.store,
            agent=lambda: self.agent,
            clock=core.clock,
            wheel=core.hub.wheel,
            unix_time=core.hub.unix_time,
            random=lambda: 1.0,
            random_bytes=lambda size: b"\x01" * size,
            metrics=core.hub.metrics,
            losses=core.hub.losses,
        )
        dispatcher.startService()
        core.hub.on_lifecycle_event = dispatcher.enqueue
        return dispatcher

    def turn(self) -> None:
        self.core.clock.advance(0)

    def sent_events(self) -> list[list[tuple[str, str]]]:
        """Return, for each request so far, its events as (event, channel or user)."""
        requests = []
        for _, _, _, body in self.agent.seen:
            events = json.loads(body)["events"]
            requests.append([(event["event"], event.get("channel") or event.get("user", "")) for event in events])
        return requests

    def test_events_are_posted_with_identifying_headers(self):
        self.start_webhooks(webhook(events=("user_online", "joined", "left")))
        ann = self.core.connect("ann", device="phone")
        ann.send(kinds.SUBSCRIBE, "room.1", {"info": {"x": 1}})
        self.turn()

        ((method, url, headers, body),) = self.agent.seen
        self.assertEqual((method, url), (b"POST", b"http://127.0.0.1:1/hook"))
        payload = json.loads(body)
        at = int(self.core.hub.unix_time() * 1000)
        session = ann.connection.session.id
        common = {"realm": "default", "at": at, "user": "ann"}
        self.assertEqual(
            payload["events"],
            [
                {"id": "010101010101010101-2", "event": "user_online", **common},
                {
                    "id": "010101010101010101-4",
                    "event": "joined",
                    **common,
                    "channel": "room.1",
                    "session": session,
                    "device": "phone",
                    "info": {"x": 1},
                    "since": at,
                },
            ],
        )

        stamp = str(int(self.core.hub.unix_time())).encode()
        digest = hmac.new(SECRET.encode(), stamp + b"." + body, hashlib.sha256).hexdigest()
        for name, value in (
            ("Content-Type", "application/json"),
            ("Relay-Webhook", "w"),
            ("Relay-Delivery", payload["id"]),
            ("Relay-Signature", f"t={stamp.decode()},v1={digest}"),
        ):
            self.assertEqual(headers.getRawHeaders(name), [value])
        self.assertEqual((payload["webhook"], len(payload["id"])), ("w", 32))

    def test_only_configured_events_are_sent(self):
        self.start_webhooks(
            webhook(events=("joined", "left", "session_ended"), channels=("room.*", "hall")),
            webhook(name="other", realm="tenant", events=("user_online",)),
        )
        ann = self.core.connect("ann")
        tenant = self.core.connect("eve", realm="tenant")
        for guest in (ann, tenant):
            for name in ("room.1", "hall", "kitchen"):
                guest.send(kinds.SUBSCRIBE, name)
        self.turn()
        self.assertEqual(
            sorted(self.sent_events()), [[("joined", "room.1"), ("joined", "hall")], [("user_online", "eve")]]
        )

        for _ in range(2):
            self.agent.answer(200)
        ann.disconnect()
        self.turn()
        self.assertEqual(self.sent_events()[2:], [[("left", "room.1"), ("left", "hall"), ("session_ended", "ann")]])

    def test_every_configurable_event_is_sent(self):
        self.start_webhooks(webhook(parallel_max=1))
        ann = self.core.connect("ann")
        ann.send(kinds.SUBSCRIBE, "c")
        ann.disconnect()
        self.core.hub.losses.report("expired", "default", "jobs")
        self.core.hub.losses.send_events()
        self.turn()
        self.assertEqual({event for event, _ in self.sent_events()[0]}, set(OCCURRENCES))

    def test_non_2xx_response_is_retried(self):
        """A retry has the same IDs and a new signature."""
        self.start_webhooks(webhook(retry_s_min=1.0))
        counts = self.core.hub.metrics.webhooks["w"]
        self.core.connect("ann")
        self.turn()
        for failures, fail in enumerate(
            (
                lambda: self.agent.fail(ConnectionRefusedError()),
                lambda: self.agent.answer(503),
                lambda: self.agent.answer(302),
                lambda: self.core.pass_time(10.1),
            ),
            1,
        ):
            fail()
            self.assertEqual((counts.failed, counts.waiting, counts.delivered), (failures, 2, 0))
            while not self.agent.asked:
                self.core.pass_time(0.1)

        self.agent.answer(204)
        while self.agent.asked:
            self.agent.answer(204)
        self.core.pass_time(10)

        bodies = [json.loads(request[3]) for request in self.agent.seen]
        self.assertEqual(bodies[0], bodies[1])
        ids = {event["id"] for body in bodies for event in body["events"]}
        self.assertEqual((counts.waiting, counts.delivered, len(ids)), (0, 2, 2))
        first, last = (
            request[2].getRawHeaders("Relay-Signature") for request in (self.agent.seen[0], self.agent.seen[-1])
        )
        self.assertNotEqual(first, last)

    def test_unreachable_receiver_is_retried_with_backoff(self):
        self.start_webhooks(webhook(batch_max=2, parallel_max=3, retry_s_min=1.0, retry_s_max=4.0))
        for number in range(8):
            self.webhooks.enqueue(
                LifecycleEvent("joined", "default", int(self.core.hub.unix_time() * 1000), f"c{number}")
            )
        self.turn()
        self.assertEqual(len(self.agent.asked), 3)

        for _ in range(3):
            self.agent.fail(ConnectionRefusedError())
        times = []
        for _ in range(4):
            while not self.agent.asked:
                self.core.pass_time(0.05)
            self.assertEqual(len(self.agent.asked), 1)
            times.append(self.core.now)
            self.agent.answer(503)
        waits = [round(later - earlier) for earlier, later in itertools.pairwise(times)]
        self.assertEqual(waits, [2, 4, 4])

        self.core.pass_time(5)
        self.agent.answer(200)
        self.assertEqual(len(self.agent.asked), 3)
        while self.agent.asked:
            self.agent.answer(200)
        channels = [channel for body in self.sent_events() for _, channel in body]
        self.assertEqual(set(channels), {f"c{number}" for number in range(8)})
        self.assertEqual(self.core.hub.metrics.webhooks["w"].delivered, 8)

    def test_operator_can_retry_immediately(self):
        self.start_webhooks(webhook(retry_s_min=100.0))
        for number in range(2):
            self.core.connect(f"u{number}")
        self.turn()
        self.agent.fail(ConnectionRefusedError("nobody there"))
        (hook,) = self.webhooks
        self.core.pass_time(1)
        self.assertEqual((self.agent.asked, round(hook.pause_remaining_s)), ([], 99))
        self.assertIn("nobody there", hook.error)

        hook.retry_now()
        self.assertEqual((len(self.agent.asked), hook.pause_remaining_s), (1, 0))
        self.agent.answer(200)
        self.assertEqual(hook.delivered_at, self.core.hub.unix_time())

    def test_operator_can_retry_rejected_event(self):
        self.start_webhooks(webhook(events=("user_online",), retry_s_min=100.0))
        self.core.connect("ann")
        self.turn()
        self.agent.answer(400)
        self.core.pass_time(1)
        self.assertEqual(self.agent.asked, [])
        (hook,) = self.webhooks
        hook.retry_now()
        self.assertEqual(len(self.agent.asked), 1)

    def test_retry_after_is_honoured(self):
        """The delay is capped, and an invalid header is ignored."""
        self.start_webhooks(webhook(batch_max=1, parallel_max=2, retry_s_max=4.0))
        for number in range(3):
            self.webhooks.enqueue(
                LifecycleEvent("joined", "default", int(self.core.hub.unix_time() * 1000), f"c{number}")
            )
        self.turn()
        self.agent.answer(503)
        self.agent.answer(429, Retry_After="100")
        self.core.pass_time(99)
        self.assertEqual(self.agent.asked, [])

        self.core.pass_time(2)
        date = formatdate(self.core.hub.unix_time() + 60, usegmt=True)
        self.agent.answer(503, Retry_After=date)
        self.core.pass_time(57)
        self.assertEqual(self.agent.asked, [])

        self.core.pass_time(4)
        self.agent.answer(503, Retry_After=str(10**9))
        self.core.pass_time(RETRY_AFTER_S_MAX - 1)
        self.assertEqual(self.agent.asked, [])

        self.core.pass_time(2)
        for invalid in ("soon", "-5", "", "Thu, 99 Foo 2026"):
            self.agent.answer(503, Retry_After=invalid)
            self.core.pass_time(5)
        self.assertEqual(len(self.agent.asked), 1)

    def test_only_response_status_counts(self):
        """An oversized or endless response body does not cause a retry."""
        self.start_webhooks(webhook(timeout_s=5.0))
        counts = self.core.hub.metrics.webhooks["w"]
        for number, answer in enumerate(
            (
                lambda: self.agent.answer(200, bytes(ANSWER_BYTES_MAX), b"x", ends=False),
                lambda: self.agent.answer(200, b"x", ends=False),
            ),
            1,
        ):
            self.webhooks.enqueue(LifecycleEvent("joined", "default", int(self.core.hub.unix_time() * 1000), "c"))
            self.turn()
            answer()
            self.core.pass_time(6)
            self.assertEqual((counts.failed, counts.waiting, counts.delivered), (0, 0, number))

    def test_rejecting_everything_stops_batch_splitting(self):
        self.start_webhooks(webhook(batch_max=64, parallel_max=1, retry_s_max=2.0))
        for number in range(64):
            self.webhooks.enqueue(
                LifecycleEvent("joined", "default", int(self.core.hub.unix_time() * 1000), f"c{number}")
            )
        self.turn()
        requests = 0
        while self.agent.asked:
            self.agent.answer(500)
            requests += 1
        self.assertEqual(requests, REFUSALS_MAX)
        self.core.pass_time(1.1)
        self.assertEqual(len(self.agent.asked), 1)

    def test_bad_event_blocks_only_its_channel(self):
        self.start_webhooks(webhook(parallel_max=1))
        for channel in ("a", "bad", "c"):
            for event in ("occupied", "joined"):
                self.webhooks.enqueue(LifecycleEvent(event, "default", int(self.core.hub.unix_time() * 1000), channel))
        self.turn()
        accepted: list[tuple[str, str]] = []
        while self.agent.asked:
            events = self.sent_events()[-1]
            if ("occupied", "bad") in events:
                self.agent.answer(500)
            else:
                accepted += events
                self.agent.answer(200)
        self.assertEqual(sorted(accepted), [("joined", "a"), ("joined", "c"), ("occupied", "a"), ("occupied", "c")])

        self.core.pass_time(1.1)
        self.assertEqual(self.sent_events()[-1], [("occupied", "bad")])
        self.agent.answer(200)
        self.assertEqual(self.sent_events()[-1], [("joined", "bad")])

    def test_retries_of_one_bad_event_do_not_delay_other_events(self):
        (hook,) = self.start_webhooks(webhook(events=("user_online",)))
        self.core.connect("bad")
        self.turn()
        for _ in range(2 * REFUSALS_MAX):
            hook.retry_now()
            self.agent.answer(400)

        self.core.connect("ann")
        self.turn()
        self.assertEqual(self.sent_events()[-1], [("user_online", "ann")])

    def test_quiet_receiver_is_down_while_it_rejects_everything(self):
        (hook,) = self.start_webhooks(webhook(events=("user_online",)))
        self.core.connect("bad")
        self.turn()
        self.assertFalse(hook.is_down)
        for _ in range(REFUSALS_MAX):
            hook.retry_now()
            self.agent.answer(401)
            self.assertTrue(hook.is_down)

        self.core.connect("ann")
        self.turn()
        self.agent.answer(200)
        self.assertFalse(hook.is_down)

    def test_receiver_stays_down_during_the_next_attempt(self):
        (hook,) = self.start_webhooks(webhook(events=("user_online",)))
        self.core.connect("ann")
        self.turn()
        self.agent.answer(503)
        hook.retry_now()
        self.assertTrue(self.agent.asked and hook.is_down)

    def test_undelivered_events_are_sent_after_restart(self):
        self.start_webhooks(webhook())
        self.core.connect("ann")
        self.turn()
        self.webhooks.stopService()
        self.assertEqual((self.agent.cancelled, self.agent.asked), (1, []))
        self.core.pass_time(10)
        self.assertEqual(len(self.sent_events()), 1)

        self.start_webhooks(webhook())
        self.assertEqual(self.sent_events()[1], self.sent_events()[0])

    def test_configuration_changes_apply_to_next_request(self):
        hooks = self.start_webhooks(webhook(events=("user_online",)), webhook(name="gone"))
        hooks.reconfigure(
            (
                webhook(events=("user_online",), url="http://127.0.0.1:2/", secret="t" * 16),
                webhook(name="new", events=("user_offline",)),
            )
        )
        ann = self.core.connect("ann")
        ann.disconnect()
        self.turn()
        self.assertEqual(self.sent_events(), [[("user_online", "ann")], [("user_offline", "ann")]])
        _, url, headers, body = self.agent.seen[0]
        self.assertEqual(url, b"http://127.0.0.1:2/")
        expected = signature(b"t" * 16, int(self.core.hub.unix_time()), body)
        self.assertEqual(headers.getRawHeaders("Relay-Signature"), [expected])
        self.assertEqual(sorted(self.core.hub.metrics.webhooks), ["new", "w"])

    def test_metrics_count_deliveries_and_failures(self):
        self.start_webhooks(webhook(pending_max=2, events=("joined",)))
        for number in range(3):
            self.webhooks.enqueue(
                LifecycleEvent("joined", "default", int(self.core.hub.unix_time() * 1000), f"c{number}")
            )
        self.turn()
        self.agent.answer(503)

        registry = CollectorRegistry(auto_describe=False)
        registry.register(NodeCollector(self.core.gate, 0.0, tuple, lambda: {"commits": 3, "full": 1}))
        page = generate_latest(registry).decode()
        for line in (
            'relay_webhook_delivered_total{webhook="w"} 0.0',
            'relay_webhook_failures_total{webhook="w"} 1.0',
            'relay_webhook_waiting{webhook="w"} 2.0',
            'relay_webhook_dropped_total{reason="full",webhook="w"} 1.0',
            "relay_store_commits_total 3.0",
            "relay_store_full 1.0",
        ):
            self.assertIn(line, page)


class ConfigurationTests(SynchronousTestCase):
    def test_errors_name_their_setting(self):
        for wrong, setting in (
            ({"url": "ftp://host/"}, "url"),
            ({"url": "http:///path"}, "url"),
            ({"url": "https://hé/"}, "url"),
            ({"url": "http://user:secret/x@host/"}, "url"),
            ({"secret": "short"}, "secret"),
            ({"retry_s_min": 9.0, "retry_s_max": 1.0}, "retry_s_min"),
            ({"channels": ("**.a",)}, "channels[0]"),
            ({"name": "a\nb"}, "name"),
            ({"realm": "\x7f"}, "realm"),
        ):
            reported = problems(Config(webhooks=(webhook(**wrong),)))
            self.assertEqual([problem.partition(":")[0] for problem in reported], [f"webhooks[0].{setting}"], reported)
        reported = problems(Config(webhooks=(webhook(), webhook(realm="other"))))
        self.assertEqual(len(reported), 1, reported)
        self.assertEqual(problems(Config(webhooks=(webhook(), webhook(name="x")))), [])

    def test_documented_configurations_are_valid(self):
        require("checkout")
        text = "".join((DOCS / "guides" / page).read_text("utf-8") for page in ("presence.md", "webhooks.md"))
        examples = re.findall(r"```yaml\n(.*?)```", text, re.DOTALL)
        self.assertEqual(len(examples), 2)
        for number, example in enumerate(examples):
            file = Path(self.mktemp())
            file = file.with_name(f"{file.name}-{number}.yaml")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(example)
            self.assertEqual(problems(load(str(file), {"RELAY_WEBHOOK_SECRET": SECRET})), [])

    def test_node_sends_webhooks_only_while_configured(self):
        core = Core()
        config = Config(data=self.mktemp())
        node = NodeServices(config, core.clock, service_classes(config))
        hub = node[NodeCore].hub
        calls = node[WebhookService]
        self.assertIsNone(hub.on_lifecycle_event)
        node.reconfigure(msgspec.structs.replace(config, webhooks=(webhook(),)))
        assert calls.webhooks is not None
        hub.on_lifecycle_event(LifecycleEvent("user_offline", "default", at=1, user="ann"))
        self.assertEqual([sender.counts.waiting for sender in calls.webhooks], [1])
        node.reconfigure(config)
        self.assertIsNone(hub.on_lifecycle_event)
