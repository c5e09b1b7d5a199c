"""Tests for the per-queue metrics in ``/metrics``."""

from __future__ import annotations

import re

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.metrics import MetricsEndpoint
from relay.config import Config
from relay.config.queues import QueueLimits, QueueRule
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds


class CountTests(SynchronousTestCase):
    def lines(self, core: QueueCore) -> dict[str, float]:
        """Return the per-queue samples by name and labels."""
        text = MetricsEndpoint(core.gate).encode_families()[0].decode()
        samples = re.findall(r"^relay_queue_(\w+)\{(.*)\} (.*)$", text, re.MULTILINE)
        return {f"{name} {labels}": float(value) for name, labels, value in samples}

    def test_metrics_are_reported_per_queue(self) -> None:
        core = QueueCore(QueueRule(pattern="jobs", deliveries_max=1))
        ann = core.connect("ann")
        worker = core.worker(credits=2)
        for _ in range(3):
            core.put(ann, body=b"x")
        worker.send(kinds.ACK, "jobs", offset=1)
        worker.send(kinds.NACK, "jobs", {"dead": True}, offset=2)
        core.turn()

        samples = self.lines(core)
        labels = 'queue="jobs",realm="default"'
        counted = ("put", "delivered", "acked", "dead")
        events = {event: samples[f'events_total event="{event}",{labels}'] for event in counted}
        self.assertEqual(events, {"put": 3, "delivered": 3, "acked": 1, "dead": 1})
        self.assertEqual([samples[f"{metric} {labels}"] for metric in ("size", "dead_size", "consumers")], [1, 1, 1])

    def test_queues_over_metrics_limit_are_aggregated(self) -> None:
        core = QueueCore(config=Config(queue_limits=QueueLimits(metrics_max=2)))
        ann = core.connect("ann")
        for name in ("a", "b", "c", "d"):
            core.put(ann, queue=name, body=b"x")
        samples = self.lines(core)
        sizes = {key.split('"')[1]: value for key, value in samples.items() if key.startswith("size")}
        self.assertEqual(sizes, {"a": 1, "b": 1, "(others)": 2})
