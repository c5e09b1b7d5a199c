"""Tests for the building blocks of dialects (protocol adapters): the dialect table, acknowledgement IDs and outputs."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Listener, Slow
from relay.config.listener import PROTOCOLS
from relay.core.sessions.outbox import Flusher, Outbox, WriteThroughOutbox
from relay.dialects import registry
from relay.dialects.base import DialectProtocol, SharedEncoding
from relay.dialects.inflight import InflightWindow
from relay.dialects.registry import DialectSpec, SubprotocolSelector
from relay.node.checks.config import problems
from relay.protocols.dialect_output import COPIED_BYTES_MAX, StreamOutput, WebSocketOutput
from relay.test.support.strategies import runs
from relay.wire.message import Message
from relay.wire.websocket import BINARY, PING, WebSocketMachine


class Numbers(SynchronousTestCase):
    """``InflightWindow``: frames of a session, some of which want to be acknowledged, over several connections."""

    @given(st.lists(st.one_of(st.booleans(), st.integers(0, 5), st.none()), max_size=60), st.integers(1, 4))
    @runs(300)
    def test_frames_are_resent_until_acknowledged(self, steps: list[bool | int | None], under_way_max: int) -> None:
        """A frame that wants an acknowledgement is sent on every connection until it has one, in order, under one
        number, which no other frame has meanwhile; one that wants none is sent once. At most so many are under way."""
        window: InflightWindow[int] = InflightWindow(under_way_max, 5)
        wanted: list[bool] = []  # the session's frames
        done: list[bool] = []
        numbers: dict[int, int] = {}  # by place
        written: list[int] = []  # on this connection

        def hand_over(place: int) -> None:
            if window.full:
                self.assertEqual((window.number(place), window.unnumbered()), ((0, False), False))
            elif not wanted[place]:
                self.assertEqual(window.unnumbered(), not done[place])
                done[place] = True
            else:
                number, again = window.number(place)
                if number:
                    self.assertEqual((again, done[place]), (place in numbers, False))
                    numbers.setdefault(place, number)
                    written.append(place)

        for step in steps:
            if step is None:
                window.resumed()
                written.clear()
                for place in range(window.received, len(wanted)):
                    hand_over(place)
            elif isinstance(step, bool):
                wanted.append(step)
                done.append(False)
                hand_over(len(wanted) - 1)
            else:
                found = next((place for place, number in numbers.items() if number == step), None)
                self.assertEqual(window.acknowledge(step), found is not None)
                if found is not None:
                    del numbers[found]
                    done[found] = True
                for number, again, place in window.released():
                    self.assertEqual((again, done[place]), (place in numbers, False))
                    numbers.setdefault(place, number)
                    written.append(place)
            left = [place for place in written if not done[place]]
            self.assertEqual(written, sorted(set(written)))
            self.assertLessEqual(len(left), under_way_max)
            self.assertEqual(len(set(numbers.values())), len(numbers))
            self.assertEqual(window.received, [*done, False].index(False))
            due = [place for place, each in enumerate(done) if wanted[place] and not each]
            if not window.full:
                self.assertEqual(window.unacknowledged, len(due))
                self.assertEqual(left, due[: len(left)])
                self.assertEqual(len(left), min(len(due), under_way_max))


def row(name: str, **more: Any) -> DialectSpec:
    """A row of a protocol with that name."""
    return DialectSpec(name=name, protocol=name, **more)


class BuiltInProtocolTests(SynchronousTestCase):
    """The registry, without any added dialects."""

    def test_config_lists_the_same_protocols(self) -> None:
        """The JSON Schema offers exactly the protocols that the registry implements."""
        self.assertEqual(list(PROTOCOLS), sorted(registry.protocols()))


class Asked(SynchronousTestCase):
    """What listeners ask the table."""

    def setUp(self) -> None:
        def nothing(setting: object) -> Any:
            raise AssertionError("nobody connects")

        rows = (
            row("one", first=(b"\x10",), stream=nothing, subprotocols=("one.a", "one.b"), messages=nothing),
            row("two", first=(b"\x10\x20",), stream=nothing, path="/two", messages=nothing),
            row("any", first=(b"",), stream=nothing),
            row("pages", subprotocols=("pages",), messages=nothing),
        )
        for each in rows:
            registry.ROWS[each.name] = each
            self.addCleanup(registry.ROWS.pop, each.name)

    def test_first_supported_subprotocol_is_chosen(self) -> None:
        """The first of the client's subprotocols counts; relay's are always spoken; a path may speak for itself."""
        offers = SubprotocolSelector(("websocket", "one", "two"), "/ws")
        self.assertEqual(offers.paths, {"/ws", "/two"})
        for path, offered, found in (
            ("/ws", ("x", "one.b", "relay.v1.json"), ("one", "one.b")),
            ("/ws", ("relay.v1.json", "one.b"), ("relay.json", "relay.v1.json")),
            ("/ws", ("x",), None),
            ("/ws", ("",), None),
            ("/two", (), ("two", "")),
            ("/two", ("x",), ("two", "")),
            ("/other", ("one.a",), None),
        ):
            chosen = offers.choose(path, offered)
            self.assertEqual(chosen and (chosen[0].name, chosen[1]), found)
        self.assertIsNone(SubprotocolSelector(("websocket",), "/ws").choose("/ws", ("one.a",)))
        nobody = registry.ROWS["two"].messages
        registry.ROWS["three"] = DialectSpec(
            name="three", protocol="two", path="/two", queries=("a=3",), messages=nobody
        )
        self.addCleanup(registry.ROWS.pop, "three")
        offers = SubprotocolSelector(("websocket", "two"), "/ws")
        for path, query, name in (("/two", ("b", "a=3"), "three"), ("/two", ("a=33",), "two"), ("/ws", ("a=3",), None)):
            chosen = offers.choose(path, (), query)
            self.assertEqual(chosen and chosen[0].name, name)

    def test_first_bytes_that_conflict(self) -> None:
        """Protocols that their first bytes cannot tell apart need listeners of their own."""
        for protocols, names in (
            (("relay", "one"), None),
            (("one", "two"), ("one", "two")),
            (("any",), None),
            (("relay", "any"), ("relay", "any")),
            (("websocket", "any"), None),
        ):
            listener = Listener(name="l", address="tcp:0:interface=127.0.0.1", protocols=protocols)
            found = [each for each in problems(Config(listeners=(listener,))) if "protocols" in each]
            wanted = f"listeners[0].protocols: relay cannot distinguish {names[0]} from {names[1]}" if names else ""
            self.assertEqual([each[: len(wanted)] for each in found], [wanted] if names else [], protocols)

    def test_websocket_only_protocol_needs_websocket_listener(self) -> None:
        """A protocol without a form for streams needs a WebSocket on its listener."""
        for protocols, wrong in ((("pages",), True), (("pages", "relay"), True), (("pages", "websocket"), False)):
            listener = Listener(name="l", address="tcp:0:interface=127.0.0.1", protocols=protocols)
            found = [each for each in problems(Config(listeners=(listener,))) if "protocols" in each]
            expected = ["listeners[0].protocols: pages needs WebSocket: add websocket"]
            self.assertEqual(found, expected if wrong else [])


class Scribe(DialectProtocol):
    """Writes the body behind its size; raises for an empty one."""

    name = "scribe"

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        """As it says."""
        assert shared.message.body
        self.line.write(b"%d:" % len(shared), shared.message.body, key, flags)


class Lines(SynchronousTestCase):
    """What machines write to."""

    def outbox(self) -> tuple[Outbox, list[bytes], list[str]]:
        """An outbox, what it has written, and whether it has overflowed."""
        written: list[bytes] = []
        overflows: list[str] = []
        flusher = Flusher(lambda function: function())
        return Outbox(flusher, written.append, Slow(), lambda: overflows.append("overflow")), written, overflows

    def scribe(self) -> Scribe:
        """A machine that asks nothing of its listener."""
        return Scribe(IPv4Address("TCP", "", 0))  # type: ignore[arg-type]  # nothing is asked of it

    def test_large_bodies_are_shared(self) -> None:
        """Head and body arrive as one; a large body is written as the object that all receivers share."""
        for size in (5, COPIED_BYTES_MAX, COPIED_BYTES_MAX + 1, 70_000):
            shared = SharedEncoding(Message(33, "c", b"x" * size))
            for websocket in (False, True):
                outbox, written, _ = self.outbox()
                machine = self.scribe()
                line = WebSocketOutput(machine, outbox, BINARY, False) if websocket else StreamOutput(machine, outbox)
                machine.line = line
                line.send(shared)
                data = b"".join(written)
                if websocket:
                    ((_, data),) = WebSocketMachine(False, 100_000).receive(data)
                self.assertEqual(data, b"%d:" % size + shared.message.body)
                self.assertEqual(any(each is shared.message.body for each in written), size > COPIED_BYTES_MAX)

    def test_direct_writes_keep_order(self) -> None:
        """Where writes are joined below, a line gives the transport what it takes, and else keeps the order."""
        written: list[bytes] = []
        flusher = Flusher(lambda function: function())
        outbox = WriteThroughOutbox(flusher, written.append, Slow(), lambda: None)
        line = StreamOutput(self.scribe(), outbox)
        line.write(b"1")
        outbox.pauseProducing()
        line.write(b"2")
        line.write(b"3", b"4")
        self.assertEqual(written, [b"1"])
        outbox.resumeProducing()
        line.write(b"5")
        self.assertEqual(b"".join(written), b"12345")
        outbox.abandon()
        line.transport_lost()
        line.write(b"6")
        self.assertEqual(b"".join(written), b"12345")

    def test_dialect_bug_closes_only_its_connection(self) -> None:
        """What a machine raises is logged, and the connection ends as that of a slow client: its session can go on."""
        outbox, written, overflows = self.outbox()
        machine = self.scribe()
        machine.line = line = StreamOutput(machine, outbox)
        line.send(SharedEncoding(Message(33, "c")))
        self.assertEqual((written, overflows), ([], ["overflow"]))
        self.assertEqual(len(self.flushLoggedErrors(AssertionError)), 1)

    def test_only_websocket_has_native_ping(self) -> None:
        """WebSocket has a ping of its own, a stream has none."""
        outbox, written, _ = self.outbox()
        StreamOutput(self.scribe(), outbox).ping()
        self.assertEqual(written, [])
        WebSocketOutput(self.scribe(), outbox, BINARY, False).ping()
        self.assertEqual(WebSocketMachine(False, 100).receive(b"".join(written)), [(PING, b"")])
