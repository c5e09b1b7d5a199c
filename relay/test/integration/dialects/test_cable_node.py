"""Tests for the Cable protocol against a running node: transports, and HTTP and gRPC back ends."""

from __future__ import annotations

import atexit
import functools
import http.client
import json
import socket
from typing import Any, Final

import grpc
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.test.support.samples.cable_packets import (
    ACCEPTED,
    AUTH_FAILED,
    KICKED,
    PING,
    PONG,
    TO_CHANNEL,
    TO_USER,
    connect,
)
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port
from relay.wire.protobuf_fields import encode_flat_message

KEY: Final = "a-key-of-the-back-end"
ADMIN_KEY: Final = "a-key-of-the-operator"
WAIT_S: Final = 60


@functools.cache
def node() -> tuple[NodeProcess, int]:
    """Return the shared node, and its port for TCP, UDP and both APIs."""
    roles = {"operate": KEY, "admin": ADMIN_KEY}
    keys = [{"name": role, "role": role, "hash": hash_of(key)} for role, key in roles.items()]
    server = NodeProcess({"api": {"keys": keys}})
    standby = {"name": "later", "address": f"tcp:{free_port()}:interface=127.0.0.1", "protocols": ["cable"]}
    server.config["standby_listeners"] = [standby | {"anonymous": {"access": "off"}}]
    port = free_port()
    server.config["listeners"] += [
        {"address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["cable", "http", "grpc"]},
        {"address": f"udp:127.0.0.1:{port}", "transport": "udp", "protocols": ["cable"]},
    ]
    atexit.register(server.close)
    return server.start(), port


class BackEndTests(SynchronousTestCase):
    """The user ``u7`` has one TCP client and one UDP client."""

    def setUp(self) -> None:
        _, self.port = node()
        self.clients = [socket.socket(type=kind) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM)]
        for number, client in enumerate(self.clients):
            self.addCleanup(client.close)
            client.settimeout(WAIT_S)
            client.connect(("127.0.0.1", self.port))
            client.sendall(connect("u7", str(number)))
        self.assert_clients_receive(ACCEPTED)

    def assert_clients_receive(self, packet: bytes) -> None:
        self.assertEqual([client.recv(len(packet)) for client in self.clients], [packet] * 2)

    def request(self, path: str, body: Any = None, key: str = KEY, **headers: str) -> tuple[int, Any]:
        """Return the status and body of an HTTP response."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)
        self.addCleanup(connection.close)
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        fields = {"X-API-Key": key} | {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request("GET" if body is None else "POST", path, data, fields)
        answer = connection.getresponse()
        content = answer.read()
        return answer.status, json.loads(content) if "json" in answer.headers["content-type"] else content.decode()

    def test_http_back_end_paths_work(self) -> None:
        both = (200, {"total": 2, "success": 2})
        member = {"uid": "u7", "channels": {"c1": "owner"}}
        self.assertEqual((self.request("/health", key=""), self.request("/inspect")[0]), ((200, "ok"), 200))
        self.assertEqual([self.request(f"/isOnline?uid={user}")[1]["online"] for user in ("u7", "u8")], [True, False])
        self.assertEqual(self.request("/sendToUser", b"hi", message_uid="u7", message_kind="0"), both)
        self.assert_clients_receive(TO_USER)
        self.assertEqual(self.request("/sendToUser", b"hi", message_uid="u8"), (200, {"total": 0, "success": 0}))
        self.assertEqual(self.request("/sendToAll", b"hi", message_kind="2"), both)
        self.assert_clients_receive(b"\x20\x04\x02\0hi")
        self.assertEqual(self.request("/joinChannel", member), (200, "ok"))
        self.assertEqual(
            (self.request("/listChannels?uid=u7")[1], self.request("/listUsers")[1]), ({"c1": "owner"}, ["u7"])
        )
        self.assertEqual(self.request("/sendToChannel", b"hi", message_channel="c1", message_kind="1"), both)
        self.assert_clients_receive(TO_CHANNEL)
        self.assertEqual((self.request("/leaveChannel", member)[0], self.request("/listChannels?uid=u7")[1]), (200, {}))
        self.assertEqual(self.request("/kickUser?uid=u7"), (200, "ok"))
        self.assert_clients_receive(KICKED)

    def test_unauthorized_request_has_no_effect(self) -> None:
        for status, response in (
            (401, self.request("/kickUser?uid=u7", key="")),
            (400, self.request("/kickUser")),
            (403, self.request("/kickUser?uid=u7", sec_fetch_site="cross-site")),
            (403, self.request("/kickNode", {"id": 2})),
            (403, self.request("/kickUser?uid=u7", sec_fetch_site="same-site")),
            (400, self.request("/sendToUser", b"hi")),
            (400, self.request("/sendToAll", b"hi", message_kind="256")),
            (400, self.request("/joinChannel", b"{")),
            (400, self.request("/joinChannel", {"uid": "u7", "channels": {}})),
        ):
            self.assertEqual(response[0], status, response)
        for client in self.clients:
            client.sendall(PING)
        self.assert_clients_receive(PONG)

    def test_grpc_back_end_methods_work(self) -> None:
        channel = grpc.insecure_channel(f"127.0.0.1:{self.port}", [("grpc.enable_http_proxy", 0)])
        self.addCleanup(channel.close)

        def call(method: str, *fields: tuple[int, int | bytes], key: str = KEY) -> bytes:
            rpc = channel.unary_unary(f"/pb.CableService/{method}")
            response: bytes = rpc(encode_flat_message(*fields), WAIT_S, metadata=[("x-api-key", key)])
            return response

        user = (1, b"u7")
        both = encode_flat_message((1, 2), (2, 2))
        role = encode_flat_message((1, b"c1"), (2, b"owner"))
        with self.assertRaises(grpc.RpcError) as refused:
            call("KickUser", user, key="")
        self.assertEqual(refused.exception.code(), grpc.StatusCode.UNAUTHENTICATED)
        self.assertEqual(
            (call("IsOnline", user), call("SendToUser", user, (4, b"hi"))), (encode_flat_message((1, 1)), both)
        )
        self.assert_clients_receive(TO_USER)
        self.assertEqual(call("SendToAll", (2, 2), (3, b"hi")), both)
        self.assert_clients_receive(b"\x20\x04\x02\0hi")
        self.assertEqual(
            (call("JoinChannel", user, (2, role)), call("ListChannels", user)), (b"", encode_flat_message((1, role)))
        )
        self.assertEqual(call("SendToChannel", (1, b"c1"), (3, 1), (4, b"hi")), both)
        self.assert_clients_receive(TO_CHANNEL)
        self.assertEqual([call("LeaveChannel", user, (2, role)), call("ListChannels", user)], [b"", b""])
        call("KickUser", user)
        self.assert_clients_receive(KICKED)

    def test_grpc_starts_and_stops_listeners_by_network(self) -> None:
        """This opens the standby listener with its own access rules, and leaves the one with the API alone."""
        channel = grpc.insecure_channel(f"127.0.0.1:{self.port}", [("grpc.enable_http_proxy", 0)])
        self.addCleanup(channel.close)
        address = "127.0.0.1", int(node()[0].config["standby_listeners"][0]["address"].split(":")[1])

        def call(method: str, network: bytes = b"tcp", key: str = ADMIN_KEY) -> grpc.StatusCode:
            rpc = channel.unary_unary(f"/pb.CableService/{method}")
            return rpc.future(encode_flat_message((1, network)), WAIT_S, metadata=[("x-api-key", key)]).code()

        self.assertEqual(call("StartListener", key=KEY), grpc.StatusCode.PERMISSION_DENIED)
        self.assertEqual({call("StartListener", network) for network in (b"wss", b"")}, {grpc.StatusCode.NOT_FOUND})
        for _ in range(2):
            self.assertEqual(call("StopListener"), grpc.StatusCode.OK)
            self.assertRaises(ConnectionRefusedError, socket.create_connection, address)
            self.assertEqual([call("StartListener"), call("StartListener")], [grpc.StatusCode.OK] * 2)
            with socket.create_connection(address, WAIT_S) as client:
                client.sendall(connect("u9"))
                self.assertEqual(client.recv(len(AUTH_FAILED)), AUTH_FAILED)
