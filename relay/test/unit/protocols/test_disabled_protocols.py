"""Tests that a client of a protocol that is not enabled is logged and recorded, with the setting to change."""

from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring.rejection_log import RejectionLog
from relay.config import Proxies, WebSocket
from relay.dialects.registry import GRPC_FIRST
from relay.http.message import Response
from relay.http.site import Route, Site
from relay.test.support.fixtures.listener import CLIENT, ListenerHarness, request_head
from relay.wire import kinds

MQTT_CONNECT = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x3c\x00\x00"
WAMP_UPGRADE = request_head(subprotocol="wamp.2.json, wamp.2.msgpack")


class DisabledProtocolTests(SynchronousTestCase):
    def setUp(self):
        self.events = []
        globalLogPublisher.addObserver(self.events.append)
        self.addCleanup(globalLogPublisher.removeObserver, self.events.append)

    def listen(self, *protocols, **options):
        self.listener = ListenerHarness(*protocols, name="web", **options)
        self.rejections = RejectionLog(self.listener.clock.seconds, 10, self.listener.clock)
        self.listener.listener_context.on_dropped = self.rejections.message

    def send(self, data):
        """Send ``data`` on a new connection, and return the response."""
        transport = self.listener.connect()
        transport.feed(data)
        return transport.take()

    def logged_lines(self):
        return [line for line in map(formatEvent, self.events) if "not enabled" in line]

    def assert_reported(self, remedy, address=CLIENT.host):
        text = f"the client's protocol is not enabled; {remedy}"
        self.assertEqual([(row.text, row.address, row.listener) for row in self.rejections], [(text, address, "web")])
        self.assertEqual(self.logged_lines(), [f"refused a connection from {address} on web: {text}"])

    def assert_nothing_reported(self):
        self.assertEqual(list(self.rejections), [])
        self.assertEqual(self.logged_lines(), [])

    def test_wamp_subprotocol(self):
        self.listen("websocket")
        self.assertIn(b"HTTP/1.1 400 ", self.send(WAMP_UPGRADE))
        self.assert_reported("add wamp to the protocols of listener web")

    def test_mqtt_subprotocol_on_any_path(self):
        self.listen("websocket")
        self.assertIn(b"HTTP/1.1 404 ", self.send(request_head("/", "mqtt")))
        self.assert_reported("add mqtt to the protocols of listener web")

    def test_path_of_a_protocol(self):
        self.listen("websocket")
        self.send(request_head("/connection/websocket", ""))
        self.assert_reported("add centrifuge to the protocols of listener web")

    def test_upgrade_on_a_reused_connection(self):
        self.listen("http", "websocket", site=Site())
        self.send(b"GET / HTTP/1.1\r\nHost: relay.example\r\n\r\n" + request_head("/mqtt", ""))
        self.assert_reported("add mqtt to the protocols of listener web")

    def test_upgrade_on_an_http_listener(self):
        self.listen("http", site=Site())
        self.send(request_head())
        self.assert_reported("add websocket to the protocols of listener web")

    def test_upgrade_on_a_stream_listener_names_both_protocols(self):
        self.listen("relay")
        self.send(WAMP_UPGRADE)
        self.assert_reported("add websocket and wamp to the protocols of listener web")

    def test_native_protocol_turned_off(self):
        self.listen("websocket", "wamp", websocket=WebSocket(native=False))
        self.send(request_head())
        self.assert_reported("turn on websocket.native of listener web")

    def test_first_bytes_of_a_stream(self):
        for protocol, data in [
            ("mqtt", MQTT_CONNECT),
            ("wamp", b"\x7f\xf1\x00\x00"),
            ("relay", kinds.PREFACE),
            ("relay", b'{"kind":"hello"}\n'),
            ("grpc", GRPC_FIRST),
        ]:
            self.events.clear()
            self.listen("websocket")
            self.send(data)
            self.assert_reported(f"add {protocol} to the protocols of listener web")

    def test_conflicting_protocol_needs_another_listener(self):
        self.listen("websocket", "cable")
        self.send(WAMP_UPGRADE)
        self.assert_reported("add websocket and wamp to the protocols of a listener other than web")

    def test_client_behind_a_trusted_proxy(self):
        self.listen("websocket", proxies=Proxies(trusted=(CLIENT.host,)))
        self.send(request_head(subprotocol="mqtt", headers={"X-Forwarded-For": "198.51.100.9"}))
        self.assert_reported("add mqtt to the protocols of listener web", "198.51.100.9")

    def test_retries_are_counted_and_the_log_is_throttled(self):
        self.listen("relay")
        for _ in range(3):
            self.send(MQTT_CONNECT)
        self.assert_reported("add mqtt to the protocols of listener web")

        self.listener.clock.advance(1)
        self.send(MQTT_CONNECT)
        self.assertIn("and 2 more", self.logged_lines()[1])
        self.assertEqual([row.count for row in self.rejections], [4])

    def test_handshake_whose_upgrade_a_proxy_has_removed(self):
        for protocols, site in ((["websocket"], None), (["http", "websocket"], Site([]))):
            self.events.clear()
            self.listen(*protocols, site=site)
            self.assertIn(b"HTTP/1.1 426 ", self.send(request_head(headers={"Upgrade": None, "Connection": "close"})))
            [line] = [line for line in map(formatEvent, self.events) if "refused" in line]
            self.assertIn("make the proxy forward Upgrade and Connection", line)

    def test_plain_request_for_the_websocket_path_is_not_reported(self):
        """A health check may send it."""
        self.listen("http", "websocket", site=Site([]))
        self.assertIn(b"HTTP/1.1 426 ", self.send(b"GET /ws HTTP/1.1\r\nHost: relay.example\r\n\r\n"))
        self.assertEqual([line for line in map(formatEvent, self.events) if "refused" in line], [])

    def test_unknown_protocols_are_not_reported(self):
        self.listen("websocket")
        self.send(b"SSH-2.0-OpenSSH_9.6\r\n")
        self.send(request_head(subprotocol="graphql-ws"))
        self.send(request_head("/", ""))
        self.assert_nothing_reported()

    def test_enabled_protocol_on_the_wrong_path_is_not_reported(self):
        self.listen("websocket", "wamp")
        self.assertIn(b"HTTP/1.1 404 ", self.send(request_head("/other", "mqtt, wamp.2.json")))
        self.assert_nothing_reported()

    def test_route_that_handles_its_own_upgrades_is_not_reported(self):
        async def handler(request):
            return Response(b"served")

        self.listen("http", "majula", site=Site([Route("GET", "/own", handler)]))
        self.assertIn(b"served", self.send(request_head("/own", "")))
        self.assert_nothing_reported()
