"""Tests for how Cable's HTTP and gRPC front ends read requests."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import create_autospec

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.cable import api, grpc
from relay.config import Config
from relay.errors import BadBody
from relay.test.support.clusters.admin_requests import OPERATOR, ClusterDispatchers
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.http import HttpConversation
from relay.wire import kinds
from relay.wire.protobuf_fields import encode_flat_message


class RequestTests(SynchronousTestCase):
    """Each request is checked by the call that it makes to ``CableApi``."""

    def setUp(self):
        self.methods = create_autospec(api.CableApi, instance=True)

    def test_grpc_send_requests_are_read_in_both_layouts(self):
        """Earlier versions of Cable have a QoS before the kind."""
        for name, method, message, expected in (
            ("SendToUser", "send_to_user", "0a027531 1005 1a026869", ("u1", 5, b"hi")),
            ("SendToUser", "send_to_user", "0a027531 1a026869", ("u1", 0, b"hi")),
            ("SendToChannel", "send_to_channel", "0a026331 1005", ("c1", 5, b"")),
            ("SendToAll", "send_to_all", "0805 12026869", (5, b"hi")),
            ("SendToUser", "send_to_user", "0a027531 1001 1805 22026869", ("u1", 5, b"hi")),
            ("SendToAll", "send_to_all", "0801 1a026869", (0, b"hi")),
            ("SendToAll", "send_to_all", "1005", (5, b"")),
        ):
            send = getattr(self.methods, method)
            send.return_value = (1, 1)
            self.successResultOf(grpc._dispatch(self.methods, name, bytes.fromhex(message)))
            send.assert_called_with(*expected)

    def test_json_keys_are_case_insensitive(self):
        request = SimpleNamespace(path="/joinChannel", query="")
        self.successResultOf(api._dispatch(self.methods, request, b'{"UID": "u1", "Channels": {"Room": ""}}'))
        self.methods.join.assert_called_once_with("u1", {"Room": ""})

    def test_missing_uid_is_named(self):
        request = SimpleNamespace(path="/isOnline", query="")
        failure = self.failureResultOf(api._dispatch(self.methods, request, b""), BadBody)
        self.assertIn("uid is required", failure.getErrorMessage())


class TargetTests(SynchronousTestCase):
    """A request that names ann, or her channel, leaves bob alone over both HTTP and gRPC."""

    def outcomes(self, http_request, grpc_request):
        """Send each request to a new node, on which ann and bob have a channel each. Yield their clients."""
        for send in (lambda cable: over_http(cable, **http_request), lambda cable: over_grpc(cable, *grpc_request)):
            self.cluster = MessageCluster(1)
            clients = [self.cluster.connect(1, user) for user in ("ann", "bob")]
            for user in ("ann", "bob"):
                self.cluster.cores[1].sessions.memberships.join("default", user, f"of-{user}", "")
            context = api.CableContext(ClusterDispatchers(self.cluster).by_node[1], None, Config(), dict)
            done = Deferred.fromCoroutine(send(api.CableApi(context, OPERATOR)))
            self.cluster.settle()
            self.successResultOf(done)
            yield clients

    def test_send_to_user(self):
        http_request = {"path": "/sendToUser", "headers": {b"message-uid": b"ann"}}
        for clients in self.outcomes(http_request, ("SendToUser", (1, b"ann"))):
            self.assertEqual([len(client.receive(kinds.PUSH)) for client in clients], [1, 0])

    def test_send_to_channel(self):
        http_request = {"path": "/sendToChannel", "headers": {b"message-channel": b"of-ann"}}
        for clients in self.outcomes(http_request, ("SendToChannel", (1, b"of-ann"))):
            self.assertEqual([len(client.receive(kinds.EVENT)) for client in clients], [1, 0])

    def test_kick_user(self):
        for clients in self.outcomes({"path": "/kickUser", "query": "uid=ann"}, ("KickUser", (1, b"ann"))):
            self.assertEqual([client.peer.closed for client in clients], [kinds.KICKED, None])

    def test_join_channel(self):
        http_request = {"path": "/joinChannel", "data": b'{"uid": "ann", "channels": {"new": ""}}'}
        grpc_request = ("JoinChannel", (1, b"ann"), (2, encode_flat_message((1, b"new"))))
        for clients in self.outcomes(http_request, grpc_request):
            self.cluster.cores[1].node.publish("new", b"x")
            self.assertEqual([len(client.receive(kinds.EVENT)) for client in clients], [1, 0])


def over_http(cable, path, query="", headers=(), data=b""):
    return api._dispatch(cable, SimpleNamespace(path=path, query=query, get=dict(headers).get), data)


def over_grpc(cable, method, *fields):
    return grpc._dispatch(cable, method, encode_flat_message(*fields))


class HealthTests(SynchronousTestCase):
    def test_options_request_learns_whether_node_is_ready(self):
        for is_ready, expected in ((True, 204), (False, 503)):
            routes = api.routes(SimpleNamespace(config=Config()), lambda is_ready=is_ready: is_ready)
            self.assertEqual(HttpConversation(*routes).status(b"OPTIONS /health HTTP/1.0\r\n\r\n"), expected)
