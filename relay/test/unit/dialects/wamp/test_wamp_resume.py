"""Tests for WAMP session resumption with autobahn-python's options."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.wamp import ROLES, WampClient, WampNode


class Resuming(SynchronousTestCase):
    """One client that loses its connection, and others."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.one, self.two = self.node.client(resumable=True), self.node.client(agent="test")

    def again(self, **changed: Any) -> WampClient:
        """The first client on a new connection."""
        details = {
            "resumable": True,
            "resume-session": self.one.session,
            "resume-token": self.one.welcome["resume_token"],
        }
        client = WampClient(self.node)
        client.say(1, "realm1", {"roles": ROLES, **details, **changed})
        client.heard_first = client.heard()
        ((code, client.session, client.welcome), *_) = client.heard_first
        self.assertEqual(code, 2)
        return client

    def test_nothing_is_missed(self) -> None:
        """Events of the meantime come behind the welcome, and those again that may not have arrived, with their ids;
        subscriptions and registrations go on."""
        self.assertEqual((self.one.welcome["resumable"], self.one.welcome["resumed"]), (True, False))
        self.assertNotIn("resumable", self.two.welcome)
        topic, procedure = self.one.subscribe("x"), self.one.register("p")
        self.two.say(16, 1, {}, "x", [1])
        self.assertEqual([each[4] for each in self.one.pong()], [[1]])
        self.two.say(16, 1, {}, "x", [2])
        (sent,) = self.one.heard()
        self.one.transport.lose()
        self.two.say(16, 1, {}, "x", [3])
        again = self.again()
        self.assertEqual((again.session, again.welcome["resumed"]), (self.one.session, True))
        _, second, third = again.heard_first
        self.assertEqual((second, third[1], third[4]), (sent, topic, [3]))
        self.two.say(48, 9, {}, "p")
        ((_, request, id_, _),) = again.heard()
        self.assertEqual(id_, procedure)
        again.say(70, request, {}, ["back"])
        self.assertEqual(self.two.heard(), [[50, 9, {}, ["back"]]])
        again.pong()
        again.transport.lose()
        self.assertEqual(len(self.again().heard_first), 1)

    def test_replies_and_calls_are_not_repeated(self) -> None:
        """An answer, or a call, that comes twice would be a violation."""
        self.one.register("p")
        self.one.say(48, 5, {}, "wamp.session.count")
        self.two.say(48, 9, {}, "p")
        self.assertEqual([each[0] for each in self.one.heard()], [50, 68])
        self.one.transport.lose()
        self.assertEqual(self.two.heard()[0][4], "wamp.error.canceled")
        self.assertEqual(self.again().heard_first[1:], [])

    def test_invalid_resume_token_starts_new_session(self) -> None:
        """A wrong token, or one that is over, begins a session of its own."""
        self.one.transport.lose()
        for changed in ({"resume-token": "x:y"}, {"resume-session": 1}, {"resumable": False}):
            client = self.again(**changed)
            self.assertNotEqual(client.session, self.one.session)
            self.assertFalse(client.welcome.get("resumed", False))
        self.node.core.pass_time(31)
        self.assertFalse(self.again().welcome["resumed"])
