"""Tests that a client of ``/events`` can resume from its last event ID, wherever its connection breaks."""

from __future__ import annotations

import json
from urllib.parse import quote

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.events import EventsNode
from relay.test.support.strategies import runs
from relay.wire import kinds

CHANNELS = ("kept.a", "durable.a", "kept.b", "durable.b")


def parse_events(stream):
    """Return the name, ID and data of each event. Like event-source-polyfill, ignore blocks that have no data."""
    blocks = [dict(line.split(": ", 1) for line in block.splitlines() if line != ":") for block in stream.split("\n\n")]
    return [(block.get("event", ""), block.get("id"), json.loads(block["data"])) for block in blocks if "data" in block]


class EventIdTests(SynchronousTestCase):
    def start(self):
        self.node = EventsNode()
        self.publisher = self.node.connect()
        self.counts = dict.fromkeys(CHANNELS, 0)

    def publish(self, name):
        self.counts[name] += 1
        self.publisher.send(kinds.PUBLISH, name, self.counts[name])

    def read(self, listener):
        for _ in range(3):
            self.node.core.store()
            self.node.turn()
        return parse_events(listener.receive().decode())

    @runs(25)
    @given(
        st.lists(st.sampled_from(CHANNELS), min_size=1, unique=True),
        st.lists(st.sampled_from(CHANNELS), max_size=4),
        st.lists(st.sampled_from((*CHANNELS, "store")), max_size=5),
        st.booleans(),
    )
    def test_every_id_is_a_complete_and_safe_position(self, channels, before, steps, overlapping):
        self.start()
        for name in before:
            self.publish(name)
        self.node.core.store()

        query = "?" + "&".join(f"channel={name}" for name in channels + ["kept.*"] * overlapping) + "&last=100"
        listener = self.node.ask(query)
        for step in steps:
            if step == "store":
                self.node.core.store(1)
            else:
                self.publish(step)
        events = self.read(listener)
        self.assertEqual(events[0][0], "position")

        for name in channels:
            self.publish(name)
        self.node.core.store()
        expected = {(name, number + 1) for name in channels for number in range(self.counts[name])}

        seen = []
        last_id = ""
        for name, id_, data in events:
            last_id = id_ or last_id
            if not name:
                seen.append((data["channel"], data["body"]))
            self.assertEqual([bool(position) for position in last_id.split(",")], [True] * len(channels))

            rest = self.read(self.node.ask(f"{query}&lastEventId={quote(last_id)}"))
            self.assertNotIn("gap", [name for name, _, _ in rest])
            received = seen + [(data["channel"], data["body"]) for name, _, data in rest if not name]
            self.assertEqual({publication for publication in received if publication[0] in channels}, expected)
            if not overlapping:
                self.assertEqual(len(received), len(expected))

    def test_gap_comes_before_the_id_that_passes_it(self):
        self.start()
        self.publish("durable.a")
        self.node.core.store()
        events = self.read(self.node.ask("?channel=durable.a", Last_Event_ID="7-lost"))
        self.assertEqual([(name, bool(id_)) for name, id_, _ in events], [("gap", False), ("position", True)])

    def test_lost_history_is_reported_on_an_open_stream(self):
        self.start()
        self.publish("kept.a")
        listener = self.node.ask("?channel=kept.a")
        self.read(listener)
        self.node.core.memory.lose("default", "kept.a")
        self.publish("kept.a")
        self.assertEqual([name for name, _, _ in self.read(listener)], ["gap", ""])

    def test_no_id_is_sent_while_a_slow_store_has_not_answered(self):
        self.start()
        listener = self.node.ask("?channel=kept.a&channel=durable.a")
        for _ in range(11):
            self.publisher.send(kinds.PUBLISH, "kept.a", "x" * 100_000)
        self.assertEqual([id_ for _, id_, _ in parse_events(listener.receive().decode())], [None] * 11)
        ((name, id_, _),) = self.read(listener)
        self.assertEqual((name, id_[:3], id_.count(",")), ("position", "11-", 1))

    def test_added_parameters(self):
        self.start()
        self.publish("kept.a")
        self.publish("kept.a")
        for added in ("since=0-e1&lastEventId=1-e1", "evs_preamble=true&evs_last_event_id=1-e1", "since=1-e1&_=1&_=2"):
            events = self.read(self.node.ask(f"?channel=kept.a&{added}"))
            self.assertEqual([data["body"] for name, _, data in events if not name], [2], added)
        self.assertEqual(self.node.ask("?channel=kept.a&since=1-a%0Adata:x").problem()[0], 422)
