"""Tests for the WAMP meta API."""

from __future__ import annotations

from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING
from relay.test.support.fixtures.wamp import WampNode
from relay.wire import kinds


class Meta(SynchronousTestCase):
    """Asked by an ordinary client."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.one, self.two = self.node.client(), self.node.client()

    def asked(self, name: str, *args: Any) -> Any:
        """The answer, or the error's URI."""
        answer = self.one.ask(48, {}, f"wamp.{name}", list(args))
        return answer[3][0] if answer[0] == 50 else answer[4]

    def test_session_list_includes_native_clients(self) -> None:
        """Native ones, too."""
        self.node.core.guest("eve")
        ids = self.asked("session.list")
        self.assertEqual((len(ids), ids[:2]), (3, [self.one.session, self.two.session]))
        self.assertEqual((self.asked("session.count"), self.asked("session.count", ["user"])), (3, 1))
        self.assertEqual(self.asked("session.get", ids[2])["authid"], "eve")
        self.assertEqual(self.asked("session.get", 1), "wamp.error.no_such_session")
        self.assertEqual(self.asked("session.get"), "wamp.error.invalid_argument")
        self.assertEqual(self.asked("session.nonsense"), "wamp.error.no_such_procedure")

    def test_kill_needs_permission_and_spares_caller(self) -> None:
        """Only with a permission that says so, and never oneself."""
        self.assertEqual(self.asked("session.kill", self.two.session), "wamp.error.not_authorized")
        self.node.core.permit = msgspec.structs.replace(EVERYTHING, call=("**", "wamp.**"))
        self.one = self.node.client()
        self.assertEqual(self.asked("session.kill", self.two.session), 1)
        self.assertEqual(self.two.heard()[0][2], "wamp.close.killed")
        self.assertEqual(self.asked("session.kill", self.one.session), 0)
        self.assertEqual(self.asked("session.kill_all"), 1)

    def test_session_joins_and_leaves_are_published(self) -> None:
        """Of all protocols, to who subscribes, in its realm."""
        joined, left = self.one.subscribe("wamp.session.on_join"), self.one.subscribe("wamp.session.on_leave")
        third = self.node.client()
        ((_, id_, _, _, (details,)),) = self.one.heard()
        self.assertEqual((id_, details["session"], details["authrole"]), (joined, third.session, "anonymous"))
        native = self.node.core.guest("eve")
        self.assertEqual(self.one.heard()[0][4][0]["authid"], "eve")
        native.connection.close(kinds.NORMAL)
        ((_, id_, _, _, args),) = self.one.heard()
        self.assertEqual((id_, args[1:]), (left, ["eve", "user"]))
        self.one.ask(34, left)
        third.transport.lose()
        self.assertEqual(self.one.heard(), [])
        self.one.transport.lose()
        self.node.client()
        self.assertEqual(self.two.ask(32, {}, "wamp.session.nonsense")[4], "wamp.error.not_authorized")

    def test_meta_api_uses_clients_ids(self) -> None:
        """By the ids that the clients have."""
        native = self.node.core.guest("eve")
        native.send(kinds.REGISTER, "n")
        native.send(kinds.SUBSCRIBE, "n")
        for kind, make, who in (
            ("registration", self.two.register, "callees"),
            ("subscription", self.two.subscribe, "subscribers"),
        ):
            exact, prefix, wildcard = make("a.b"), make("a.", match="prefix"), make("a..c", match="wildcard")
            listed = self.asked(f"{kind}.list")
            self.assertEqual((listed["prefix"], listed["wildcard"]), ([prefix], [wildcard]))
            self.assertEqual((len(listed["exact"]), exact in listed["exact"]), (2, True))
            self.assertEqual(self.asked(f"{kind}.lookup", "a..c", {"match": "wildcard"}), wildcard)
            self.assertIsNone(self.asked(f"{kind}.lookup", "a..c"))
            found = self.asked(f"{kind}.match", "a.b")
            self.assertEqual(found, exact if kind == "registration" else [exact, prefix])
            self.assertEqual(self.asked(f"{kind}.get", prefix)["uri"], "a.")
            self.assertEqual(self.asked(f"{kind}.list_{who}", exact), [self.two.session])
            self.assertEqual(self.asked(f"{kind}.count_{who}", exact), 1)
            self.assertEqual(self.asked(f"{kind}.get", 5), f"wamp.error.no_such_{kind}")


class Told(SynchronousTestCase):
    """What comes and goes, to who subscribes to it."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.one, self.two, self.three = (self.node.client() for _ in range(3))

    def check(self, kind: str, words: tuple[str, str], add: int, remove: int) -> None:
        """Created with the first, deleted with the last; by the clients' ids, in order."""
        topics = [f"wamp.{kind}.{word}" for word in ("on_create", *words, "on_delete")]
        ids = {self.one.subscribe(topic): topic.rpartition(".")[2] for topic in topics}

        def heard() -> list[tuple[Any, ...]]:
            return [(ids[each[1]], *each[4]) for each in self.one.heard()]

        for match, uri in (("exact", "a.b"), ("prefix", "a.fo"), ("prefix", ""), ("wildcard", "a..c")):
            options = {"match": match, "invoke": "random"} if kind == "registration" else {"match": match}
            _, _, id_ = self.two.ask(add, options, uri)
            (created, session, details), joined = heard()
            self.assertEqual((created, session, joined), ("on_create", self.two.session, (words[0], session, id_)))
            created_at = details.pop("created")
            self.assertRegex(created_at, r"^1970-\d\d-\d\dT[\d:]+\.\d{3}Z$|^20\d\d-")
            self.assertEqual(details, options | {"id": id_, "uri": uri})
            self.three.ask(add, options, uri)
            self.assertEqual(heard(), [(words[0], self.three.session, id_)])
            self.two.ask(remove, id_)
            self.assertEqual(heard(), [(words[1], self.two.session, id_)])
            self.three.ask(remove, id_)
            gone = self.three.session, id_
            self.assertEqual(heard(), [(words[1], *gone), ("on_delete", *gone)])
        self.two.ask(add, {}, "left")
        heard()
        self.two.transport.lose()
        self.assertEqual([each[0] for each in heard()], [words[1], "on_delete"])

    def test_subscription_meta_events_are_published(self) -> None:
        """Of topics."""
        self.check("subscription", ("on_subscribe", "on_unsubscribe"), 32, 34)

    def test_registration_meta_events_are_published(self) -> None:
        """Of procedures."""
        self.check("registration", ("on_register", "on_unregister"), 64, 66)

    def test_own_meta_events_follow_the_reply(self) -> None:
        """Behind the answer, and of other protocols, too; nothing of the router's own topics."""
        id_ = self.one.subscribe("wamp.subscription.on_subscribe")
        self.assertEqual(self.one.heard(), [])
        self.one.say(32, 99, {}, "x")
        answer, event = self.one.heard()
        self.assertEqual((answer[:2], event[1], event[4][0]), ([33, 99], id_, self.one.session))
        self.node.core.guest("eve").send(kinds.SUBSCRIBE, "n")
        self.assertEqual(len(self.one.heard()), 1)
        self.one.ask(34, id_)
        self.two.subscribe("y")
        self.assertEqual((self.one.heard(), self.node.core.hub.watch), ([], None))

    def test_forced_removal_notifies_clients(self) -> None:
        """By who may; clients who know it are told, and the others keep what they have of the same name."""
        features = {"subscription_revocation": True, "registration_revocation": True}
        able = {"callee": {"features": features}, "subscriber": {"features": features}}
        two = self.node.client(able)
        topic, other = two.subscribe("a.fo", match="prefix"), two.subscribe("a.", match="prefix")
        procedure = two.register("p")
        call = [two.session, "com.x.no"]
        name = "wamp.subscription.remove_subscriber"
        self.assertEqual(self.one.ask(48, {}, name, [topic, *call])[4], "wamp.error.not_authorized")
        self.node.core.permit = msgspec.structs.replace(EVERYTHING, call=("**", "wamp.**"))
        boss = self.node.client()
        self.assertEqual(boss.ask(48, {}, name, [topic, *call])[3], [True])
        self.assertEqual(two.heard(), [[35, 0, {"subscription": topic, "reason": "com.x.no"}]])
        boss.say(16, 1, {}, "a.foo")
        self.assertEqual([each[1] for each in two.heard()], [other])
        self.assertEqual(boss.ask(48, {}, "wamp.registration.remove_callee", [procedure, two.session])[3], [True])
        reason = "wamp.registration.revoked"
        self.assertEqual(two.heard(), [[67, 0, {"registration": procedure, "reason": reason}]])
        boss.ask(48, {}, "wamp.session.kill", [two.session], {"reason": "com.x.bye", "message": "go now"})
        self.assertEqual(two.heard(), [[6, {"message": "go now"}, "com.x.bye"]])
