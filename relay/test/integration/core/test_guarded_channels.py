"""Takes a private channel through every way of reading, in every protocol that can read one.

The three means of keeping a channel private must give the same refusals: ``deny``, an HTTP subscribe hook and a
plugin's ``before_read``. Ann may read all three channels, which shows that each way works, and Eve may read none.
"""

import contextlib
import json
from urllib.parse import quote

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.access.application import login_with
from relay.test.support.access.clients import (
    CentrifugeClient,
    Delivery,
    EventStreamClient,
    MajulaClient,
    MqttClient,
    RelayClient,
    TeleportClient,
    WampClient,
    WebSocketClient,
)
from relay.test.support.access.comparison import serial_numbers
from relay.test.support.access.model import Configuration, Credential, Model, Policy
from relay.test.support.access.nodes import ChannelNodes
from relay.test.support.access.strategies import PERMISSION_HOLDERS
from relay.test.support.polling import wait_until

PRIVATE_CHANNELS = {"deny": "user.ann", "an HTTP hook": "room.staff", "before_read": "dm.all"}
HOOKS = {"subscribe": ["room.staff"], "publish": [], "plugins": ("chats",)}
READER = {"subscribe": ["**"], "presence": ["**"], "call": ["**"]}
PERMISSIONS = {"ann": READER, "eve": READER | {"deny": {"subscribe": ["user.ann"]}}}
POLICY = Policy(
    admits_guests=False,
    proof="secret",
    methods=None,
    refused_user="eve",
    approval={},
    roles={},
    authorized_roles=(),
    role_claim="api_role",
)


class MajulaSocketClient(WebSocketClient):
    """Majula's protocol does not answer a subscription, so only its messages show whether it was accepted."""

    def log_in(self, node, login):
        login = login._replace(headers={"Authorization": f"Bearer {login.token}"})
        self._connect_to(node.majula, f"/majula/ws/{quote(self.user)}", None, login)

    def subscribe(self, name):
        self._send({"method": "SUBSCRIBE", "topic": name})
        self.flush()

    def flush(self):
        """Make a call, which waits behind a subscription that a hook has yet to approve, and await its failure."""
        call_id = next(serial_numbers)
        target = {"_target_node": "nowhere", "_provider": "nobody"}
        self._send({"method": "RPC", "fun": "flush", "args": target, "invokeid": call_id})
        while self._next_reply().get("invokeid") != call_id:
            pass

    def _decode(self, data):
        package = json.loads(data)
        if package["method"] == "SUB_RESULT":
            self.deliveries.append(Delivery("message", package["topic"], package["args"]["text"]))
        else:
            self._replies.append(package)


def pattern_for(channel):
    return channel.partition(".")[0] + ".*"


def meta(procedure):
    """Return a request that calls one of WAMP's meta procedures, whether or not it could subscribe first."""

    def request(client, channel):
        client.subscribe(channel)
        subscription = client.call_meta("subscription.lookup", channel)
        return bool(subscription and client.call_meta(f"subscription.{procedure}", subscription))

    return request


BY_NAME = {
    "relay: subscription": (RelayClient, RelayClient.subscribe),
    "relay: recovery": (RelayClient, RelayClient.recover),
    "relay: presence events": (RelayClient, RelayClient.watch),
    "relay: group": (RelayClient, lambda client, channel: client.subscribe(f"$group.{client.name}.{channel}")),
    "relay: history": (RelayClient, RelayClient.history),
    "relay: last value": (RelayClient, RelayClient.last_values),
    "relay: members": (RelayClient, RelayClient.presence),
    "MQTT: subscription and retained message": (MqttClient, MqttClient.subscribe),
    "MQTT: group": (MqttClient, lambda client, channel: client.subscribe(f"$share.{client.name}.{channel}")),
    "WAMP: subscription and retained event": (WampClient, WampClient.subscribe),
    "WAMP: history": (WampClient, meta("get_events")),
    "WAMP: members": (WampClient, meta("list_subscribers")),
    "Centrifuge: subscription": (CentrifugeClient, CentrifugeClient.subscribe),
    "Centrifuge: history": (CentrifugeClient, CentrifugeClient.history),
    "Centrifuge: members": (CentrifugeClient, CentrifugeClient.presence),
    "Teleport: subscription": (TeleportClient, TeleportClient.subscribe),
    "Majula: event stream": (MajulaClient, ""),
    "event stream": (EventStreamClient, ""),
    "event stream with history": (EventStreamClient, "&last=1"),
    "long polling": (EventStreamClient, "&format=poll&last=1"),
}
"""The protocol and the request of each way that names the channel. For an event stream, that is its query."""

BY_PATTERN = {
    "relay: pattern": (RelayClient, RelayClient.subscribe),
    "relay: everything": (RelayClient, lambda client, pattern: client.subscribe("**")),
    "relay: group": (RelayClient, lambda client, pattern: client.subscribe(f"$group.{client.name}.{pattern}")),
    "relay: last values": (RelayClient, RelayClient.last_values),
    "relay: presence events": (RelayClient, RelayClient.watch),
    "MQTT: filter": (MqttClient, MqttClient.subscribe),
    "MQTT: everything": (MqttClient, lambda client, pattern: client.subscribe("**")),
    "MQTT: group": (MqttClient, lambda client, pattern: client.subscribe(f"$share.{client.name}.{pattern}")),
    "WAMP: wildcard": (WampClient, WampClient.subscribe),
    "Teleport: pattern": (TeleportClient, TeleportClient.subscribe),
    "event stream": (EventStreamClient, ""),
}


class PrivateChannelCase(SynchronousTestCase):
    topology = "one"

    def setUp(self):
        self.nodes = ChannelNodes(self.topology)
        self.addCleanup(self.nodes.close)
        configuration = Configuration(("jwt",), {holder: {} for holder in PERMISSION_HOLDERS})
        self.nodes.configure(Model(configuration, HOOKS, POLICY))

    def login_of(self, user):
        return login_with(Credential("token", user, permissions=PERMISSIONS[user]))

    def create_client(self, protocol, user):
        client = protocol(f"client-{next(serial_numbers)}")
        client.user = user
        self.addCleanup(client.disconnect)
        return client

    def log_in(self, protocol, user, node):
        client = self.create_client(protocol, user)
        client.log_in(node, self.login_of(user))
        return client

    def attempt(self, way, user, name, node):
        """Try one way with a new client. Return the client, and whether its request was accepted."""
        protocol, request = way
        if callable(request):
            client = self.log_in(protocol, user, node)
            return client, request(client, name)
        client = self.create_client(protocol, user)
        query = (request,) if request else ()
        return client, client.open(node, self.login_of(user), name, *query)

    def publish_and_await(self, channel, *readers):
        """Publish through the first node, and wait until ``readers`` have the message."""
        text = f"secret-{next(serial_numbers)}"
        self.nodes.operate("publish", "default", channel=channel, body={"text": text})
        for reader in readers:
            wait_until(lambda reader=reader: Delivery("message", channel, text) in received_by(reader), text)

    def check_every_way(self, node):
        for means, channel in PRIVATE_CHANNELS.items():
            with self.subTest(means):
                witness = self.log_in(WampClient, "ann", node)
                self.assertTrue(witness.subscribe(channel))
                self.publish_and_await(channel, witness)  # Without a history, an accepted poll would wait.
                self.check_ways_by_name(channel, node)
                self.check_majula_socket(channel, node)
                self.check_patterns(channel, node, witness)

    def check_ways_by_name(self, channel, node):
        for user, expected in (("ann", set(BY_NAME)), ("eve", set())):
            accepted = set()
            for name, way in BY_NAME.items():
                client, is_accepted = self.attempt(way, user, channel, node)
                client.disconnect()
                if is_accepted:
                    accepted.add(name)
            self.assertEqual(accepted, expected)

    def check_majula_socket(self, channel, node):
        ann, eve = (self.log_in(MajulaSocketClient, user, node) for user in ("ann", "eve"))
        ann.subscribe(channel)
        eve.subscribe(channel)
        self.publish_and_await(channel, ann)
        self.assertEqual(received_by(eve), [])

    def check_patterns(self, channel, node, witness):
        """``deny`` lets a pattern skip the channel, where a hook denies the pattern. Neither may reveal anything."""
        attempts = {name: self.attempt(way, "eve", pattern_for(channel), node) for name, way in BY_PATTERN.items()}
        self.assertTrue(self.log_in(RelayClient, "ann", node).subscribe(channel))  # She joins the members.
        self.publish_and_await(channel, witness)
        revealing = [name for name, (client, _) in attempts.items() if channel in channels_of(client)]
        self.assertEqual(revealing, [])
        for client, _ in attempts.values():
            client.disconnect()


def received_by(client):
    with contextlib.suppress(EOFError):  # The response to a refused event stream ends.
        client.flush()
    return client.deliveries


def channels_of(client):
    return {delivery.channel for delivery in received_by(client)}


class OneNodeTests(PrivateChannelCase):
    def test_every_way(self):
        self.check_every_way(self.nodes[0])


class ClusterTests(PrivateChannelCase):
    topology = "cluster"

    def test_every_way_and_sessions_that_move(self):
        """One test does both, because the cluster takes longer to start than either takes to run."""
        self.check_every_way(self.nodes[1])

        clients = {
            user: [self.log_in(each, user, self.nodes[1]) for each in (RelayClient, MqttClient)] for user in PERMISSIONS
        }
        for channel in PRIVATE_CHANNELS.values():
            self.assertEqual([client.subscribe(channel) for client in clients["ann"]], [True, True])
            for client in clients["eve"]:
                self.assertFalse(client.subscribe(channel))
                client.subscribe(pattern_for(channel))

        for user, (native, device) in clients.items():
            native.disconnect()
            self.assertTrue(native.resume(self.nodes[2]))
            device.disconnect()
            device.log_in(self.nodes[2], self.login_of(user))
            self.assertTrue(device.session_present)

        native_eve, _ = clients["eve"]
        native_requests = [request for protocol, request in BY_NAME.values() if protocol is RelayClient]
        for channel in PRIVATE_CHANNELS.values():
            self.assertFalse(any(request(native_eve, channel) for request in native_requests))
            self.publish_and_await(channel, *clients["ann"])
            self.assertEqual([client for client in clients["eve"] if channel in channels_of(client)], [])
