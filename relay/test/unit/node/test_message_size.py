"""Tests that errors, ``relay config check`` and the imports name the limit on a message's size that applies."""

import json
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.client.transports.stream import StreamFraming
from relay.compat.centrifuge import importer as centrifugo
from relay.config import Config, Limits, Listener, WebSocket
from relay.config.imports import mosquitto
from relay.core.sessions.welcome import _limits_for
from relay.node.checks.warnings import notes
from relay.test.support.fixtures.config import ConfigCase
from relay.test.support.fixtures.crossbar import endpoint, import_router
from relay.test.support.fixtures.listener import (
    ListenerHarness,
    binary_stream,
    json_lines,
    open_websocket,
    publication,
    websocket_frames,
)
from relay.wire.binary import encode_stream

MIB = 1 << 20


def config_with(frame_bytes_max, **websocket):
    listener = Listener(
        address="tcp:8080:interface=127.0.0.1", protocols=("websocket",), websocket=WebSocket(**websocket)
    )
    return Config(listeners=(listener,), limits=Limits(frame_bytes_max=frame_bytes_max))


class ErrorTests(SynchronousTestCase):
    def assert_names(self, listener, limit_name):
        self.assertIn(limit_name, str(listener.gate.last.errors[0]))

    def test_stream_names_the_limit_of_the_node(self):
        for encode in (binary_stream, json_lines):
            listener = ListenerHarness(limits=Limits(frame_bytes_max=100_000))
            transport = listener.connect()
            first = encode(publication())
            transport.feed(first)
            transport.feed(encode(publication(), publication(body=b"x" * 100_000))[len(first) :])
            self.assert_names(listener, "(limits.frame_bytes_max)")

    def test_first_message_names_no_setting(self):
        listener = ListenerHarness()
        listener.connect().feed(binary_stream(publication(body=b"x" * 100_000)))
        self.assert_names(listener, "first message")

    def send_over_websocket(self, frame_bytes_max, message_bytes_max):
        websocket = WebSocket(message_bytes_max=message_bytes_max)
        listener = ListenerHarness("websocket", websocket=websocket, limits=Limits(frame_bytes_max=frame_bytes_max))
        open_websocket(listener).feed(websocket_frames(publication(), publication(body=b"x" * 3000)))
        return listener

    def test_websocket_names_its_own_lower_limit(self):
        self.assert_names(self.send_over_websocket(MIB, 2000), "websocket.message_bytes_max")

    def test_websocket_names_the_lower_limit_of_the_node(self):
        self.assert_names(self.send_over_websocket(2000, MIB), "(limits.frame_bytes_max)")

    def test_client_names_its_own_option(self):
        framing = StreamFraming("binary", 2000)
        framing.receive(encode_stream(publication(body=b"x" * 3000)))
        self.assertIn("the client's option", str(framing.failed))

    def test_welcome_announces_the_lower_limit_of_an_unnamed_listener(self):
        config = config_with(16 * MIB)
        limits = _limits_for(config, SimpleNamespace(transport="ws", listener=config.listeners[0].label), None)
        self.assertEqual(limits.frame_bytes_max, MIB)
        self.assertIn("websocket.message_bytes_max", limits.frame_limit_name)


class CheckTests(SynchronousTestCase):
    def size_notes(self, config):
        return [note for note in notes(config) if "message_bytes_max" in note[0]]

    def test_forgotten_listener_gets_a_warning(self):
        ((text, is_warning),) = self.size_notes(config_with(16 * MIB))
        self.assertIn("listener tcp:8080", text)
        self.assertTrue(is_warning)

    def test_chosen_limit_gets_a_hint(self):
        ((_, is_warning),) = self.size_notes(config_with(MIB, message_bytes_max=65_536))
        self.assertFalse(is_warning)

    def test_forgotten_limit_of_the_node_gets_a_hint(self):
        ((text, is_warning),) = self.size_notes(config_with(MIB, message_bytes_max=4 * MIB))
        self.assertIn("limits.frame_bytes_max still limits", text)
        self.assertFalse(is_warning)

    def test_lowered_limit_of_the_node_gets_no_note(self):
        self.assertEqual(self.size_notes(config_with(65_536)), [])

    def test_equal_limits_get_no_note(self):
        self.assertEqual(self.size_notes(config_with(16 * MIB, message_bytes_max=16 * MIB)), [])


class ImportTests(ConfigCase):
    def assert_limits(self, settings, frame_bytes_max, message_bytes_max):
        self.assertEqual(settings["limits"]["frame_bytes_max"], frame_bytes_max)
        websockets = [listener["websocket"] for listener in settings["listeners"] if "websocket" in listener]
        self.assertEqual([websocket["message_bytes_max"] for websocket in websockets], message_bytes_max)

    def import_crossbar(self, *sizes):
        transports = [
            {"type": kind, "endpoint": endpoint(port), "options": {"max_message_size": size}}
            for port, (kind, size) in enumerate(sizes, 8080)
        ]
        return import_router(self.mktemp(), transports=transports, realms=[{"name": "shop"}])

    def test_crossbar_keeps_a_lower_limit_of_another_transport(self):
        settings, _ = self.import_crossbar(("websocket", 16 * MIB), ("websocket", 4096))
        self.assert_limits(settings, 16 * MIB, [16 * MIB, 4096])

    def test_crossbar_rawsocket(self):
        settings, _ = self.import_crossbar(("rawsocket", 8 * MIB), ("websocket", 0))
        self.assert_limits(settings, 8 * MIB, [8 * MIB])

    def test_comments_name_both_limits(self):
        _, comments = self.import_crossbar(("websocket", 0))
        named = {comment.partition(":")[0] for comment in comments}
        self.assertLessEqual({"limits.frame_bytes_max", "websocket.message_bytes_max"}, named)

    def test_comments_name_the_deadline_of_wamp_calls(self):
        _, comments = self.import_crossbar(("websocket", 0))
        (comment,) = [comment for comment in comments if "deadline" in comment]
        self.assertIn("limits.deadline_s_max: relay's default of 600", comment)

    def test_mosquitto(self):
        text = f"max_packet_size {8 * MIB}\nlistener 9001\nprotocol websockets\n"
        settings, _ = mosquitto.convert(self.file(text, "mosquitto.conf"))
        self.assert_limits(settings, 8 * MIB, [8 * MIB])

    def test_centrifugo(self):
        original = {"client": {"insecure": True}, "websocket": {"message_size_limit": 8 * MIB}}
        settings, _ = centrifugo.convert(self.file(json.dumps(original), "config.json"))
        self.assert_limits(settings, 8 * MIB, [8 * MIB])
