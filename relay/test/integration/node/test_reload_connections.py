"""Tests that a connection which was open during a reload cannot go on using the former routes."""

import http.client
import json
import socket

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

GIVE_UP_S = 30
PUBLICATION = json.dumps({"topic": "news"})
BRIDGE = {"path": "/publish", "kind": "publisher", "permissions": {"publish": ["**"]}}


class OpenConnectionTests(SynchronousTestCase):
    def start(self, **settings):
        self.node = NodeProcess({"api": {"this_machine": "admin"}})
        self.addCleanup(self.node.close)
        self.port = free_port()
        self.listener = {"name": "changing", "address": f"tcp:{self.port}:interface=127.0.0.1", **settings}
        self.node.config["listeners"].append(self.listener)
        self.node.start()

    def connect(self, port=None):
        connection = http.client.HTTPConnection("127.0.0.1", port or self.port, timeout=GIVE_UP_S)
        self.addCleanup(connection.close)
        connection.connect()
        return connection

    def post(self, connection, path, body="{}"):
        connection.request("POST", path, body)
        response = connection.getresponse()
        response.read()
        return response.status

    def reload(self, connection=None, **settings):
        self.listener |= settings
        self.node.write_config()
        self.assertEqual(self.post(connection or self.connect(self.node.web), "/api/v1/node.reload"), 200)

    def assert_closed(self, connection, path, body="{}"):
        self.assertRaises(ConnectionError, self.post, connection, path, body)

    def test_secret_is_added_to_a_bridge(self):
        self.start(protocols=["http", "wamp"], wamp={"http_bridges": [BRIDGE]})
        pooled = self.connect()
        self.assertEqual(self.post(pooled, "/publish", PUBLICATION), 200)
        self.reload(wamp={"http_bridges": [BRIDGE | {"key": "shop", "secret": "new"}]})
        self.assert_closed(pooled, "/publish", PUBLICATION)

    def test_connection_without_a_request_so_far(self):
        self.start(protocols=["http", "wamp"], wamp={"http_bridges": [BRIDGE]})
        silent = self.connect()
        self.post(self.connect(), "/publish", PUBLICATION)  # The node has accepted the earlier connection by now.
        self.reload(wamp={"http_bridges": []})
        self.assert_closed(silent, "/publish", PUBLICATION)

    def test_api_of_an_admin_listener_is_turned_off(self):
        self.start(protocols=["admin"])
        pooled = self.connect()
        self.assertEqual(self.post(pooled, "/api/v1/session.list"), 200)
        self.reload(http={"api": False})
        self.assert_closed(pooled, "/api/v1/session.list")

    def test_request_in_progress_is_answered_and_the_next_one_is_not(self):
        self.start(protocols=["http"])
        self.listener["http"] = {"api": False}
        self.node.write_config()
        request = b"POST /api/v1/%b HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 2\r\n\r\n{}"
        with socket.create_connection(("127.0.0.1", self.port), GIVE_UP_S) as connection:
            connection.sendall(request % b"node.reload" + request % b"session.list")
            responses = connection.makefile("rb").read()
        self.assertEqual(responses.count(b"HTTP/1.1 200 "), 1)

    def test_connection_stays_if_its_routes_do(self):
        self.start(protocols=["http"])
        pooled = self.connect()
        self.reload(pooled, http={"idle_timeout_s": 70})
        socket_before = pooled.sock
        self.assertEqual(self.post(pooled, "/api/v1/session.list"), 200)
        self.assertIs(pooled.sock, socket_before)
