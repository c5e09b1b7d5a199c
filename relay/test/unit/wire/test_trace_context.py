"""Tests for W3C Trace Context ``traceparent`` and ``tracestate`` values."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.trace_env import environment
from relay.client.events import Event
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.trace_context import TraceParent, continued, fields_of_headers, read_parent, read_state, write_parent

TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
GOOD = f"00-{TRACE}-{SPAN}-01"


class ParentTests(SynchronousTestCase):
    """``traceparent``."""

    def test_current_and_future_versions_parse(self):
        """Version 00 as it is; later ones may have more behind it, and flags that are not known."""
        self.assertEqual(read_parent(GOOD), TraceParent(TRACE, SPAN, 1))
        self.assertEqual(read_parent(f"00-{TRACE}-{SPAN}-00"), TraceParent(TRACE, SPAN, 0))
        for text in (f"cc-{TRACE}-{SPAN}-01", f"cc-{TRACE}-{SPAN}-01-what-the-future-has", f"00-{TRACE}-{SPAN}-ff"):
            found = read_parent(text)
            assert found is not None, text
            self.assertTrue(found.sampled)

    def test_invalid_traceparent_is_ignored(self):
        """What is no ``traceparent``."""
        for text in (
            "",
            "x",
            GOOD.upper(),
            GOOD + "-",
            GOOD + "-more",
            GOOD[:-1],
            GOOD + "\n",
            " " + GOOD,
            f"{GOOD}, {GOOD}",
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
        """What is written is read as the same."""
        self.assertEqual(write_parent(int(TRACE, 16), int(SPAN, 16)), GOOD)
        self.assertEqual(write_parent(1, 2, 3), f"00-{1:032x}-{2:016x}-03")


class StateTests(SynchronousTestCase):
    """``tracestate``."""

    def test_members_are_parsed_in_order(self):
        """Members in their order, without what is empty."""
        text = "rojo=00f067aa0ba902b7,congo=t61rcWkgMzE"
        self.assertEqual(read_state(text), text)
        self.assertEqual(read_state(" a=1 ,\t, t1@sys=x y,"), "a=1,t1@sys=x y")

    def test_invalid_tracestate_is_ignored(self):
        """All of it, when one member is none, comes twice, or there are too many."""
        many = ",".join(f"k{each}=1" for each in range(33))
        for text in ("a", "=1", "A=1", "a=", "a=1,a=2", "a=1,b=ü", "a@=1", "a=1=2", many):
            self.assertEqual(read_state(text), "", text)

    def test_long_tracestate_is_truncated(self):
        """The last members of a long one are left out."""
        text = ",".join(f"k{each}={'x' * 100}" for each in range(9))
        found = read_state(text)
        self.assertTrue(text.startswith(found + ","))
        self.assertGreater(len(found), 400)
        self.assertLessEqual(len(found), 512)


class FieldTests(SynchronousTestCase):
    """As fields of messages."""

    def test_bad_state_keeps_valid_parent(self):
        """A bad state leaves the parent, a bad parent nothing."""
        self.assertEqual(fields_of_headers(GOOD.encode(), b"a=1"), {kinds.TRACEPARENT: GOOD, kinds.TRACESTATE: "a=1"})
        self.assertEqual(fields_of_headers(GOOD.encode(), b"\xff"), {kinds.TRACEPARENT: GOOD})
        self.assertEqual(fields_of_headers(b"\xff", b"a=1"), {})

    def test_derived_message_continues_trace(self):
        """What follows from a message is a part of its trace, unless it says otherwise."""
        cause = {kinds.TRACEPARENT: GOOD, kinds.TRACESTATE: "a=1", kinds.USER: "ann"}
        trace = {kinds.TRACEPARENT: GOOD, kinds.TRACESTATE: "a=1"}
        self.assertEqual(continued(None, cause), trace)
        self.assertEqual(continued({kinds.TTL_MS: 5}, cause), {kinds.TTL_MS: 5, **trace})
        self.assertEqual(continued({kinds.TRACEPARENT: "other"}, cause), {kinds.TRACEPARENT: "other"})
        self.assertIsNone(continued(None, {kinds.USER: "ann"}))
        self.assertIsNone(continued(None, None))


class EnvironmentTests(SynchronousTestCase):
    """Of a command that is run for a message."""

    def test_environment_carries_message_trace(self):
        """It has the message's trace, not that of who runs it; what no environment can hold is left out."""
        own = {"PATH": "/bin", "TRACEPARENT": "own"}
        for parent, found in ((GOOD, {"TRACEPARENT": GOOD}), ("x\0y", {}), ("", {})):
            event = Event(Message(kinds.PULL, "a", fields={kinds.TRACEPARENT: parent}))
            self.assertEqual(environment(own, event), {"PATH": "/bin", **found})
