"""Tests for the building blocks of dialects (protocol adapters): the dialect table, acknowledgement IDs and outputs."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Listener, Slow
from relay.config.listener import PROTOCOLS
from relay.core.sessions.send_buffer import Flusher, SendBuffer, WriteThroughSendBuffer
from relay.dialects import registry
from relay.dialects.base import DialectProtocol, SharedEncoding
from relay.dialects.inflight import InflightWindow
from relay.dialects.registry import DialectSpec, SubprotocolSelector
from relay.node.checks.config import problems
from relay.protocols.dialect_output import COPIED_BYTES_MAX, StreamOutput, WebSocketOutput
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.websocket import BINARY, PING, WebSocketMachine


class SequencingTests(SynchronousTestCase):
    @given(st.lists(st.one_of(st.booleans(), st.integers(0, 5), st.none()), max_size=60), st.integers(1, 4))
    @runs(300)
    def test_frames_are_resent_until_acknowledged(self, steps: list[bool | int | None], in_flight_max: int) -> None:
        """Compare ``InflightWindow`` with a model.

        A Boolean step sends a frame, and says whether it needs an acknowledgement. An integer acknowledges that
        packet ID, and None reconnects.
        """
        window: InflightWindow[int] = InflightWindow(in_flight_max, 5)
        needs_ack: list[bool] = []  # the session's frames
        done: list[bool] = []
        numbers: dict[int, int] = {}  # packet IDs by frame index
        written: list[int] = []  # on this connection

        def send_frame(index: int) -> None:
            if window.has_overflowed:
                self.assertEqual((window.assign_number(index), window.record_unnumbered()), ((0, False), False))
            elif not needs_ack[index]:
                self.assertEqual(window.record_unnumbered(), not done[index])
                done[index] = True
            else:
                number, again = window.assign_number(index)
                if number:
                    self.assertEqual((again, done[index]), (index in numbers, False))
                    numbers.setdefault(index, number)
                    written.append(index)

        for step in steps:
            if step is None:
                window.resumed()
                written.clear()
                for index in range(window.received, len(needs_ack)):
                    send_frame(index)
            elif isinstance(step, bool):
                needs_ack.append(step)
                done.append(False)
                send_frame(len(needs_ack) - 1)
            else:
                acked_index = next((index for index, number in numbers.items() if number == step), None)
                self.assertEqual(window.acknowledge(step), acked_index is not None)
                if acked_index is not None:
                    del numbers[acked_index]
                    done[acked_index] = True
                for number, again, index in window.release_queued():
                    self.assertEqual((again, done[index]), (index in numbers, False))
                    numbers.setdefault(index, number)
                    written.append(index)

            in_flight = [index for index in written if not done[index]]
            self.assertEqual(written, sorted(set(written)))
            self.assertLessEqual(len(in_flight), in_flight_max)
            self.assertEqual(len(set(numbers.values())), len(numbers))
            self.assertEqual(window.received, [*done, False].index(False))
            due = [index for index, is_done in enumerate(done) if needs_ack[index] and not is_done]
            if not window.has_overflowed:
                self.assertEqual(window.unacknowledged, len(due))
                self.assertEqual(in_flight, due[: len(in_flight)])
                self.assertEqual(len(in_flight), min(len(due), in_flight_max))


def dialect_spec(name: str, **more: Any) -> DialectSpec:
    return DialectSpec(name=name, protocol=name, **more)


class BuiltInProtocolTests(SynchronousTestCase):
    def test_config_lists_the_same_protocols(self) -> None:
        self.assertEqual(list(PROTOCOLS), sorted(registry.protocols()))


class SubprotocolTests(SynchronousTestCase):
    def setUp(self) -> None:
        def nothing(setting: object) -> Any:
            raise AssertionError("nobody connects")

        rows = (
            dialect_spec("one", first=(b"\x10",), stream=nothing, subprotocols=("one.a", "one.b"), messages=nothing),
            dialect_spec("two", first=(b"\x10\x20",), stream=nothing, path="/two", messages=nothing),
            dialect_spec("any", first=(b"",), stream=nothing),
            dialect_spec("pages", subprotocols=("pages",), messages=nothing),
        )
        for spec in rows:
            registry.SPECS_BY_NAME[spec.name] = spec
            self.addCleanup(registry.SPECS_BY_NAME.pop, spec.name)

    def test_first_supported_subprotocol_is_chosen(self) -> None:
        offers = SubprotocolSelector(("websocket", "one", "two"), "/ws")
        self.assertEqual(offers.paths, {"/ws", "/two"})
        for path, offered, expected in (
            ("/ws", ("x", "one.b", "relay.v1.json"), ("one", "one.b")),
            ("/ws", ("relay.v1.json", "one.b"), ("relay.json", "relay.v1.json")),
            ("/ws", ("x",), None),
            ("/ws", ("",), None),
            ("/two", (), ("two", "")),
            ("/two", ("x",), ("two", "")),
            ("/other", ("one.a",), None),
        ):
            chosen = offers.choose(path, offered)
            self.assertEqual(chosen and (chosen[0].name, chosen[1]), expected)
        self.assertIsNone(SubprotocolSelector(("websocket",), "/ws").choose("/ws", ("one.a",)))

        nobody = registry.SPECS_BY_NAME["two"].messages
        registry.SPECS_BY_NAME["three"] = DialectSpec(
            name="three", protocol="two", path="/two", queries=("a=3",), messages=nobody
        )
        self.addCleanup(registry.SPECS_BY_NAME.pop, "three")
        offers = SubprotocolSelector(("websocket", "two"), "/ws")
        for path, query, name in (("/two", ("b", "a=3"), "three"), ("/two", ("a=33",), "two"), ("/ws", ("a=3",), None)):
            chosen = offers.choose(path, (), query)
            self.assertEqual(chosen and chosen[0].name, name)

    def test_first_bytes_that_conflict(self) -> None:
        for protocols, names in (
            (("relay", "one"), None),
            (("one", "two"), ("one", "two")),
            (("any",), None),
            (("relay", "any"), ("relay", "any")),
            (("websocket", "any"), None),
        ):
            listener = Listener(name="l", address="tcp:0:interface=127.0.0.1", protocols=protocols)
            reported = [problem for problem in problems(Config(listeners=(listener,))) if "protocols" in problem]
            expected = f"listeners[0].protocols: relay cannot distinguish {names[0]} from {names[1]}" if names else ""
            self.assertEqual([problem[: len(expected)] for problem in reported], [expected] if names else [], protocols)

    def test_websocket_only_protocol_needs_websocket_listener(self) -> None:
        for protocols, wrong in ((("pages",), True), (("pages", "relay"), True), (("pages", "websocket"), False)):
            listener = Listener(name="l", address="tcp:0:interface=127.0.0.1", protocols=protocols)
            reported = [problem for problem in problems(Config(listeners=(listener,))) if "protocols" in problem]
            expected = ["listeners[0].protocols: pages needs WebSocket: add websocket"]
            self.assertEqual(reported, expected if wrong else [])


class SizePrefixProtocol(DialectProtocol):
    """Writes each body after its size, and raises an exception for an empty body."""

    name = "scribe"

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert shared.message.body
        self.line.write(b"%d:" % len(shared), shared.message.body, key, flags)


class OutputTests(SynchronousTestCase):
    def outbox(self) -> tuple[SendBuffer, list[bytes], list[str]]:
        """Return an outbox, and the lists that record its writes and overflows."""
        written: list[bytes] = []
        overflows: list[str] = []
        flusher = Flusher(lambda function: function())
        return SendBuffer(flusher, written.append, Slow(), lambda: overflows.append("overflow")), written, overflows

    def make_protocol(self) -> SizePrefixProtocol:
        return SizePrefixProtocol(IPv4Address("TCP", "", 0))  # type: ignore[arg-type]

    def test_large_bodies_are_shared(self) -> None:
        for size in (5, COPIED_BYTES_MAX, COPIED_BYTES_MAX + 1, 70_000):
            shared = SharedEncoding(Message(kinds.EVENT, "c", b"x" * size))
            for websocket in (False, True):
                outbox, written, _ = self.outbox()
                protocol = self.make_protocol()
                output = (
                    WebSocketOutput(protocol, outbox, BINARY, False) if websocket else StreamOutput(protocol, outbox)
                )
                protocol.line = output
                output.send(shared)
                data = b"".join(written)
                if websocket:
                    ((_, data),) = WebSocketMachine(False, 100_000).receive(data)
                self.assertEqual(data, b"%d:" % size + shared.message.body)
                self.assertEqual(any(chunk is shared.message.body for chunk in written), size > COPIED_BYTES_MAX)

    def test_direct_writes_keep_order(self) -> None:
        written: list[bytes] = []
        flusher = Flusher(lambda function: function())
        outbox = WriteThroughSendBuffer(flusher, written.append, Slow(), lambda: None)
        output = StreamOutput(self.make_protocol(), outbox)
        output.write(b"1")
        outbox.pauseProducing()
        output.write(b"2")
        output.write(b"3", b"4")
        self.assertEqual(written, [b"1"])

        outbox.resumeProducing()
        output.write(b"5")
        self.assertEqual(b"".join(written), b"12345")

        outbox.abandon()
        output.transport_lost()
        output.write(b"6")
        self.assertEqual(b"".join(written), b"12345")

    def test_dialect_bug_closes_only_its_connection(self) -> None:
        outbox, written, overflows = self.outbox()
        protocol = self.make_protocol()
        protocol.line = output = StreamOutput(protocol, outbox)
        output.send(SharedEncoding(Message(kinds.EVENT, "c")))
        self.assertEqual((written, overflows), ([], ["overflow"]))
        self.assertEqual(len(self.flushLoggedErrors(AssertionError)), 1)

    def test_only_websocket_has_native_ping(self) -> None:
        outbox, written, _ = self.outbox()
        StreamOutput(self.make_protocol(), outbox).ping()
        self.assertEqual(written, [])
        WebSocketOutput(self.make_protocol(), outbox, BINARY, False).ping()
        self.assertEqual(WebSocketMachine(False, 100).receive(b"".join(written)), [(PING, b"")])
