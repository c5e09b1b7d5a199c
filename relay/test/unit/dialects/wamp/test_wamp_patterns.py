"""Tests for WAMP pattern matching, shared registrations and cancellation modes."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.wamp import ROLES, WampNode
from relay.wire import kinds


class Topics(SynchronousTestCase):
    """Patterns of topics."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.one, self.two = self.node.client(), self.node.client()

    def topics(self, *uris: str) -> list[str]:
        """Those of ``uris`` of which the first client hears."""
        found = []
        for uri in uris:
            self.two.say(16, 1, {}, uri)
            found += [event[3]["topic"] for event in self.one.heard()]
        return found

    def test_prefix_matches_by_character(self) -> None:
        """By characters; the last component may be empty, the whole, too."""
        for prefix, wanted in (
            ("a.fo", ["a.fo", "a.foo", "a.fo.x"]),
            ("a.", ["a.f", "a.fo", "a.foo", "a.fo.x"]),
            ("a.foo.", []),
            ("", ["a", "b", "a.f", "a.fo", "a.foo", "a.fo.x"]),
            ("a", ["a", "a.f", "a.fo", "a.foo", "a.fo.x"]),
        ):
            id_ = self.one.subscribe(prefix, match="prefix")
            self.assertEqual(self.topics("a", "b", "a.f", "a.fo", "a.foo", "a.fo.x"), wanted, prefix)
            self.one.ask(34, id_)

    def test_empty_component_matches_any(self) -> None:
        """An empty component is any one."""
        for pattern, wanted in (("a..c", ["a.b.c", "a.x.c"]), ("a.", ["a.b"]), ("..", ["a.b.c", "a.x.c", "b.b.c"])):
            id_ = self.one.subscribe(pattern, match="wildcard")
            self.assertEqual(self.topics("a", "a.b", "a.b.c", "a.x.c", "b.b.c", "a.b.c.d"), wanted, pattern)
            self.one.ask(34, id_)

    def test_each_matching_subscription_gets_event(self) -> None:
        """An event for each, all with one id; what others share in the core stays when one goes."""
        ids = [
            self.one.subscribe("a.b"),
            self.one.subscribe("a.", match="prefix"),
            self.one.subscribe("a.b", match="prefix"),
            self.one.subscribe("a.", match="wildcard"),
        ]
        self.assertEqual(len(set(ids)), 4)
        self.two.say(16, 1, {}, "a.b")
        events = self.one.heard()
        self.assertEqual([event[1] for event in events], ids)
        self.assertEqual(len({event[2] for event in events}), 1)
        self.one.ask(34, ids[1])
        self.assertEqual(self.topics("a.bc"), ["a.bc", "a.bc"])

    def test_invalid_pattern_gets_error(self) -> None:
        """Answered."""
        for uri, match, error in (
            ("a b", "prefix", "invalid_uri"),
            ("", "wildcard", "invalid_uri"),
            ("wamp.", "prefix", "invalid_uri"),
            ("a", "regex", "invalid_argument"),
        ):
            for code in (32, 64):
                self.assertEqual(self.one.ask(code, {"match": match}, uri)[4], f"wamp.error.{error}")

    def test_prefix_subscriptions_are_limited(self) -> None:
        """Prefixes that are one pattern in the core count each, as the node has to keep them; a long one is no URI."""
        most = self.node.core.config.limits.patterns_max
        ids = [self.one.subscribe(f"a.{number}", match="prefix") for number in range(most)]
        answer = self.one.ask(32, {"match": "prefix"}, "a.x")
        self.assertIn("patterns_max", answer[5][0])
        self.one.subscribe("a.0", match="prefix")
        self.one.subscribe("a.x")
        self.one.ask(34, ids[1])
        self.one.subscribe("a.x", match="prefix")
        for code in (32, 64):
            self.assertEqual(self.two.ask(code, {"match": "prefix"}, "a." + "b" * 1000)[4], "wamp.error.invalid_uri")


class Procedures(SynchronousTestCase):
    """Patterns and sharing of procedures."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.caller = self.node.client(agent="test")

    def test_narrowest_registration_wins(self) -> None:
        """Exact, the longest prefix, the wildcard with the first literal."""
        offers = [
            ("a1.b2.c3.d4.e55", "exact"),
            ("a1.b2.c3", "prefix"),
            ("a1.b2.c3.d4", "prefix"),
            ("a1.b2..d4.e5", "wildcard"),
            ("a1.b2.x33..e5", "wildcard"),
            ("a1.b2..d4.e5..g7", "wildcard"),
            ("a1.b2..d4..f6.g7", "wildcard"),
        ]
        for together in (False, True):
            node = self.node = WampNode()
            self.caller = node.client(agent="test")
            shared = node.client()
            callees = [shared if together else node.client() for _ in offers]
            ids = [each.register(uri, match=match) for each, (uri, match) in zip(callees, offers, strict=True)]
            for uri, wanted in (
                ("a1.b2.c3.d4.e55", 0),
                ("a1.b2.c3.d98.e74", 1),
                ("a1.b2.c3.d4.e325", 2),
                ("a1.b2.c55.d4.e5", 3),
                ("a1.b2.x33.d4.e5", 4),
                ("a1.b2.c88.d4.e5.f6.g7", 5),
            ):
                self.caller.say(48, 1, {}, uri)
                ((code, request, id_, details),) = callees[wanted].heard()
                self.assertEqual((code, id_), (68, ids[wanted]), uri)
                self.assertEqual(details, {"procedure": uri} if wanted else {})
                callees[wanted].say(70, request)
                self.assertEqual(self.caller.heard(), [[50, 1, {}]])
            answer = self.caller.ask(48, {}, "a2.b2.c2.d2.e2")
            self.assertEqual(answer[4], "wamp.error.no_such_procedure")

    def test_similar_prefixes_are_separate_procedures(self) -> None:
        """Two with the same whole components are two procedures; each goes alone."""
        one, two = self.node.client(), self.node.client()
        first, _ = one.register("a.fo", match="prefix"), two.register("a.ba", match="prefix")
        self.assertEqual(two.ask(64, {"match": "prefix"}, "a.fo")[4], "wamp.error.procedure_already_exists")
        self.assertEqual(one.ask(66, first)[0], 67)
        self.assertEqual(self.caller.ask(48, {}, "a.foo")[4], "wamp.error.no_such_procedure")
        self.caller.say(48, 7, {}, "a.bar")
        self.assertEqual([each[0] for each in two.heard()], [68])

    def test_shared_registration_uses_first_callees_policy(self) -> None:
        """By the policy of the first callee; the same session twice has one registration."""
        for policy, wanted in (("first", [0, 0, 0]), ("last", [2, 2, 2]), ("roundrobin", [1, 2, 0])):
            callees = [self.node.client() for _ in range(3)]
            ids = {each.register(policy, invoke=policy) for each in callees}
            self.assertEqual({callees[0].register(policy, invoke=policy)}, ids)
            found = []
            for _ in range(3):
                self.caller.say(48, 1, {}, policy)
                for number, each in enumerate(callees):
                    for message in each.heard():
                        found.append(number)
                        each.say(70, message[1])
                self.caller.heard()
            self.assertEqual(found, wanted, policy)
            answer = self.node.client().ask(64, {"invoke": "random"}, policy)
            self.assertEqual(answer[4], "wamp.error.procedure_exists_with_different_invocation_policy")
        self.assertEqual(self.caller.ask(64, {"invoke": "x"}, "p")[4], "wamp.error.invalid_argument")

    def test_concurrency_limits_calls_per_callee(self) -> None:
        """Who answers as many calls as it takes gets no further one until then."""
        callees = [self.node.client() for _ in range(2)]
        for each in callees:
            each.register("p", invoke="first", concurrency=2)
        for request in range(1, 6):
            self.caller.say(48, request, {}, "p")
        asked = [each.heard() for each in callees]
        self.assertEqual([len(each) for each in asked], [2, 2])
        self.assertEqual([each[2:5:2] for each in self.caller.heard()], [[5, "crossbar.error.max_concurrency_reached"]])
        callees[1].say(70, asked[1][0][1])
        self.caller.say(48, 6, {}, "p")
        self.assertEqual([len(each.heard()) for each in callees], [0, 1])

    def test_forced_registration_replaces_callee(self) -> None:
        """By force: the old callee hears so, if it can; one of relay's own clients keeps what it provides."""
        able = {"callee": {"features": {"registration_revocation": True}}}
        for match in ("exact", "prefix"):
            old, deaf, new = self.node.client(able), self.node.client(), self.node.client()
            id_ = old.register(f"p.{match}", match=match)
            self.assertEqual(deaf.register(f"p.{match}", match=match, force_reregister=True), id_)
            ((code, request, details),) = old.heard()
            self.assertEqual((code, request, details["registration"]), (67, 0, id_))
            new.register(f"p.{match}", match=match, force_reregister=True)
            self.assertEqual(deaf.heard(), [])
            self.assertEqual(deaf.ask(66, id_)[4], "wamp.error.no_such_registration")
            self.caller.say(48, 1, {}, f"p.{match}")
            self.assertEqual([each[0] for each in new.heard()], [68])
        self.node.core.guest("eve").send(kinds.REGISTER, "n")
        answer = self.caller.ask(64, {"force_reregister": True}, "n")
        self.assertEqual(answer[4], "wamp.error.procedure_already_exists")


class Cancelling(SynchronousTestCase):
    """Who hears what, by mode."""

    def test_cancel_works_without_callee_support(self) -> None:
        """A callee that takes no INTERRUPT is left alone; its caller is answered all the same."""
        node = WampNode()
        caller = node.client(agent="test")
        plain = {"callee": {"features": {"payload_transparency": True}}}
        canceled = [[8, 48, 1, {}, "wamp.error.canceled", ["cancelled"]]]
        for number, (roles, mode, interrupted, at_once) in enumerate(
            (
                (ROLES, "skip", [], canceled),
                (ROLES, "killnowait", [69], canceled),
                (ROLES, None, [69], canceled),
                (ROLES, "kill", [69], []),
                (plain, "kill", [], canceled),
                (plain, "killnowait", [], canceled),
            )
        ):
            callee = node.client(roles)
            callee.register(f"p{number}")
            caller.say(48, 1, {}, f"p{number}")
            ((_, request, *_),) = callee.heard()
            caller.say(49, 1, {"mode": mode} if mode else {})
            self.assertEqual([each[0] for each in callee.heard()], interrupted, mode)
            self.assertEqual(caller.heard(), at_once, mode)
            callee.say(8, 68, request, {}, "com.stopped")
            self.assertEqual(caller.heard(), [] if at_once else [[8, 48, 1, {}, "com.stopped"]])

    def test_cancel_reaches_native_provider(self) -> None:
        """A client of relay's own is told to stop, and its caller answered."""
        node = WampNode()
        caller, native = node.client(agent="test"), node.core.guest("eve")
        native.send(kinds.REGISTER, "n")
        caller.say(48, 1, {}, "n")
        caller.say(49, 1, {"mode": "kill"})
        self.assertEqual(len(native.take(kinds.CANCEL)), 1)
        self.assertEqual(caller.heard()[0][4], "wamp.error.canceled")
