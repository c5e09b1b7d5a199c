"""Checks with paho-mqtt that many retained messages and a full offline queue each arrive once, on one connection.

    python -m relay.test.campaigns.mqtt_backlog [--retained 100000] [--json]

The node has its default limits. The offline queue holds as many messages of 100 kB as fit into a stored session.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import paho.mqtt.client as paho

from relay.config import StoredSessions
from relay.core.sessions.session import MESSAGE_OVERHEAD_BYTES
from relay.test.support.servers.node_process import NodeProcess, run_campaign

PAYLOAD_BYTES: Final = 100_000
BATCH: Final = 1000
STALLED_S: Final = 30.0


class Device:
    """A paho client that is driven from the calling thread, and fails if it is disconnected."""

    def __init__(self, port: int, name: str, clean: bool = True) -> None:
        self.topics: list[str] = []
        self.answers = 0
        self.client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean)
        self.client.max_inflight_messages_set(BATCH)
        self.client.on_message = lambda client, data, message: self.topics.append(message.topic)
        self.client.on_connect = self.client.on_publish = self.client.on_subscribe = self._answered
        self.client.connect("127.0.0.1", port)
        self.wait(lambda: self.answers > 0)

    def _answered(self, *arguments: object) -> None:
        self.answers += 1

    def wait(self, done: Callable[[], bool]) -> None:
        """Run the client until ``done`` returns True."""
        progress = None
        since = time.monotonic()
        while not done():
            assert self.client.loop(0.1) == paho.MQTT_ERR_SUCCESS, f"disconnected after {len(self.topics)} messages"
            if progress != (len(self.topics), self.answers):
                progress = (len(self.topics), self.answers)
                since = time.monotonic()
            assert time.monotonic() - since < STALLED_S, f"stalled after {len(self.topics)} messages"

    def publish(self, topics: list[str], payload: bytes, retain: bool = False) -> None:
        """Publish to each topic with QoS 1, and wait for the acknowledgements."""
        for start in range(0, len(topics), BATCH):
            batch = topics[start : start + BATCH]
            goal = self.answers + len(batch)
            for topic in batch:
                self.client.publish(topic, payload, 1, retain)
            self.wait(lambda goal=goal: self.answers >= goal)  # type: ignore[misc]  # binds the loop variable

    def subscribe(self, filter_: str) -> None:
        """Subscribe with QoS 1, and wait for SUBACK."""
        before = self.answers
        self.client.subscribe(filter_, 1)
        self.wait(lambda: self.answers > before)

    def receive(self, count: int, sender: Device, marker: str) -> list[str]:
        """Return the topics of ``count`` messages, and of any more that arrive before a final one on ``marker``."""
        self.wait(lambda: len(self.topics) >= count)
        sender.publish([marker], b"end")
        self.wait(lambda: self.topics[-1] == marker)
        return self.topics[:-1]


def campaign(node: NodeProcess, retained: int) -> dict[str, Any]:
    """Run both checks, and return their figures."""
    sender = Device(node.stream, "sender")
    values = [f"dev/{number}" for number in range(retained)]
    sender.publish(values, b"21.5", retain=True)
    began = time.monotonic()
    dashboard = Device(node.stream, "dashboard")
    dashboard.subscribe("dev/#")
    got_values = dashboard.receive(len(values), sender, "dev/end")
    retained_s = time.monotonic() - began

    viewer = Device(node.stream, "viewer", clean=False)
    viewer.subscribe("cam/#")
    viewer.client.disconnect()
    count = StoredSessions().session_bytes_max // (PAYLOAD_BYTES + MESSAGE_OVERHEAD_BYTES)
    images = [f"cam/{number}" for number in range(count)]
    sender.publish(images, bytes(PAYLOAD_BYTES))
    got_images = Device(node.stream, "viewer", clean=False).receive(len(images), sender, "cam/end")
    return {
        "retained": len(values),
        "retained_received": len(got_values),
        "retained_s": round(retained_s, 1),
        "queued": len(images),
        "queued_bytes": len(images) * PAYLOAD_BYTES,
        "queued_received": len(got_images),
        "ok": sorted(got_values) == sorted(values) and got_images == images,
    }


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m relay.test.campaigns.mqtt_backlog")
    parser.add_argument("--retained", type=int, default=100_000)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    node = NodeProcess({"log": {"level": "warn"}})
    return run_campaign(node, lambda: campaign(node, options.retained), options.json)


if __name__ == "__main__":
    sys.exit(main())
