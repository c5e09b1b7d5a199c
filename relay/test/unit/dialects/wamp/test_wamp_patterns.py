"""Tests for WAMP pattern matching, shared registrations and cancellation modes."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.wamp import ROLES, WampNode
from relay.test.support.samples.wamp_codes import (
    CALL,
    CANCEL,
    ERROR,
    INTERRUPT,
    INVOCATION,
    PUBLISH,
    REGISTER,
    RESULT,
    SUBSCRIBE,
    UNREGISTER,
    UNREGISTERED,
    UNSUBSCRIBE,
    YIELD,
)
from relay.wire import kinds


class TopicTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.one = self.node.client()
        self.two = self.node.client()

    def topics(self, *uris: str) -> list[str]:
        """Publish to each URI, and return the topics that the first client receives."""
        received = []
        for uri in uris:
            self.two.send(PUBLISH, 1, {}, uri)
            received += [event[3]["topic"] for event in self.one.receive()]
        return received

    def test_prefix_matches_by_character(self) -> None:
        for prefix, expected in (
            ("a.fo", ["a.fo", "a.foo", "a.fo.x"]),
            ("a.", ["a.f", "a.fo", "a.foo", "a.fo.x"]),
            ("a.foo.", []),
            ("", ["a", "b", "a.f", "a.fo", "a.foo", "a.fo.x"]),
            ("a", ["a", "a.f", "a.fo", "a.foo", "a.fo.x"]),
        ):
            subscription_id = self.one.subscribe(prefix, match="prefix")
            self.assertEqual(self.topics("a", "b", "a.f", "a.fo", "a.foo", "a.fo.x"), expected, prefix)
            self.one.ask(UNSUBSCRIBE, subscription_id)

    def test_empty_component_matches_any(self) -> None:
        for pattern, expected in (("a..c", ["a.b.c", "a.x.c"]), ("a.", ["a.b"]), ("..", ["a.b.c", "a.x.c", "b.b.c"])):
            subscription_id = self.one.subscribe(pattern, match="wildcard")
            self.assertEqual(self.topics("a", "a.b", "a.b.c", "a.x.c", "b.b.c", "a.b.c.d"), expected, pattern)
            self.one.ask(UNSUBSCRIBE, subscription_id)

    def test_each_matching_subscription_gets_event(self) -> None:
        ids = [
            self.one.subscribe("a.b"),
            self.one.subscribe("a.", match="prefix"),
            self.one.subscribe("a.b", match="prefix"),
            self.one.subscribe("a.", match="wildcard"),
        ]
        self.assertEqual(len(set(ids)), 4)

        self.two.send(PUBLISH, 1, {}, "a.b")
        events = self.one.receive()
        self.assertEqual([event[1] for event in events], ids)
        self.assertEqual(len({event[2] for event in events}), 1)
        self.one.ask(UNSUBSCRIBE, ids[1])
        self.assertEqual(self.topics("a.bc"), ["a.bc", "a.bc"])

    def test_invalid_pattern_gets_error(self) -> None:
        for uri, match, error in (
            ("a b", "prefix", "invalid_uri"),
            ("", "wildcard", "invalid_uri"),
            ("wamp.", "prefix", "invalid_uri"),
            ("a", "regex", "invalid_argument"),
        ):
            for code in (SUBSCRIBE, REGISTER):
                self.assertEqual(self.one.ask(code, {"match": match}, uri)[4], f"wamp.error.{error}")

    def test_prefix_subscriptions_are_limited(self) -> None:
        """Prefixes that share one pattern in the core still count separately, because each uses memory."""
        limit = self.node.core.config.limits.patterns_max
        ids = [self.one.subscribe(f"a.{number}", match="prefix") for number in range(limit)]
        answer = self.one.ask(SUBSCRIBE, {"match": "prefix"}, "a.x")
        self.assertIn("patterns_max", answer[5][0])
        self.one.subscribe("a.0", match="prefix")
        self.one.subscribe("a.x")
        self.one.ask(UNSUBSCRIBE, ids[1])
        self.one.subscribe("a.x", match="prefix")
        for code in (SUBSCRIBE, REGISTER):
            self.assertEqual(self.two.ask(code, {"match": "prefix"}, "a." + "b" * 1000)[4], "wamp.error.invalid_uri")


class ProcedureTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.caller = self.node.client(agent="test")

    def test_narrowest_registration_wins(self) -> None:
        """An exact match wins, then the longest prefix, then the wildcard with the earliest literal."""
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
            ids = [callee.register(uri, match=match) for callee, (uri, match) in zip(callees, offers, strict=True)]

            for uri, expected in (
                ("a1.b2.c3.d4.e55", 0),
                ("a1.b2.c3.d98.e74", 1),
                ("a1.b2.c3.d4.e325", 2),
                ("a1.b2.c55.d4.e5", 3),
                ("a1.b2.x33.d4.e5", 4),
                ("a1.b2.c88.d4.e5.f6.g7", 5),
            ):
                self.caller.send(CALL, 1, {}, uri)
                ((code, request, registration_id, details),) = callees[expected].receive()
                self.assertEqual((code, registration_id), (INVOCATION, ids[expected]), uri)
                self.assertEqual(details, {"procedure": uri} if expected else {})
                callees[expected].send(YIELD, request)
                self.assertEqual(self.caller.receive(), [[RESULT, 1, {}]])
            answer = self.caller.ask(CALL, {}, "a2.b2.c2.d2.e2")
            self.assertEqual(answer[4], "wamp.error.no_such_procedure")

    def test_similar_prefixes_are_separate_procedures(self) -> None:
        one = self.node.client()
        two = self.node.client()
        first = one.register("a.fo", match="prefix")
        _ = two.register("a.ba", match="prefix")
        self.assertEqual(two.ask(REGISTER, {"match": "prefix"}, "a.fo")[4], "wamp.error.procedure_already_exists")
        self.assertEqual(one.ask(UNREGISTER, first)[0], UNREGISTERED)
        self.assertEqual(self.caller.ask(CALL, {}, "a.foo")[4], "wamp.error.no_such_procedure")
        self.caller.send(CALL, 7, {}, "a.bar")
        self.assertEqual([message[0] for message in two.receive()], [INVOCATION])

    def test_shared_registration_uses_first_callees_policy(self) -> None:
        for policy, expected in (("first", [0, 0, 0]), ("last", [2, 2, 2]), ("roundrobin", [1, 2, 0])):
            callees = [self.node.client() for _ in range(3)]
            ids = {callee.register(policy, invoke=policy) for callee in callees}
            self.assertEqual({callees[0].register(policy, invoke=policy)}, ids)

            received = []
            for _ in range(3):
                self.caller.send(CALL, 1, {}, policy)
                for number, callee in enumerate(callees):
                    for message in callee.receive():
                        received.append(number)
                        callee.send(YIELD, message[1])
                self.caller.receive()
            self.assertEqual(received, expected, policy)

            answer = self.node.client().ask(REGISTER, {"invoke": "random"}, policy)
            self.assertEqual(answer[4], "wamp.error.procedure_exists_with_different_invocation_policy")
        self.assertEqual(self.caller.ask(REGISTER, {"invoke": "x"}, "p")[4], "wamp.error.invalid_argument")

    def test_concurrency_limits_calls_per_callee(self) -> None:
        callees = [self.node.client() for _ in range(2)]
        for callee in callees:
            callee.register("p", invoke="first", concurrency=2)
        for request in range(1, 6):
            self.caller.send(CALL, request, {}, "p")
        invocations = [callee.receive() for callee in callees]
        self.assertEqual([len(messages) for messages in invocations], [2, 2])
        self.assertEqual(
            [message[2:5:2] for message in self.caller.receive()], [[5, "crossbar.error.max_concurrency_reached"]]
        )

        callees[1].send(YIELD, invocations[1][0][1])
        self.caller.send(CALL, 6, {}, "p")
        self.assertEqual([len(callee.receive()) for callee in callees], [0, 1])

    def test_forced_registration_replaces_callee(self) -> None:
        """Only a callee that supports revocation is notified. A native provider cannot be replaced."""
        roles = {"callee": {"features": {"registration_revocation": True}}}
        for match in ("exact", "prefix"):
            old = self.node.client(roles)
            without_revocation = self.node.client()
            new = self.node.client()
            registration_id = old.register(f"p.{match}", match=match)
            self.assertEqual(
                without_revocation.register(f"p.{match}", match=match, force_reregister=True), registration_id
            )
            ((code, request, details),) = old.receive()
            self.assertEqual((code, request, details["registration"]), (UNREGISTERED, 0, registration_id))

            new.register(f"p.{match}", match=match, force_reregister=True)
            self.assertEqual(without_revocation.receive(), [])
            self.assertEqual(without_revocation.ask(UNREGISTER, registration_id)[4], "wamp.error.no_such_registration")
            self.caller.send(CALL, 1, {}, f"p.{match}")
            self.assertEqual([message[0] for message in new.receive()], [INVOCATION])

        self.node.core.connect("eve").send(kinds.REGISTER, "n")
        answer = self.caller.ask(REGISTER, {"force_reregister": True}, "n")
        self.assertEqual(answer[4], "wamp.error.procedure_already_exists")


class CancellingTests(SynchronousTestCase):
    def test_cancel_works_without_callee_support(self) -> None:
        node = WampNode()
        caller = node.client(agent="test")
        plain = {"callee": {"features": {"payload_transparency": True}}}
        canceled = [[ERROR, CALL, 1, {}, "wamp.error.canceled", ["cancelled"]]]
        for number, (roles, mode, interrupted, at_once) in enumerate(
            (
                (ROLES, "skip", [], canceled),
                (ROLES, "killnowait", [INTERRUPT], canceled),
                (ROLES, None, [INTERRUPT], canceled),
                (ROLES, "kill", [INTERRUPT], []),
                (plain, "kill", [], canceled),
                (plain, "killnowait", [], canceled),
            )
        ):
            callee = node.client(roles)
            callee.register(f"p{number}")
            caller.send(CALL, 1, {}, f"p{number}")
            ((_, request, *_),) = callee.receive()
            caller.send(CANCEL, 1, {"mode": mode} if mode else {})
            self.assertEqual([message[0] for message in callee.receive()], interrupted, mode)
            self.assertEqual(caller.receive(), at_once, mode)
            callee.send(ERROR, INVOCATION, request, {}, "com.stopped")
            self.assertEqual(caller.receive(), [] if at_once else [[ERROR, CALL, 1, {}, "com.stopped"]])

    def test_cancel_reaches_native_provider(self) -> None:
        node = WampNode()
        caller = node.client(agent="test")
        native = node.core.connect("eve")
        native.send(kinds.REGISTER, "n")
        caller.send(CALL, 1, {}, "n")
        caller.send(CANCEL, 1, {"mode": "kill"})
        self.assertEqual(len(native.receive(kinds.CANCEL)), 1)
        self.assertEqual(caller.receive()[0][4], "wamp.error.canceled")
