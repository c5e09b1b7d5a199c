"""Tests for the forms of request that Crossbar accepts, and relay only with ``wamp.conventions: crossbar-exact``."""

import json

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.crossbar.http_bridge import HttpBridgeEndpoint
from relay.config.auth import Permit
from relay.config.wamp import HttpBridge, Wamp
from relay.core.auth.used_signatures import UsedSignatures
from relay.http.message import HttpError
from relay.test.support.fixtures.listener import request_head
from relay.test.support.fixtures.wamp import WampNode

EXACT = "crossbar-exact"


class PathTests(SynchronousTestCase):
    def is_accepted(self, conventions, path, subprotocol="wamp.2.json"):
        transport = WampNode(wamp=Wamp(conventions=conventions)).door.connect()
        transport.feed(request_head(path, subprotocol))
        return transport.take().startswith(b"HTTP/1.1 101 ")

    def test_path_may_end_with_a_slash(self):
        self.assertTrue(self.is_accepted(EXACT, "/ws/"))

    def test_other_conventions_refuse_the_slash(self):
        self.assertFalse(self.is_accepted("crossbar", "/ws/"))

    def test_other_paths_and_protocols_are_refused(self):
        self.assertFalse(self.is_accepted(EXACT, "/wsx/"))
        self.assertFalse(self.is_accepted(EXACT, "/ws/", "relay.v1.json"))


class PublisherTests(SynchronousTestCase):
    def setUp(self):
        self.start(EXACT)

    def start(self, conventions):
        node = WampNode(wamp=Wamp(conventions=conventions))
        settings = HttpBridge(path="/publish", kind="publisher", permissions=Permit(publish=("news",)))
        self.bridge = HttpBridgeEndpoint(
            settings,
            node.door.listener_context.listener,
            node.core.hub,
            node.core.router,
            UsedSignatures(None, node.core.hub.unix_time),
        )
        self.clients = [node.client(), node.client()]
        for client in self.clients:
            client.subscribe("news")

    def publish(self, options):
        """Return how many events each client receives."""
        publication = self.bridge._decode_publication(json.dumps({"topic": "news", "options": options}).encode())
        self.successResultOf(Deferred.fromCoroutine(self.bridge._publish(publication)))
        return [len(client.receive()) for client in self.clients]

    def test_empty_list_stands_for_no_options(self):
        self.assertEqual(self.publish([]), [1, 1])

    def test_single_receiver(self):
        first = self.clients[0].welcome["authid"]
        self.assertEqual(self.publish({"eligible": self.clients[0].session}), [1, 0])
        self.assertEqual(self.publish({"exclude": self.clients[0].session}), [0, 1])
        self.assertEqual(self.publish({"eligible_authid": first}), [1, 0])
        self.assertEqual(self.publish({"exclude_authid": first}), [0, 1])
        self.assertEqual(self.publish({"eligible_authrole": "anonymous"}), [1, 1])
        self.assertEqual(self.publish({"exclude_authrole": "anonymous"}), [0, 0])

    def test_null_is_no_restriction(self):
        self.assertEqual(self.publish({"eligible": None}), [1, 1])

    def test_empty_value_remains_a_restriction(self):
        for options in ({"eligible": 0}, {"eligible": []}, {"eligible_authid": ""}, {"eligible_authrole": ""}):
            self.assertEqual(self.publish(options), [0, 0], options)

    def test_restriction_that_cannot_be_read_is_refused(self):
        for options in ([{"eligible": [1]}], {"eligible": "1"}, {"eligible": False}, {"exclude_authid": {}}):
            self.assertRaises(HttpError, self.publish, options)

    def test_other_conventions_refuse_the_short_forms(self):
        self.start("crossbar")
        for options in ([], {"eligible": 1}):
            self.assertRaises(HttpError, self.publish, options)
