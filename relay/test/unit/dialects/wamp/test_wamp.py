"""Message-level tests for WAMP, which check the router's exact response to each client message."""

from __future__ import annotations

from typing import Any

from twisted.logger import LogLevel, formatEvent, globalLogPublisher
from twisted.python.reflect import namedAny
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Wamp
from relay.test.support.fixtures.wamp import ROLES, WampClient, WampNode
from relay.test.tools.discovery import qualified
from relay.wire import kinds

ACKNOWLEDGED = {"acknowledge": True}


FEATURES = {
    "broker": {
        "event_history": "test_wamp_session_procedures.Kept.test_history_is_paged_by_publication",
        "event_retention": "test_wamp_session_procedures.Kept.test_retained_event_follows_subscribed",
        "pattern_based_subscription": "test_wamp_patterns.Topics.test_each_matching_subscription_gets_event",
        "payload_passthru_mode": "test_wamp_parts.SealedPayloads.test_passthru_payload_is_forwarded",
        "payload_transparency": "test_wamp_parts.SealedPayloads.test_autobahn_encrypted_payload_is_forwarded",
        "publisher_exclusion": "test_wamp.Events.test_events_share_one_id_and_skip_publisher",
        "publisher_identification": "test_wamp.Events.test_publisher_is_disclosed_on_request",
        "session_meta_api": "test_wamp_meta.Meta.test_session_joins_and_leaves_are_published",
        "subscriber_blackwhite_listing": "test_wamp.Events.test_exclude_and_eligible_select_receivers",
        "subscription_meta_api": "test_wamp_meta.Told.test_subscription_meta_events_are_published",
        "subscription_revocation": "test_wamp_meta.Told.test_forced_removal_notifies_clients",
    },
    "dealer": {
        "call_canceling": "test_wamp.Calls.test_cancel_interrupts_callee",
        "call_timeout": "test_wamp.Calls.test_call_times_out_in_milliseconds",
        "caller_identification": "test_wamp.Calls.test_results_reach_caller",
        "pattern_based_registration": "test_wamp_patterns.Procedures.test_narrowest_registration_wins",
        "payload_passthru_mode": "test_wamp_parts.SealedPayloads.test_passthru_payload_is_forwarded",
        "payload_transparency": "test_wamp_parts.SealedPayloads.test_autobahn_encrypted_payload_is_forwarded",
        "progressive_call_invocations": "test_wamp_parts.Parts.test_parts_share_one_invocation",
        "progressive_call_results": "test_wamp.Calls.test_progress_reaches_only_callers_that_accept_it",
        "registration_meta_api": "test_wamp_meta.Told.test_registration_meta_events_are_published",
        "registration_revocation": "test_wamp_patterns.Procedures.test_forced_registration_replaces_callee",
        "session_meta_api": "test_wamp_meta.Meta.test_kill_needs_permission_and_spares_caller",
        "shared_registration": "test_wamp_patterns.Procedures.test_shared_registration_uses_first_callees_policy",
        "testament_meta_api": "test_wamp_session_procedures.Testaments.test_testaments_are_published_unless_flushed",
    },
}
"""What the welcome announces, and the test that shows it."""


class Announced(SynchronousTestCase):
    """The welcome promises nothing else."""

    def test_every_announced_feature_has_a_test(self) -> None:
        """Each has its test."""
        roles = WampNode().client().welcome["roles"]
        announced = {role: list(roles[role]["features"]) for role in roles}
        self.assertEqual(announced, {role: list(shown) for role, shown in FEATURES.items()})
        for shown in FEATURES.values():
            for test in shown.values():
                self.assertTrue(callable(namedAny(qualified(test))), test)


class Sessions(SynchronousTestCase):
    """Hello, welcome, and all the ways out."""

    def setUp(self) -> None:
        self.node = WampNode()

    def refused(self, *message: Any) -> str:
        """The reason of the only answer, which ends the connection."""
        client = WampClient(self.node)
        client.say(*message)
        ((code, details, reason),) = client.heard()
        self.assertEqual(code, 3)
        self.assertTrue(details["message"])
        self.assertTrue(client.transport.ended)
        return str(reason)

    def test_each_refusal_has_its_reason(self) -> None:
        """Each with its reason."""
        roles = {"roles": ROLES}
        self.assertEqual(self.refused(1, "nosuch", roles), "wamp.error.no_such_realm")
        self.assertEqual(self.refused(1, "realm1", {"roles": {}}), "wamp.error.protocol_violation")
        self.assertEqual(self.refused(1, "realm1", {}), "wamp.error.protocol_violation")
        self.assertEqual(self.refused(1, "realm1", roles | {"authmethods": ["x"]}), "wamp.error.no_auth_method")
        for message in ([16, 1, {}, "x"], [5, "x", {}], [99], ["hello"], []):
            self.assertEqual(self.refused(*message), "wamp.error.protocol_violation")

    def test_only_configured_realms_are_joinable(self) -> None:
        """Configured ones are the only ones; a realm of null is the listener's."""
        for realm in ("default", "realm1", None, ""):
            client = WampClient(self.node)
            client.say(1, realm, {"roles": ROLES})
            self.assertEqual(client.heard()[0][0], 2)
        self.assertEqual(list(self.node.core.hub.realms), ["default"])
        self.node = WampNode(wamp=Wamp(realms=("shop",)))
        self.assertEqual(self.refused(1, "realm1", {"roles": ROLES}), "wamp.error.no_such_realm")
        client = WampClient(self.node)
        client.say(1, "shop", {"roles": ROLES})
        self.assertEqual(client.heard()[0][2]["realm"], "shop")

    def test_goodbye_is_answered_then_closed(self) -> None:
        """Answered, then the connection is closed."""
        client = self.node.client()
        client.say(6, {"message": "bye"}, "wamp.close.logout")
        self.assertEqual(client.heard(), [[6, {}, "wamp.close.goodbye_and_out"]])
        self.assertEqual(client.closed, 1000)
        self.assertEqual(self.node.core.hub.sessions, {})

    def test_client_that_should_reconnect_gets_no_goodbye(self) -> None:
        """Who should come back is told nothing, as clients never do after a GOODBYE."""
        for reason, said, code in (
            (kinds.KICKED, [[6, {"message": "x"}, "wamp.close.killed"]], 1000),
            (kinds.DRAIN, [], 1001),
        ):
            client = self.node.client()
            (session,) = self.node.core.hub.sessions.values()
            self.node.core.sessions.close(session, reason, "x")
            self.assertEqual((client.heard(), client.closed), (said, code))

    def test_protocol_violation_is_explained(self) -> None:
        """In a session, too; the reason comes in words."""
        for message in ([1, "realm1", {"roles": ROLES}], [16, 1, {"acknowledge": 1}, "x"], [16, 1], [36, 1, 1, {}]):
            client = self.node.client()
            client.say(*message)
            ((code, details, reason),) = client.heard()
            self.assertEqual((code, reason), (3, "wamp.error.protocol_violation"), details)

    def test_harmless_deviations_are_tolerated(self) -> None:
        """null for what is not there, elements too many, options that nobody knows."""
        client = self.node.client()
        client.say(32, 1, None, "x")
        client.say(16, 2, {"acknowledge": True, "exclude_me": None, "new": 1}, "x", None, None, "more")
        self.assertEqual([each[0] for each in client.heard()], [33, 17])


class Events(SynchronousTestCase):
    """Publish and subscribe."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.one, self.two = self.node.client(), self.node.client()

    def test_events_share_one_id_and_skip_publisher(self) -> None:
        """One id for all; not to the publisher, unless it wants to, and then after the answer."""
        third = self.node.client()
        id_ = self.one.subscribe("com.x")
        self.assertEqual((id_, self.one.subscribe("com.x")), (self.two.subscribe("com.x"), id_))
        _, _, publication = self.two.ask(16, ACKNOWLEDGED, "com.x", [1, "é"], {"a": 1})
        self.assertEqual(self.one.heard(), [[36, id_, publication, {}, [1, "é"], {"a": 1}]])
        third.say(16, 1, {}, "com.x")
        ((_, _, first, _),), ((_, _, second, _),) = self.one.heard(), self.two.heard()
        self.assertEqual((first, third.heard()), (second, []))
        self.one.say(16, 9, {"acknowledge": True, "exclude_me": False}, "com.x", ["me"])
        answer, event = self.one.heard()
        self.assertEqual((answer[:2], event[2:]), ([17, 9], [answer[2], {}, ["me"]]))

    def test_event_is_encoded_once_for_plain_subscribers(self) -> None:
        """For all who have no pattern; who has one, or waits for the answer to an event of its own, gets them in order,
        and then as the others again."""
        id_ = self.one.subscribe("x")
        (session,) = (each for each in self.node.core.hub.sessions.values() if each.subscriptions)
        machine: Any = session.peer.machine if session.peer is not None else None
        self.assertEqual(machine.ready, {"x": 1})
        self.two.say(16, 1, {"disclose_me": True}, "x", [1])
        ((_, _, _, details, args),) = self.one.heard()
        self.assertEqual((details["publisher"], args), (self.two.session, [1]))
        prefix = self.one.subscribe("", match="prefix")
        self.assertEqual(machine.ready, {})
        self.two.say(16, 1, {}, "x")
        self.assertEqual([each[1] for each in self.one.heard()], [id_, prefix])
        self.one.ask(34, prefix)
        self.assertEqual(machine.ready, {"x": 1})
        self.one.say(16, 9, {"acknowledge": True, "exclude_me": False}, "x")
        self.assertEqual([each[0] for each in self.one.heard()], [17, 36])
        self.assertEqual(machine.ready, {"x": 1})
        self.one.ask(34, id_)
        self.assertEqual(machine.ready, {})

    def test_exclude_and_eligible_select_receivers(self) -> None:
        """Who is excluded, who is eligible; exclusion counts more, and an empty list is nobody."""
        self.one.subscribe("x")
        self.two.subscribe("x")
        publisher = self.node.client()
        one, two = self.one.session, self.two.session
        for options, wanted in (
            ({}, [1, 1]),
            ({"exclude": [one]}, [0, 1]),
            ({"eligible": [one]}, [1, 0]),
            ({"eligible": []}, [0, 0]),
            ({"eligible": [one, two], "exclude": [two]}, [1, 0]),
            ({"exclude_authrole": ["anonymous"]}, [0, 0]),
            ({"eligible_authrole": ["anonymous"]}, [1, 1]),
            ({"eligible_authid": ["ann"]}, [0, 0]),
        ):
            publisher.say(16, 1, options, "x")
            self.assertEqual([len(each.heard()) for each in (self.one, self.two)], wanted, options)

    def test_publisher_is_disclosed_on_request(self) -> None:
        """The publisher, only when it wants to be."""
        id_ = self.one.subscribe("x")
        self.two.say(16, 1, {"disclose_me": True}, "x")
        ((_, subscription, _, details),) = self.one.heard()
        authid = self.two.welcome["authid"]
        who = {"publisher": self.two.session, "publisher_authid": authid, "publisher_authrole": "anonymous"}
        self.assertEqual((subscription, details), (id_, who))

    def test_unsubscribe_stops_events(self) -> None:
        """Nothing comes after it; an unknown subscription is an error."""
        id_ = self.one.subscribe("x")
        self.assertEqual(self.one.ask(34, id_)[0], 35)
        self.two.say(16, 1, {}, "x")
        self.assertEqual(self.one.heard(), [])
        self.assertEqual(self.one.ask(34, id_)[4], "wamp.error.no_such_subscription")

    def test_invalid_and_reserved_uris_are_refused(self) -> None:
        """Wrong ones are answered, where an answer is wanted; those of the router are its own."""
        for uri in ("", "a..b", "a b", "a#", "a.", "wamp.x", "n" * 300):
            self.assertEqual(self.one.ask(16, ACKNOWLEDGED, uri)[4], "wamp.error.invalid_uri", uri)
            self.assertEqual(self.one.ask(64, {}, uri)[4], "wamp.error.invalid_uri", uri)
        self.one.say(16, 1, {}, "a b")
        self.assertEqual(self.one.heard(), [])
        for uri in ("a%b", "$x", "a.*", "**", "é.%2A"):
            self.one.subscribe(uri)
            self.two.say(16, 1, {}, uri)
            self.assertEqual(len(self.one.heard()), 1, uri)

    def test_native_publications_reach_wamp_clients(self) -> None:
        """What clients of relay's own publish, in any codec; what is no JSON is not sent on."""
        self.one.subscribe("x")
        native = self.node.core.guest("eve")
        for body, codec, args in (
            (b"hi", kinds.TEXT, [["hi"]]),
            (b"", kinds.RAW, []),
            (b"\0\xff", kinds.RAW, [["\0AP8="]]),
            (b"\x81\xa1a\xc4\x01b", kinds.MSGPACK, [[{"a": "\0Yg=="}]]),
            (b'{"a":1}', kinds.JSON, [[{"a": 1}]]),
            (b'{"args":[1,2]}', kinds.WAMP, [[1, 2]]),
            (b"\x08\x01", kinds.PROTOBUF, [["\0CAE="]]),
        ):
            native.send(kinds.PUBLISH, "x", body, codec=codec)
            ((_, _, _, _, *found),) = self.one.heard()
            self.assertEqual(found, args)
        for body in (b"{", b'"\xff"', b"1 2"):
            seq = native.send(kinds.PUBLISH, "x", body, codec=kinds.JSON)
            self.assertEqual(native.answer(seq).kind, kinds.ERROR)
            self.assertEqual(self.one.heard(), [])

    def test_unencodable_message_reaches_other_protocols(self) -> None:
        """What has no form for WAMP reaches everybody else, and what a history has is answered as stored."""
        core = self.node.core
        native, first, last = (core.guest(name) for name in ("eve", "ann", "bob"))
        for topic in ("x", "kept.x"):
            first.send(kinds.SUBSCRIBE, topic)
            self.one.subscribe(topic)
            last.send(kinds.SUBSCRIBE, topic)
            seq = native.send(kinds.PUBLISH, topic, b"{", codec=kinds.JSON)
            self.assertEqual(native.answer(seq).get(kinds.REACHED), 2)
            for guest in (first, last):
                self.assertEqual([message.body for message in guest.take(kinds.EVENT)], [b"{"], topic)
            self.assertEqual(self.one.heard(), [])
        self.assertEqual(core.hub.metrics.unwritten, 2)
        for guest in (first, last):
            guest.send(kinds.UNSUBSCRIBE, "kept.x")
        answer = native.answer(native.send(kinds.PUBLISH, "kept.x", b"{", codec=kinds.JSON))
        self.assertEqual((answer.kind, answer.get(kinds.OFFSET), answer.get(kinds.REACHED)), (kinds.REPLY, 2, 0))


class Calls(SynchronousTestCase):
    """Register and call."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.callee, self.caller = self.node.client(), self.node.client(agent="test")

    def test_results_reach_caller(self) -> None:
        """With and without args; from the same session, too."""
        id_ = self.callee.register("com.p")
        self.caller.say(48, 5, {}, "com.p", [1], {"a": 2})
        self.assertEqual(self.callee.heard(), [[68, 1, id_, {}, [1], {"a": 2}]])
        self.callee.say(70, 1, {}, [], {"b": 3})
        self.assertEqual(self.caller.heard(), [[50, 5, {}, [], {"b": 3}]])
        self.callee.say(48, 7, {"disclose_me": True}, "com.p")
        authid = self.callee.welcome["authid"]
        who = {"caller": self.callee.session, "caller_authid": authid, "caller_authrole": "anonymous"}
        self.assertEqual(self.callee.heard(), [[68, 2, id_, who]])
        self.callee.say(70, 2)
        self.assertEqual(self.callee.heard(), [[50, 7, {}]])

    def test_progress_reaches_only_callers_that_accept_it(self) -> None:
        """Only to callers who take it."""
        id_ = self.callee.register("p")
        for options, wanted in (({"receive_progress": True}, [[50, 1, {"progress": True}, [0]]]), ({}, [])):
            self.caller.say(48, 1, options, "p")
            ((_, request, *asked),) = self.callee.heard()
            self.assertEqual(asked, [id_, options])
            self.callee.say(70, request, {"progress": True}, [0])
            self.assertEqual(self.caller.heard(), wanted)
            self.callee.say(70, request, {}, [42])
            self.assertEqual(self.caller.heard(), [[50, 1, {}, [42]]])

    def test_errors_cross_protocols(self) -> None:
        """A callee's as it is; a native client reads them, and its own get a URI."""
        self.callee.register("p")
        self.caller.say(48, 1, {}, "p")
        self.callee.heard()
        self.callee.say(8, 68, 1, {}, "com.err", [1, 2], {"k": 3})
        self.assertEqual(self.caller.heard(), [[8, 48, 1, {}, "com.err", [1, 2], {"k": 3}]])
        self.assertEqual(
            self.caller.ask(48, {}, "q")[4:],
            ["wamp.error.no_such_procedure", ["no provider is registered for procedure q"]],
        )
        native = self.node.core.guest("eve")
        native.send(kinds.REGISTER, "n")
        for error, body, wanted in (
            (1000, b"no", ["wamp.error.runtime_error", ["no"]]),
            (1404, b"no", ["relay.error.1404", ["no"]]),
            (40, b"", ["relay.error.rate", [""]]),
            (1000, {"message": "no", "data": [1]}, ["wamp.error.runtime_error", ["no"], {"data": [1]}]),
        ):
            self.caller.say(48, 9, {}, "n")
            (asked,) = native.take(kinds.PULL)
            native.send(kinds.ERROR, "", body, seq=asked.seq, error=error)
            self.assertEqual(self.caller.heard(), [[8, 48, 9, {}, *wanted]])

    def test_cancel_interrupts_callee(self) -> None:
        """The callee is interrupted; autobahn-js, which forgets such a call, hears nothing of it."""
        self.callee.register("p")
        features = {"callee": {"features": {"progressive_call_results": True}}}
        for caller, said in (
            (self.caller, [[8, 48, 3, {}, "wamp.error.canceled", ["cancelled"]]]),
            (self.node.client({"caller": {}, **features}), []),
        ):
            caller.say(48, 3, {}, "p")
            ((_, request, *_),) = self.callee.heard()
            caller.say(49, 3, {"mode": "killnowait"})
            self.assertEqual(self.callee.heard(), [[69, request, {"mode": "killnowait"}]])
            self.assertEqual(caller.heard(), said)
            self.callee.say(8, 68, request, {}, "wamp.error.canceled")
            caller.say(49, 3, {})
            self.assertEqual((caller.heard(), caller.closed), ([], 0))

    def test_call_times_out_in_milliseconds(self) -> None:
        """In milliseconds; without it a call may take as long as calls may."""
        self.callee.register("p")
        self.caller.say(48, 1, {"timeout": 500}, "p")
        self.caller.say(48, 2, {}, "p")
        self.callee.heard()
        self.node.core.pass_time(1)
        ((code, _, request, _, uri, _),) = self.caller.heard()
        self.assertEqual((code, request, uri), (8, 1, "wamp.error.timeout"))
        self.assertEqual([each[0] for each in self.callee.heard()], [69])
        self.node.core.pass_time(60)
        self.assertEqual(self.caller.heard(), [])

    def test_unavailable_callee_is_skipped(self) -> None:
        """A callee that cannot answer now leaves the call to the next, but not one that it has begun to answer."""
        other = self.node.client()
        for each in (self.callee, other):
            each.register("p", invoke="first")
        self.caller.say(48, 1, {"receive_progress": True}, "p", [1])
        self.callee.say(8, 68, self.callee.heard()[0][1], {}, "wamp.error.unavailable")
        ((_, request, _, _, args),) = other.heard()
        self.assertEqual((args, self.caller.heard()), ([1], []))
        other.say(70, request, {}, [2])
        self.assertEqual(self.caller.heard(), [[50, 1, {}, [2]]])
        self.caller.say(48, 2, {}, "p")
        for each in (self.callee, other):
            each.say(8, 68, each.heard()[0][1], {}, "wamp.error.unavailable")
        self.assertEqual(self.caller.heard()[0][4], "wamp.error.no_available_callee")
        self.caller.say(48, 3, {"receive_progress": True}, "p")
        request = self.callee.heard()[0][1]
        self.callee.say(70, request, {"progress": True}, [0])
        self.callee.say(8, 68, request, {}, "wamp.error.unavailable", ["later"])
        self.assertEqual(self.caller.heard()[1:], [[8, 48, 3, {}, "wamp.error.unavailable", ["later"]]])
        self.assertEqual((self.callee.heard(), other.heard()), ([], []))
        self.assertEqual([each.asked_bytes for each in self.node.core.hub.sessions.values()], [0, 0, 0])

    def test_suspiciously_short_timeout_is_logged(self) -> None:
        """The log tells of one that may mean seconds, once, and not where seconds are meant."""
        said: list[dict[str, Any]] = []
        observer: Any = said.append
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)
        for node in (self.node, WampNode(wamp=Wamp(timeout_unit="s"))):
            caller = node.client()
            for timeout in (0, 100, 5, 6):
                caller.ask(48, {"timeout": timeout}, "nobody")
            (warning,) = (formatEvent(each) for each in said if each.get("log_level") == LogLevel.warn)
            self.assertIn("a timeout of 5 ms", warning)

    def test_timeout_unit_and_cancel_reply_are_configurable(self) -> None:
        """Time-outs in seconds; who cancels is always answered, or never."""
        for settings, said in (
            (Wamp(timeout_unit="s", cancel_error="always"), 1),
            (Wamp(timeout_unit="s", cancel_error="never"), 0),
        ):
            node = WampNode(wamp=settings)
            callee, caller = node.client(), node.client({"caller": {}})
            callee.register("p")
            caller.say(48, 1, {"timeout": 5}, "p")
            node.core.pass_time(4)
            self.assertEqual(caller.heard(), [])
            caller.say(49, 1, {})
            self.assertEqual(len(caller.heard()), said)

    def test_lost_callee_fails_call_immediately(self) -> None:
        """The caller of a callee that is gone hears so at once."""
        self.callee.register("p")
        self.caller.say(48, 1, {}, "p")
        self.callee.heard()
        self.callee.transport.lose()
        self.assertEqual(self.caller.heard()[0][4], "wamp.error.canceled")
        self.assertEqual(self.caller.ask(48, {}, "p")[4], "wamp.error.no_such_procedure")

    def test_unregister_frees_the_name(self) -> None:
        """No further calls; the name is free."""
        id_ = self.callee.register("p")
        self.assertEqual(self.caller.ask(64, {}, "p")[4], "wamp.error.procedure_already_exists")
        self.assertEqual(self.callee.ask(66, id_)[0], 67)
        self.assertEqual(self.callee.ask(66, id_)[4], "wamp.error.no_such_registration")
        self.caller.register("p")
