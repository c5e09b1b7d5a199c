"""Tests for WAMP session resumption with autobahn-python's options."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.test.support.fixtures.wamp import ROLES, WampClient, WampNode
from relay.test.support.samples.wamp_codes import CALL, HELLO, INVOCATION, PUBLISH, RESULT, UNREGISTERED, WELCOME, YIELD


class ResumeTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.one = self.node.client(resumable=True)
        self.two = self.node.client(agent="test")

    def reconnect(self, **changed: Any) -> WampClient:
        details = {
            "resumable": True,
            "resume-session": self.one.session,
            "resume-token": self.one.welcome["resume_token"],
        }
        client = WampClient(self.node)
        client.send(HELLO, "realm1", {"roles": ROLES, **details, **changed})
        client.heard_first = client.receive()
        ((code, client.session, client.welcome), *_) = client.heard_first
        self.assertEqual(code, WELCOME)
        return client

    def test_nothing_is_missed(self) -> None:
        """Missed and unconfirmed events follow the WELCOME. Subscriptions and registrations survive."""
        self.assertEqual((self.one.welcome["resumable"], self.one.welcome["resumed"]), (True, False))
        self.assertNotIn("resumable", self.two.welcome)
        topic = self.one.subscribe("x")
        procedure = self.one.register("p")
        self.two.send(PUBLISH, 1, {}, "x", [1])
        self.assertEqual([message[4] for message in self.one.pong()], [[1]])
        self.two.send(PUBLISH, 1, {}, "x", [2])
        (sent,) = self.one.receive()

        self.one.transport.lose()
        self.two.send(PUBLISH, 1, {}, "x", [3])
        resumed = self.reconnect()
        self.assertEqual((resumed.session, resumed.welcome["resumed"]), (self.one.session, True))
        _, second, third = resumed.heard_first
        self.assertEqual((second, third[1], third[4]), (sent, topic, [3]))

        self.two.send(CALL, 9, {}, "p")
        ((_, request, registration_id, _),) = resumed.receive()
        self.assertEqual(registration_id, procedure)
        resumed.send(YIELD, request, {}, ["back"])
        self.assertEqual(self.two.receive(), [[RESULT, 9, {}, ["back"]]])

        resumed.pong()
        resumed.transport.lose()
        self.assertEqual(len(self.reconnect().heard_first), 1)

    def test_session_with_an_unconfirmed_result_is_replaced(self) -> None:
        """The result may be lost, and clients treat a duplicate as a protocol violation."""
        self.one.register("p")
        self.one.pong()
        self.one.send(CALL, 5, {}, "wamp.session.count")
        self.assertEqual([message[0] for message in self.one.receive()], [RESULT])
        self.one.transport.lose()
        successor = self.reconnect()
        self.assertEqual((successor.welcome["resumed"], successor.heard_first[1:]), (False, []))
        successor.register("p")

    def test_session_with_an_unconfirmed_invocation_is_replaced(self) -> None:
        self.one.register("p")
        self.one.pong()
        self.two.send(CALL, 9, {}, "p")
        self.assertEqual([message[0] for message in self.one.receive()], [INVOCATION])
        self.assertFalse(self.reconnect().welcome["resumed"])
        self.assertEqual(self.two.receive()[0][4], "wamp.error.canceled")

    def test_response_is_followed_by_a_ping_that_can_confirm_it(self) -> None:
        self.one.subscribe("x")
        self.assertEqual(self.one.pings, 1)

    def test_result_that_comes_during_the_outage_is_delivered(self) -> None:
        self.two.register("p")
        self.one.send(CALL, 5, {}, "p")
        ((_, request, _, _),) = self.two.receive()
        self.one.transport.lose()
        self.two.send(YIELD, request, {}, ["late"])
        self.assertEqual(self.reconnect().heard_first[1:], [[RESULT, 5, {}, ["late"]]])

    def test_displaced_callee_is_told(self) -> None:
        core = self.node.core
        shop = Identity("shop", "default", permissions_for(core.permit, "shop"), "test", wamp_method="ticket")
        core.identify = lambda hello, peer: shop
        roles = {"callee": {"features": {"registration_revocation": True}}}
        self.one = self.node.client(roles, resumable=True)
        registration = self.one.register("p")
        self.one.pong()
        self.one.transport.lose()
        self.node.client().register("p")
        _, (code, _, details) = self.reconnect(roles=roles).heard_first
        self.assertEqual((code, details["registration"]), (UNREGISTERED, registration))

    def test_invalid_resume_token_starts_new_session(self) -> None:
        self.one.transport.lose()
        for changed in ({"resume-token": "x:y"}, {"resume-session": 1}, {"resumable": False}):
            client = self.reconnect(**changed)
            self.assertNotEqual(client.session, self.one.session)
            self.assertFalse(client.welcome.get("resumed", False))
        self.node.core.pass_time(31)
        self.assertFalse(self.reconnect().welcome["resumed"])
