"""Tests for W3C Trace Context ``traceparent`` and ``tracestate`` values."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.trace_env import environment
from relay.client.events import Event
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.trace_context import (
    TraceParent,
    fields_of_headers,
    read_parent,
    read_state,
    with_trace_context_of,
    write_parent,
)

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
SPAN = "00f067aa0ba902b7"
TRACEPARENT_TEXT = f"00-{TRACE}-{SPAN}-01"


class ParentTests(SynchronousTestCase):
    def test_current_and_future_versions_parse(self):
        self.assertEqual(read_parent(TRACEPARENT_TEXT), TraceParent(TRACE, SPAN, 1))
        self.assertEqual(read_parent(f"00-{TRACE}-{SPAN}-00"), TraceParent(TRACE, SPAN, 0))
        for text in (f"cc-{TRACE}-{SPAN}-01", f"cc-{TRACE}-{SPAN}-01-what-the-future-has", f"00-{TRACE}-{SPAN}-ff"):
            parent = read_parent(text)
            assert parent is not None, text
            self.assertTrue(parent.sampled)

    def test_invalid_traceparent_is_ignored(self):
        for text in (
            "",
            "x",
            TRACEPARENT_TEXT.upper(),
            TRACEPARENT_TEXT + "-",
            TRACEPARENT_TEXT + "-more",
            TRACEPARENT_TEXT[:-1],
            TRACEPARENT_TEXT + "\n",
            " " + TRACEPARENT_TEXT,
            f"{TRACEPARENT_TEXT}, {TRACEPARENT_TEXT}",
            f"ff-{TRACE}-{SPAN}-01",
            f"0-{TRACE}-{SPAN}-01",
            f"00-{'0' * 32}-{SPAN}-01",
            f"00-{TRACE}-{'0' * 16}-01",
            f"00-{TRACE}-{SPAN}-0x",
            f"cc-{TRACE}-{SPAN}-01.what",
            f"00_{TRACE}_{SPAN}_01",
            f"00-{TRACE}-{SPAN}",
        ):
            self.assertIsNone(read_parent(text), text)

    def test_traceparent_round_trips(self):
        self.assertEqual(write_parent(int(TRACE, 16), int(SPAN, 16)), TRACEPARENT_TEXT)
        self.assertEqual(write_parent(1, 2, 3), f"00-{1:032x}-{2:016x}-03")


class StateTests(SynchronousTestCase):
    def test_members_are_parsed_in_order(self):
        text = "rojo=00f067aa0ba902b7,congo=t61rcWkgMzE"
        self.assertEqual(read_state(text), text)
        self.assertEqual(read_state(" a=1 ,\t, t1@sys=x y,"), "a=1,t1@sys=x y")

    def test_invalid_tracestate_is_ignored(self):
        many = ",".join(f"k{number}=1" for number in range(33))
        for text in ("a", "=1", "A=1", "a=", "a=1,a=2", "a=1,b=ü", "a@=1", "a=1=2", many):
            self.assertEqual(read_state(text), "", text)

    def test_long_tracestate_is_truncated(self):
        text = ",".join(f"k{number}={'x' * 100}" for number in range(9))
        truncated = read_state(text)
        self.assertTrue(text.startswith(truncated + ","))
        self.assertGreater(len(truncated), 400)
        self.assertLessEqual(len(truncated), 512)


class FieldTests(SynchronousTestCase):
    def test_bad_state_keeps_valid_parent(self):
        self.assertEqual(
            fields_of_headers(TRACEPARENT_TEXT.encode(), b"a=1"),
            {kinds.TRACEPARENT: TRACEPARENT_TEXT, kinds.TRACESTATE: "a=1"},
        )
        self.assertEqual(fields_of_headers(TRACEPARENT_TEXT.encode(), b"\xff"), {kinds.TRACEPARENT: TRACEPARENT_TEXT})
        self.assertEqual(fields_of_headers(b"\xff", b"a=1"), {})

    def test_derived_message_continues_trace(self):
        cause = {kinds.TRACEPARENT: TRACEPARENT_TEXT, kinds.TRACESTATE: "a=1", kinds.USER: "ann"}
        trace = {kinds.TRACEPARENT: TRACEPARENT_TEXT, kinds.TRACESTATE: "a=1"}
        self.assertEqual(with_trace_context_of(None, cause), trace)
        self.assertEqual(with_trace_context_of({kinds.TTL_MS: 5}, cause), {kinds.TTL_MS: 5, **trace})
        self.assertEqual(with_trace_context_of({kinds.TRACEPARENT: "other"}, cause), {kinds.TRACEPARENT: "other"})
        self.assertIsNone(with_trace_context_of(None, {kinds.USER: "ann"}))
        self.assertIsNone(with_trace_context_of(None, None))


class EnvironmentTests(SynchronousTestCase):
    def test_environment_carries_message_trace(self):
        own = {"PATH": "/bin", "TRACEPARENT": "own"}
        for parent, expected in ((TRACEPARENT_TEXT, {"TRACEPARENT": TRACEPARENT_TEXT}), ("x\0y", {}), ("", {})):
            event = Event(Message(kinds.PULL, "a", fields={kinds.TRACEPARENT: parent}))
            self.assertEqual(environment(own, event), {"PATH": "/bin", **expected})
