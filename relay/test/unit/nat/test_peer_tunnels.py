"""Tests for serving the tunnels of another node."""

import errno
import os
from hashlib import sha256

import msgspec
from twisted.internet.defer import CancelledError, ensureDeferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config.tunnels import Tunnels
from relay.nat.tunnels.endpoints import Ingress
from relay.nat.tunnels.ownership import TunnelDescription
from relay.nat.tunnels.peer_streams import PeerStreams
from relay.nat.tunnels.peer_tunnels import CHANGED, LIST, ListPage, ListRequest, PeerTunnels
from relay.nat.tunnels.registry import TunnelRegistry
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.wire.tunnels.messages import TunnelRequest

PORT = 22000
OWNER = ("default", "ann")


class SlowlyClosingIngress(Ingress):
    """Like a TCP port of Twisted's, it keeps its number until the iteration after ``close``."""

    port = PORT

    def __init__(self, listening, clock):
        self._listening = listening
        self._clock = clock

    def listen(self):
        if self._listening.setdefault(PORT, self) is not self:
            raise OSError(errno.EADDRINUSE, "the port is in use")

    def close(self):
        self._clock.callLater(0, self._listening.pop, PORT)


class TakeoverTests(SynchronousTestCase):
    """Node 1 serves the tunnel that node 2 announces."""

    def setUp(self):
        self.cluster = MessageCluster(2)
        wheel = self.cluster.cores[1].hub.wheel
        self.listening = {}

        def call_soon(function):
            wheel.clock.callLater(0, function)

        def make_ingress(endpoint, port):
            return SlowlyClosingIngress(self.listening, wheel.clock)

        self.registry = TunnelRegistry(Tunnels(), None, wheel, call_soon, make_ingress, os.urandom, lambda: False)
        streams = PeerStreams(self.cluster.messages[1].requests, wheel)
        self.displacements = []
        self.peers = PeerTunnels(self.registry, streams, call_soon, wheel.clock, lambda: self.displacements.append(1))
        self.other_node = self.cluster.messages[2].requests
        self.other_node.register(LIST, ListRequest, lambda request: self.page)

    def announce(self, label, **settings):
        """Return the ingress that has the port when node 1 confirms the announcement."""
        request = TunnelRequest(name="shop", kind="tcp", **settings)
        tunnel = TunnelDescription(
            node=2, label=label, owner=OWNER, account=(*OWNER, ""), request=request, port=PORT, opened_at_s=0
        )
        data = msgspec.msgpack.encode([tunnel])
        self.page = ListPage(sha256(data).digest(), data)
        confirmed = ensureDeferred(self.other_node.call(1, CHANGED, 2, None))
        confirmed.addCallback(lambda _: self.listening.get(PORT))
        self.cluster.settle()
        return self.successResultOf(confirmed)

    def test_reopened_port_listens_once_the_announcement_is_confirmed(self):
        old = self.announce("old")
        new = self.announce("new", allow=("127.0.0.0/8",))
        self.assertIsNot(new, old)
        self.assertIs(new, self.registry.endpoints["shop"].ingress)

    def test_opening_that_is_cancelled_while_it_fetches_ends_as_cancelled(self):
        opening = ensureDeferred(self.peers.open(None, 1, TunnelRequest(name="shop", kind="tcp")))
        opening.cancel()
        self.failureResultOf(opening, CancelledError)

    def test_cancelled_request_to_several_nodes_ends_as_cancelled(self):
        announced = self.other_node.call_each([1], CHANGED, 2, None)
        announced.cancel()
        self.failureResultOf(announced, CancelledError)

    def withdraw(self, *, is_draining):
        self.announce("old")
        data = msgspec.msgpack.encode([])
        self.page = ListPage(sha256(data).digest(), data, is_draining)
        self.peers.poll()
        self.cluster.settle()

    def test_tunnel_of_a_draining_node_is_expected_back(self):
        self.withdraw(is_draining=True)
        self.assertEqual(len(self.displacements), 1)

    def test_closed_tunnel_is_not_expected_back(self):
        self.withdraw(is_draining=False)
        self.assertEqual(self.displacements, [])

    def test_tunnel_of_a_lost_node_is_expected_back(self):
        self.announce("old")
        self.cluster.kill(2)
        self.cluster.settle()
        self.peers.poll()
        self.assertEqual(len(self.displacements), 1)
