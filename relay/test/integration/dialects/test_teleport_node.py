"""Tests for Teleport against a running node: ``unixpacket`` listeners, and servers that relay connects to."""

from __future__ import annotations

import socket
import tempfile

from twisted.trial.unittest import SynchronousTestCase

from relay.compat.teleport.protocol import frames
from relay.compat.teleport.protocol.frames import AUTH_CALL, AUTH_REPLY, CALL, REPLY, V6, Frame, Status
from relay.compat.teleport.protocol.mapping import PLAIN
from relay.test.support.servers.node_process import NodeProcess

WAIT_S = 60


def receive(connection):
    """Read one frame as erpc does, through a buffer of 1024 bytes."""
    data = b""
    while len(data) < 4 or len(data) < int.from_bytes(data[:4]):
        chunk = connection.recv(1024)
        assert chunk, "the connection was closed"
        data += chunk
    return frames.read(V6, data, len(data))


def call(connection, route):
    connection.sendall(frames.write(V6, Frame(CALL, b"1", route, PLAIN, b"x", {"relay.channel": "news"})))
    return receive(connection)


class ProxyTests(SynchronousTestCase):
    """A client on a ``unixpacket`` socket calls a server that the test plays."""

    def start(self, **settings):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.listening = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(self.listening.close)
        self.listening.settimeout(WAIT_S)
        address = f"tcp:127.0.0.1:{self.listening.getsockname()[1]}"
        node = NodeProcess(
            {"teleport_servers": [{"address": address, "provides": ["math.*"], "token": "secret", **settings}]}
        )
        node.config["listeners"] += [{"address": f"unixpacket:{directory.name}/socket", "protocols": ["teleport"]}]
        self.addCleanup(node.close)
        node.start()
        self.client = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.addCleanup(self.client.close)
        self.client.settimeout(WAIT_S)
        self.client.connect(f"{directory.name}/socket")

    def accept(self, status=None):
        """Accept relay's next connection, and answer its login."""
        server, _ = self.listening.accept()
        self.addCleanup(server.close)
        server.settimeout(WAIT_S)
        login = receive(server)
        self.assertEqual((login.type, login.body), (AUTH_CALL, b"secret"))
        server.sendall(frames.write(V6, Frame(AUTH_REPLY, login.seq, status=status)))
        return server

    def test_server_has_the_configured_realm_and_permissions(self):
        self.start(realm="acme", permissions={"publish": ["news"]})
        self.assertIsNone(call(self.accept(), "/relay/publish").status)
        self.assertEqual(call(self.client, "/math/echo").status.code, 404)

    def test_calls_are_forwarded_while_the_server_is_connected(self):
        """relay tries again after a rejected login or a lost connection, and grants the server nothing else."""
        self.start()
        self.assertEqual(self.accept(Status(401, "Unauthorized")).recv(1), b"")
        self.assertEqual(call(self.client, "/math/echo").status.code, 404)
        body = bytes(range(256)) * 400
        request = frames.write(V6, Frame(CALL, b"7", "/math/echo", PLAIN, body))
        for _ in range(2):
            server = self.accept()
            self.assertEqual(call(server, "/relay/publish").status.code, 401)
            self.client.sendall(request)
            forwarded = receive(server)
            self.assertEqual((forwarded.route, forwarded.body), ("/math/echo", body))
            server.sendall(frames.write(V6, Frame(REPLY, forwarded.seq, "", PLAIN, body)))
            self.assertEqual(receive(self.client), Frame(REPLY, b"7", "", PLAIN, body))
            self.client.sendall(request)
            receive(server)
            server.close()
            self.assertEqual(receive(self.client).status.code, 502)
