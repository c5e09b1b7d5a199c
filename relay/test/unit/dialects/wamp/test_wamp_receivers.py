"""Tests that each list of receivers takes effect, in every way in which WAMP can publish."""

from __future__ import annotations

import json

from twisted.trial.unittest import SynchronousTestCase

from relay.compat.crossbar.http_bridge import RECEIVER_OPTIONS, HttpBridgeEndpoint
from relay.config.auth import Permit
from relay.config.wamp import HttpBridge, Wamp
from relay.core.auth.used_signatures import UsedSignatures
from relay.core.sessions.stored.persistence import CORE_PART
from relay.core.sessions.wills.stored import create_placeholder, encode_wills
from relay.interfaces.records import StoredSession
from relay.test.support.fixtures.http import HttpConversation
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_codes import CALL, PUBLISH
from relay.wire import kinds
from relay.wire.audience import authid_of, number_of


class ReceiverTests(SynchronousTestCase):
    def check(self, publish, conventions="standard", is_retained=False):
        """Check that ``publish(node, options)`` reaches only ann, and not a guest, with each of the options."""
        for name in sorted(RECEIVER_OPTIONS):
            node = WampNode(wamp=Wamp(conventions=conventions))
            ann, guest = node.core.connect("ann"), node.core.connect()
            guest_id = number_of(guest.connection.session.id)
            values = {
                "eligible": number_of(ann.connection.session.id),
                "eligible_authid": "ann",
                "eligible_authrole": "user",
                "exclude": guest_id,
                "exclude_authid": authid_of("", guest.connection.session.id),
                "exclude_authrole": "anonymous",
            }
            options = {name: [values[name]]}

            if is_retained:
                publish(node, options | {"retain": True})
            for client in (ann, guest):
                client.send(kinds.SUBSCRIBE, "news", {"retained": is_retained})
            if not is_retained:
                publish(node, options)
            node.core.pass_time(0.2)
            counts = [len(client.receive(kinds.EVENT)) for client in (ann, guest)]
            self.assertEqual(counts, [1, 0], (name, conventions))

    def test_publication(self):
        self.check(send_publication)

    def test_retained_publication(self):
        self.check(send_publication, is_retained=True)

    def test_http_bridge(self):
        for conventions in ("standard", "crossbar", "crossbar-exact"):
            self.check(post_to_bridge, conventions)

    def test_publication_that_the_http_bridge_retains(self):
        self.check(post_to_bridge, is_retained=True)

    def test_testament(self):
        self.check(lambda node, options: add_testament(node, options).transport.lose())

    def test_testament_that_is_published_from_its_stored_copy(self):
        def publish(node, options):
            parts = {CORE_PART: stored_testament(node, options)}
            record = StoredSession(1, "wamp", "default", user="", device="", ends_ms=0, parts=parts, messages=[])
            create_placeholder(node.core.sessions, record)

        self.check(publish)


def send_publication(node, options):
    node.client().send(PUBLISH, 1, options, "news", [1])


def post_to_bridge(node, options):
    settings = HttpBridge(path="/publish", kind="publisher", permissions=Permit(publish=("news",)))
    bridge = HttpBridgeEndpoint(
        settings,
        node.door.listener_context.listener,
        node.core.hub,
        node.core.router,
        UsedSignatures(None, node.core.hub.unix_time),
    )
    body = json.dumps({"topic": "news", "args": [1], "options": options})
    request = f"POST /publish HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    HttpConversation(*bridge.routes(), wheel=node.core.hub.wheel).ask(request.encode())


def add_testament(node, options):
    client = node.client()
    client.ask(CALL, {}, "wamp.session.add_testament", ["news", [1], {}], {"publish_options": options})
    return client


def stored_testament(node, options):
    client = add_testament(node, options)
    (session,) = (each for each in node.core.hub.sessions.values() if number_of(each.id) == client.session)
    return encode_wills(node.core.sessions, session)
