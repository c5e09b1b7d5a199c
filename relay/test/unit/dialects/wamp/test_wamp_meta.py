"""Tests for the WAMP meta API."""

from __future__ import annotations

from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_codes import (
    CALL,
    GOODBYE,
    PUBLISH,
    REGISTER,
    RESULT,
    SUBSCRIBE,
    SUBSCRIBED,
    UNREGISTER,
    UNREGISTERED,
    UNSUBSCRIBE,
    UNSUBSCRIBED,
)
from relay.wire import kinds


class MetaTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.one = self.node.client()
        self.two = self.node.client()

    def call_meta(self, name: str, *args: Any) -> Any:
        """Call a meta procedure, and return its result or the error URI."""
        answer = self.one.ask(CALL, {}, f"wamp.{name}", list(args))
        return answer[3][0] if answer[0] == RESULT else answer[4]

    def test_session_list_includes_native_clients(self) -> None:
        self.node.core.connect("eve")
        ids = self.call_meta("session.list")
        self.assertEqual((len(ids), ids[:2]), (3, [self.one.session, self.two.session]))
        self.assertEqual((self.call_meta("session.count"), self.call_meta("session.count", ["user"])), (3, 1))
        self.assertEqual(self.call_meta("session.get", ids[2])["authid"], "eve")
        self.assertEqual(self.call_meta("session.get", 1), "wamp.error.no_such_session")
        self.assertEqual(self.call_meta("session.get"), "wamp.error.invalid_argument")
        self.assertEqual(self.call_meta("session.nonsense"), "wamp.error.no_such_procedure")

    def test_kill_needs_permission_and_spares_caller(self) -> None:
        self.assertEqual(self.call_meta("session.kill", self.two.session), "wamp.error.not_authorized")

        self.node.core.permit = msgspec.structs.replace(EVERYTHING, call=("**", "wamp.**"))
        self.one = self.node.client()
        self.assertEqual(self.call_meta("session.kill", self.two.session), 1)
        self.assertEqual(self.two.receive()[0][2], "wamp.close.killed")
        self.assertEqual(self.call_meta("session.kill", self.one.session), 0)
        self.assertEqual(self.call_meta("session.kill_all"), 1)

    def test_session_joins_and_leaves_are_published(self) -> None:
        joined = self.one.subscribe("wamp.session.on_join")
        left = self.one.subscribe("wamp.session.on_leave")
        third = self.node.client()
        ((_, id_, _, _, (details,)),) = self.one.receive()
        self.assertEqual((id_, details["session"], details["authrole"]), (joined, third.session, "anonymous"))

        native = self.node.core.connect("eve")
        self.assertEqual(self.one.receive()[0][4][0]["authid"], "eve")
        native.connection.close(kinds.NORMAL)
        ((_, id_, _, _, args),) = self.one.receive()
        self.assertEqual((id_, args[1:]), (left, ["eve", "user"]))

        self.one.ask(UNSUBSCRIBE, left)
        third.transport.lose()
        self.assertEqual(self.one.receive(), [])
        self.one.transport.lose()
        self.node.client()
        self.assertEqual(self.two.ask(SUBSCRIBE, {}, "wamp.session.nonsense")[4], "wamp.error.not_authorized")

    def test_meta_api_uses_clients_ids(self) -> None:
        native = self.node.core.connect("eve")
        native.send(kinds.REGISTER, "n")
        native.send(kinds.SUBSCRIBE, "n")
        for kind, make, who in (
            ("registration", self.two.register, "callees"),
            ("subscription", self.two.subscribe, "subscribers"),
        ):
            exact = make("a.b")
            prefix = make("a.", match="prefix")
            wildcard = make("a..c", match="wildcard")
            listed = self.call_meta(f"{kind}.list")
            self.assertEqual((listed["prefix"], listed["wildcard"]), ([prefix], [wildcard]))
            self.assertEqual((len(listed["exact"]), exact in listed["exact"]), (2, True))
            self.assertEqual(self.call_meta(f"{kind}.lookup", "a..c", {"match": "wildcard"}), wildcard)
            self.assertIsNone(self.call_meta(f"{kind}.lookup", "a..c"))
            matched = self.call_meta(f"{kind}.match", "a.b")
            self.assertEqual(matched, exact if kind == "registration" else [exact, prefix])
            self.assertEqual(self.call_meta(f"{kind}.get", prefix)["uri"], "a.")
            self.assertEqual(self.call_meta(f"{kind}.list_{who}", exact), [self.two.session])
            self.assertEqual(self.call_meta(f"{kind}.count_{who}", exact), 1)
            self.assertEqual(self.call_meta(f"{kind}.get", 5), f"wamp.error.no_such_{kind}")


class MetaEventTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.one, self.two, self.three = (self.node.client() for _ in range(3))

    def assert_meta_events(self, kind: str, words: tuple[str, str], add: int, remove: int) -> None:
        topics = [f"wamp.{kind}.{word}" for word in ("on_create", *words, "on_delete")]
        ids = {self.one.subscribe(topic): topic.rpartition(".")[2] for topic in topics}

        def meta_events() -> list[tuple[Any, ...]]:
            return [(ids[event[1]], *event[4]) for event in self.one.receive()]

        for match, uri in (("exact", "a.b"), ("prefix", "a.fo"), ("prefix", ""), ("wildcard", "a..c")):
            options = {"match": match, "invoke": "random"} if kind == "registration" else {"match": match}
            _, _, id_ = self.two.ask(add, options, uri)
            (created, session, details), joined = meta_events()
            self.assertEqual((created, session, joined), ("on_create", self.two.session, (words[0], session, id_)))
            created_at = details.pop("created")
            self.assertRegex(created_at, r"^1970-\d\d-\d\dT[\d:]+\.\d{3}Z$|^20\d\d-")
            self.assertEqual(details, options | {"id": id_, "uri": uri})

            self.three.ask(add, options, uri)
            self.assertEqual(meta_events(), [(words[0], self.three.session, id_)])

            self.two.ask(remove, id_)
            self.assertEqual(meta_events(), [(words[1], self.two.session, id_)])
            self.three.ask(remove, id_)
            gone = self.three.session, id_
            self.assertEqual(meta_events(), [(words[1], *gone), ("on_delete", *gone)])

        self.two.ask(add, {}, "left")
        meta_events()
        self.two.transport.lose()
        self.assertEqual([event[0] for event in meta_events()], [words[1], "on_delete"])

    def test_subscription_meta_events_are_published(self) -> None:
        self.assert_meta_events("subscription", ("on_subscribe", "on_unsubscribe"), SUBSCRIBE, UNSUBSCRIBE)

    def test_registration_meta_events_are_published(self) -> None:
        self.assert_meta_events("registration", ("on_register", "on_unregister"), REGISTER, UNREGISTER)

    def test_own_meta_events_follow_the_reply(self) -> None:
        id_ = self.one.subscribe("wamp.subscription.on_subscribe")
        self.assertEqual(self.one.receive(), [])
        self.one.send(SUBSCRIBE, 99, {}, "x")
        answer, event = self.one.receive()
        self.assertEqual((answer[:2], event[1], event[4][0]), ([SUBSCRIBED, 99], id_, self.one.session))

        self.node.core.connect("eve").send(kinds.SUBSCRIBE, "n")
        self.assertEqual(len(self.one.receive()), 1)

        self.one.ask(UNSUBSCRIBE, id_)
        self.two.subscribe("y")
        self.assertEqual((self.one.receive(), self.node.core.hub.realm_observer), ([], None))

    def test_forced_removal_notifies_clients(self) -> None:
        features = {"subscription_revocation": True, "registration_revocation": True}
        roles = {"callee": {"features": features}, "subscriber": {"features": features}}
        two = self.node.client(roles)
        topic = two.subscribe("a.fo", match="prefix")
        other = two.subscribe("a.", match="prefix")
        procedure = two.register("p")
        call = [two.session, "com.x.no"]
        name = "wamp.subscription.remove_subscriber"
        self.assertEqual(self.one.ask(CALL, {}, name, [topic, *call])[4], "wamp.error.not_authorized")

        self.node.core.permit = msgspec.structs.replace(EVERYTHING, call=("**", "wamp.**"))
        admin = self.node.client()
        self.assertEqual(admin.ask(CALL, {}, name, [topic, *call])[3], [True])
        self.assertEqual(two.receive(), [[UNSUBSCRIBED, 0, {"subscription": topic, "reason": "com.x.no"}]])
        admin.send(PUBLISH, 1, {}, "a.foo")
        self.assertEqual([event[1] for event in two.receive()], [other])

        self.assertEqual(admin.ask(CALL, {}, "wamp.registration.remove_callee", [procedure, two.session])[3], [True])
        reason = "wamp.registration.revoked"
        self.assertEqual(two.receive(), [[UNREGISTERED, 0, {"registration": procedure, "reason": reason}]])

        admin.ask(CALL, {}, "wamp.session.kill", [two.session], {"reason": "com.x.bye", "message": "go now"})
        self.assertEqual(two.receive(), [[GOODBYE, {"message": "go now"}, "com.x.bye"]])
