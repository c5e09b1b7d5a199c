"""Message-level tests for WAMP, which check the router's exact response to each client message."""

from __future__ import annotations

from typing import Any

from twisted.logger import LogLevel, formatEvent, globalLogPublisher
from twisted.python.reflect import namedAny
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Wamp
from relay.test.support.fixtures.wamp import ROLES, WampClient, WampNode
from relay.test.support.samples.wamp_codes import (
    ABORT,
    AUTHENTICATE,
    CALL,
    CANCEL,
    ERROR,
    EVENT,
    GOODBYE,
    HELLO,
    INTERRUPT,
    INVOCATION,
    PUBLISH,
    PUBLISHED,
    REGISTER,
    RESULT,
    SUBSCRIBE,
    SUBSCRIBED,
    UNREGISTER,
    UNREGISTERED,
    UNSUBSCRIBE,
    UNSUBSCRIBED,
    WELCOME,
    YIELD,
)
from relay.test.tools.discovery import qualified
from relay.wire import kinds

ACKNOWLEDGED = {"acknowledge": True}


FEATURES = {
    "broker": {
        "event_history": "test_wamp_session_procedures.RetainedEventTests.test_history_is_paged_by_publication",
        "event_retention": "test_wamp_session_procedures.RetainedEventTests.test_retained_event_follows_subscribed",
        "pattern_based_subscription": "test_wamp_patterns.TopicTests.test_each_matching_subscription_gets_event",
        "payload_passthru_mode": "test_wamp_parts.SealedPayloadTests.test_passthru_payload_is_forwarded",
        "payload_transparency": "test_wamp_parts.SealedPayloadTests.test_autobahn_encrypted_payload_is_forwarded",
        "publisher_exclusion": "test_wamp.EventTests.test_events_share_one_id_and_skip_publisher",
        "publisher_identification": "test_wamp.EventTests.test_publisher_is_disclosed_on_request",
        "session_meta_api": "test_wamp_meta.MetaTests.test_session_joins_and_leaves_are_published",
        "subscriber_blackwhite_listing": "test_wamp.EventTests.test_exclude_and_eligible_select_receivers",
        "subscription_meta_api": "test_wamp_meta.MetaEventTests.test_subscription_meta_events_are_published",
        "subscription_revocation": "test_wamp_meta.MetaEventTests.test_forced_removal_notifies_clients",
    },
    "dealer": {
        "call_canceling": "test_wamp.CallTests.test_cancel_interrupts_callee",
        "call_timeout": "test_wamp.CallTests.test_call_times_out_in_milliseconds",
        "caller_identification": "test_wamp.CallTests.test_results_reach_caller",
        "pattern_based_registration": "test_wamp_patterns.ProcedureTests.test_narrowest_registration_wins",
        "payload_passthru_mode": "test_wamp_parts.SealedPayloadTests.test_passthru_payload_is_forwarded",
        "payload_transparency": "test_wamp_parts.SealedPayloadTests.test_autobahn_encrypted_payload_is_forwarded",
        "progressive_call_invocations": "test_wamp_parts.ProgressiveCallTests.test_parts_share_one_invocation",
        "progressive_call_results": "test_wamp.CallTests.test_progress_reaches_only_callers_that_accept_it",
        "registration_meta_api": "test_wamp_meta.MetaEventTests.test_registration_meta_events_are_published",
        "registration_revocation": "test_wamp_patterns.ProcedureTests.test_forced_registration_replaces_callee",
        "session_meta_api": "test_wamp_meta.MetaTests.test_kill_needs_permission_and_spares_caller",
        "shared_registration": "test_wamp_patterns.ProcedureTests.test_shared_registration_uses_first_callees_policy",
        "testament_meta_api": "test_wamp_session_procedures.TestamentTests.test_testament_is_published_unless_flushed",
    },
}
"""The features that WELCOME announces, and the test for each."""


class FeatureAnnouncementTests(SynchronousTestCase):
    def test_every_announced_feature_has_a_test(self) -> None:
        roles = WampNode().client().welcome["roles"]
        announced = {role: list(roles[role]["features"]) for role in roles}
        self.assertEqual(announced, {role: list(tests) for role, tests in FEATURES.items()})
        for tests in FEATURES.values():
            for test in tests.values():
                self.assertTrue(callable(namedAny(qualified(test))), test)


class SessionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()

    def refused(self, *message: Any) -> str:
        """Send ``message`` on a new connection, and return the reason in the resulting ABORT."""
        client = WampClient(self.node)
        client.send(*message)
        ((code, details, reason),) = client.receive()
        self.assertEqual(code, ABORT)
        self.assertTrue(details["message"])
        self.assertTrue(client.transport.ended)
        return str(reason)

    def test_each_refusal_has_its_reason(self) -> None:
        roles = {"roles": ROLES}
        self.assertEqual(self.refused(HELLO, "nosuch", roles), "wamp.error.no_such_realm")
        self.assertEqual(self.refused(HELLO, "realm1", {"roles": {}}), "wamp.error.protocol_violation")
        self.assertEqual(self.refused(HELLO, "realm1", {}), "wamp.error.protocol_violation")
        self.assertEqual(self.refused(HELLO, "realm1", roles | {"authmethods": ["x"]}), "wamp.error.no_auth_method")
        for message in ([PUBLISH, 1, {}, "x"], [AUTHENTICATE, "x", {}], [99], ["hello"], []):
            self.assertEqual(self.refused(*message), "wamp.error.protocol_violation")

    def test_only_configured_realms_are_joinable(self) -> None:
        for realm in ("default", "realm1", None, ""):
            client = WampClient(self.node)
            client.send(HELLO, realm, {"roles": ROLES})
            self.assertEqual(client.receive()[0][0], WELCOME)
        self.assertEqual(list(self.node.core.hub.realms), ["default"])

        self.node = WampNode(wamp=Wamp(realms=("shop",)))
        self.assertEqual(self.refused(HELLO, "realm1", {"roles": ROLES}), "wamp.error.no_such_realm")
        client = WampClient(self.node)
        client.send(HELLO, "shop", {"roles": ROLES})
        self.assertEqual(client.receive()[0][2]["realm"], "shop")

    def test_goodbye_is_answered_then_closed(self) -> None:
        client = self.node.client()
        client.send(GOODBYE, {"message": "bye"}, "wamp.close.logout")
        self.assertEqual(client.receive(), [[GOODBYE, {}, "wamp.close.goodbye_and_out"]])
        self.assertEqual(client.closed, 1000)
        self.assertEqual(self.node.core.hub.sessions, {})

    def test_client_that_should_reconnect_gets_no_goodbye(self) -> None:
        """WAMP clients never reconnect after a GOODBYE."""
        for reason, expected, code in (
            (kinds.KICKED, [[GOODBYE, {"message": "x"}, "wamp.close.killed"]], 1000),
            (kinds.DRAIN, [], 1001),
        ):
            client = self.node.client()
            (session,) = self.node.core.hub.sessions.values()
            self.node.core.sessions.close(session, reason, "x")
            self.assertEqual((client.receive(), client.closed), (expected, code))

    def test_protocol_violation_is_explained(self) -> None:
        for message in (
            [HELLO, "realm1", {"roles": ROLES}],
            [PUBLISH, 1, {"acknowledge": 1}, "x"],
            [PUBLISH, 1],
            [EVENT, 1, 1, {}],
        ):
            client = self.node.client()
            client.send(*message)
            ((code, details, reason),) = client.receive()
            self.assertEqual((code, reason), (ABORT, "wamp.error.protocol_violation"), details)

    def test_harmless_deviations_are_tolerated(self) -> None:
        """These are null for an absent value, extra elements, and unknown options."""
        client = self.node.client()
        client.send(SUBSCRIBE, 1, None, "x")
        client.send(PUBLISH, 2, {"acknowledge": True, "exclude_me": None, "new": 1}, "x", None, None, "more")
        self.assertEqual([message[0] for message in client.receive()], [SUBSCRIBED, PUBLISHED])


class EventTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.one = self.node.client()
        self.two = self.node.client()

    def test_events_share_one_id_and_skip_publisher(self) -> None:
        third = self.node.client()
        subscription_id = self.one.subscribe("com.x")
        self.assertEqual((subscription_id, self.one.subscribe("com.x")), (self.two.subscribe("com.x"), subscription_id))
        _, _, publication = self.two.ask(PUBLISH, ACKNOWLEDGED, "com.x", [1, "é"], {"a": 1})
        self.assertEqual(self.one.receive(), [[EVENT, subscription_id, publication, {}, [1, "é"], {"a": 1}]])

        third.send(PUBLISH, 1, {}, "com.x")
        ((_, _, first, _),) = self.one.receive()
        ((_, _, second, _),) = self.two.receive()
        self.assertEqual((first, third.receive()), (second, []))

        self.one.send(PUBLISH, 9, {"acknowledge": True, "exclude_me": False}, "com.x", ["me"])
        answer, event = self.one.receive()
        self.assertEqual((answer[:2], event[2:]), ([PUBLISHED, 9], [answer[2], {}, ["me"]]))

    def test_event_is_encoded_once_for_plain_subscribers(self) -> None:
        """A pattern subscription disables the shared encoding until it is removed."""
        subscription_id = self.one.subscribe("x")
        (session,) = (session for session in self.node.core.hub.sessions.values() if session.subscriptions)
        protocol: Any = session.peer.machine if session.peer is not None else None
        self.assertEqual(protocol.ready, {"x": 1})
        self.two.send(PUBLISH, 1, {"disclose_me": True}, "x", [1])
        ((_, _, _, details, args),) = self.one.receive()
        self.assertEqual((details["publisher"], args), (self.two.session, [1]))

        prefix = self.one.subscribe("", match="prefix")
        self.assertEqual(protocol.ready, {})
        self.two.send(PUBLISH, 1, {}, "x")
        self.assertEqual([message[1] for message in self.one.receive()], [subscription_id, prefix])

        self.one.ask(UNSUBSCRIBE, prefix)
        self.assertEqual(protocol.ready, {"x": 1})

        self.one.send(PUBLISH, 9, {"acknowledge": True, "exclude_me": False}, "x")
        self.assertEqual([message[0] for message in self.one.receive()], [PUBLISHED, EVENT])
        self.assertEqual(protocol.ready, {"x": 1})

        self.one.ask(UNSUBSCRIBE, subscription_id)
        self.assertEqual(protocol.ready, {})

    def test_exclude_and_eligible_select_receivers(self) -> None:
        self.one.subscribe("x")
        self.two.subscribe("x")
        publisher = self.node.client()
        one = self.one.session
        two = self.two.session
        for options, expected in (
            ({}, [1, 1]),
            ({"exclude": [one]}, [0, 1]),
            ({"eligible": [one]}, [1, 0]),
            ({"eligible": []}, [0, 0]),
            ({"eligible": [one, two], "exclude": [two]}, [1, 0]),
            ({"exclude_authrole": ["anonymous"]}, [0, 0]),
            ({"eligible_authrole": ["anonymous"]}, [1, 1]),
            ({"eligible_authid": ["ann"]}, [0, 0]),
        ):
            publisher.send(PUBLISH, 1, options, "x")
            self.assertEqual([len(client.receive()) for client in (self.one, self.two)], expected, options)

    def test_publisher_is_disclosed_on_request(self) -> None:
        subscription_id = self.one.subscribe("x")
        self.two.send(PUBLISH, 1, {"disclose_me": True}, "x")
        ((_, subscription, _, details),) = self.one.receive()
        authid = self.two.welcome["authid"]
        disclosed = {"publisher": self.two.session, "publisher_authid": authid, "publisher_authrole": "anonymous"}
        self.assertEqual((subscription, details), (subscription_id, disclosed))

    def test_unsubscribe_stops_events(self) -> None:
        subscription_id = self.one.subscribe("x")
        self.assertEqual(self.one.ask(UNSUBSCRIBE, subscription_id)[0], UNSUBSCRIBED)
        self.two.send(PUBLISH, 1, {}, "x")
        self.assertEqual(self.one.receive(), [])
        self.assertEqual(self.one.ask(UNSUBSCRIBE, subscription_id)[4], "wamp.error.no_such_subscription")

    def test_invalid_and_reserved_uris_are_refused(self) -> None:
        for uri in ("", "a..b", "a b", "a#", "a.", "wamp.x", "n" * 300):
            self.assertEqual(self.one.ask(PUBLISH, ACKNOWLEDGED, uri)[4], "wamp.error.invalid_uri", uri)
            self.assertEqual(self.one.ask(REGISTER, {}, uri)[4], "wamp.error.invalid_uri", uri)
        self.one.send(PUBLISH, 1, {}, "a b")
        self.assertEqual(self.one.receive(), [])

    def test_escaped_uris_may_contain_special_characters(self) -> None:
        node = WampNode(wamp=Wamp(uris="escaped"))
        subscriber, publisher = node.client(), node.client()
        for uri in ("a%b", "$x", "a.*", "**", "é.%2A"):
            subscriber.subscribe(uri)
            publisher.send(PUBLISH, 1, {}, uri)
            self.assertEqual(len(subscriber.receive()), 1, uri)

    def test_native_publications_reach_wamp_clients(self) -> None:
        self.one.subscribe("x")
        native = self.node.core.connect("eve")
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
            ((_, _, _, _, *received_args),) = self.one.receive()
            self.assertEqual(received_args, args)

        for body in (b"{", b'"\xff"', b"1 2"):
            seq = native.send(kinds.PUBLISH, "x", body, codec=kinds.JSON)
            self.assertEqual(native.reply_to(seq).kind, kinds.ERROR)
            self.assertEqual(self.one.receive(), [])

    def test_unencodable_message_reaches_other_protocols(self) -> None:
        core = self.node.core
        native, first, last = (core.connect(name) for name in ("eve", "ann", "bob"))
        for topic in ("x", "kept.x"):
            first.send(kinds.SUBSCRIBE, topic)
            self.one.subscribe(topic)
            last.send(kinds.SUBSCRIBE, topic)
            seq = native.send(kinds.PUBLISH, topic, b"{", codec=kinds.JSON)
            self.assertEqual(native.reply_to(seq).get(kinds.REACHED), 2)
            for guest in (first, last):
                self.assertEqual([message.body for message in guest.receive(kinds.EVENT)], [b"{"], topic)
            self.assertEqual(self.one.receive(), [])
        self.assertEqual(core.hub.metrics.unencodable, 2)

        for guest in (first, last):
            guest.send(kinds.UNSUBSCRIBE, "kept.x")
        answer = native.reply_to(native.send(kinds.PUBLISH, "kept.x", b"{", codec=kinds.JSON))
        self.assertEqual((answer.kind, answer.get(kinds.OFFSET), answer.get(kinds.REACHED)), (kinds.REPLY, 2, 0))


class CallTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.callee = self.node.client()
        self.caller = self.node.client(agent="test")

    def test_results_reach_caller(self) -> None:
        registration_id = self.callee.register("com.p")
        self.caller.send(CALL, 5, {}, "com.p", [1], {"a": 2})
        self.assertEqual(self.callee.receive(), [[INVOCATION, 1, registration_id, {}, [1], {"a": 2}]])
        self.callee.send(YIELD, 1, {}, [], {"b": 3})
        self.assertEqual(self.caller.receive(), [[RESULT, 5, {}, [], {"b": 3}]])

        self.callee.send(CALL, 7, {"disclose_me": True}, "com.p")
        authid = self.callee.welcome["authid"]
        disclosed = {"caller": self.callee.session, "caller_authid": authid, "caller_authrole": "anonymous"}
        self.assertEqual(self.callee.receive(), [[INVOCATION, 2, registration_id, disclosed]])
        self.callee.send(YIELD, 2)
        self.assertEqual(self.callee.receive(), [[RESULT, 7, {}]])

    def test_progress_reaches_only_callers_that_accept_it(self) -> None:
        registration_id = self.callee.register("p")
        for options, expected in (({"receive_progress": True}, [[RESULT, 1, {"progress": True}, [0]]]), ({}, [])):
            self.caller.send(CALL, 1, options, "p")
            ((_, request, *invocation),) = self.callee.receive()
            self.assertEqual(invocation, [registration_id, options])
            self.callee.send(YIELD, request, {"progress": True}, [0])
            self.assertEqual(self.caller.receive(), expected)
            self.callee.send(YIELD, request, {}, [42])
            self.assertEqual(self.caller.receive(), [[RESULT, 1, {}, [42]]])

    def test_errors_cross_protocols(self) -> None:
        self.callee.register("p")
        self.caller.send(CALL, 1, {}, "p")
        self.callee.receive()
        self.callee.send(ERROR, INVOCATION, 1, {}, "com.err", [1, 2], {"k": 3})
        self.assertEqual(self.caller.receive(), [[ERROR, CALL, 1, {}, "com.err", [1, 2], {"k": 3}]])
        self.assertEqual(
            self.caller.ask(CALL, {}, "q")[4:],
            ["wamp.error.no_such_procedure", ["no provider is registered for procedure q"]],
        )

        native = self.node.core.connect("eve")
        native.send(kinds.REGISTER, "n")
        for error, body, expected in (
            (1000, b"no", ["wamp.error.runtime_error", ["no"]]),
            (1404, b"no", ["relay.error.1404", ["no"]]),
            (40, b"", ["relay.error.rate", [""]]),
            (1000, {"message": "no", "data": [1]}, ["wamp.error.runtime_error", ["no"], {"data": [1]}]),
        ):
            self.caller.send(CALL, 9, {}, "n")
            (invocation,) = native.receive(kinds.PULL)
            native.send(kinds.ERROR, "", body, seq=invocation.seq, error=error)
            self.assertEqual(self.caller.receive(), [[ERROR, CALL, 9, {}, *expected]])

    def test_cancel_interrupts_callee(self) -> None:
        """autobahn-js forgets a cancelled call, so it must not get an ERROR for it."""
        self.callee.register("p")
        features = {"callee": {"features": {"progressive_call_results": True}}}
        for caller, expected in (
            (self.caller, [[ERROR, CALL, 3, {}, "wamp.error.canceled", ["cancelled"]]]),
            (self.node.client({"caller": {}, **features}), []),
        ):
            caller.send(CALL, 3, {}, "p")
            ((_, request, *_),) = self.callee.receive()
            caller.send(CANCEL, 3, {"mode": "killnowait"})
            self.assertEqual(self.callee.receive(), [[INTERRUPT, request, {"mode": "killnowait"}]])
            self.assertEqual(caller.receive(), expected)
            self.callee.send(ERROR, INVOCATION, request, {}, "wamp.error.canceled")
            caller.send(CANCEL, 3, {})
            self.assertEqual((caller.receive(), caller.closed), ([], 0))

    def test_call_times_out_in_milliseconds(self) -> None:
        self.callee.register("p")
        self.caller.send(CALL, 1, {"timeout": 500}, "p")
        self.caller.send(CALL, 2, {}, "p")
        self.callee.receive()
        self.node.core.pass_time(1)
        ((code, _, request, _, uri, _),) = self.caller.receive()
        self.assertEqual((code, request, uri), (ERROR, 1, "wamp.error.timeout"))
        self.assertEqual([message[0] for message in self.callee.receive()], [INTERRUPT])

        self.node.core.pass_time(60)
        self.assertEqual(self.caller.receive(), [])

    def test_unavailable_callee_is_skipped(self) -> None:
        """A call is not rerouted once the callee has sent progress."""
        other = self.node.client()
        for client in (self.callee, other):
            client.register("p", invoke="first")
        self.caller.send(CALL, 1, {"receive_progress": True}, "p", [1])
        self.callee.send(ERROR, INVOCATION, self.callee.receive()[0][1], {}, "wamp.error.unavailable")
        ((_, request, _, _, args),) = other.receive()
        self.assertEqual((args, self.caller.receive()), ([1], []))
        other.send(YIELD, request, {}, [2])
        self.assertEqual(self.caller.receive(), [[RESULT, 1, {}, [2]]])

        self.caller.send(CALL, 2, {}, "p")
        for client in (self.callee, other):
            client.send(ERROR, INVOCATION, client.receive()[0][1], {}, "wamp.error.unavailable")
        self.assertEqual(self.caller.receive()[0][4], "wamp.error.no_available_callee")

        self.caller.send(CALL, 3, {"receive_progress": True}, "p")
        request = self.callee.receive()[0][1]
        self.callee.send(YIELD, request, {"progress": True}, [0])
        self.callee.send(ERROR, INVOCATION, request, {}, "wamp.error.unavailable", ["later"])
        self.assertEqual(self.caller.receive()[1:], [[ERROR, CALL, 3, {}, "wamp.error.unavailable", ["later"]]])
        self.assertEqual((self.callee.receive(), other.receive()), ([], []))
        self.assertEqual([session.pending_call_bytes for session in self.node.core.hub.sessions.values()], [0, 0, 0])

    def test_suspiciously_short_timeout_is_logged(self) -> None:
        """The caller may have meant seconds."""
        events: list[dict[str, Any]] = []
        observer: Any = events.append
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)
        for node in (self.node, WampNode(wamp=Wamp(timeout_unit="s"))):
            caller = node.client()
            for timeout in (0, 100, 5, 6):
                caller.ask(CALL, {"timeout": timeout}, "nobody")
            (warning,) = (formatEvent(event) for event in events if event.get("log_level") == LogLevel.warn)
            self.assertIn("a timeout of 5 ms", warning)

    def test_timeout_unit_and_cancel_reply_are_configurable(self) -> None:
        for settings, expected in (
            (Wamp(timeout_unit="s", cancel_error="always"), 1),
            (Wamp(timeout_unit="s", cancel_error="never"), 0),
        ):
            node = WampNode(wamp=settings)
            callee = node.client()
            caller = node.client({"caller": {}})
            callee.register("p")
            caller.send(CALL, 1, {"timeout": 5}, "p")
            node.core.pass_time(4)
            self.assertEqual(caller.receive(), [])
            caller.send(CANCEL, 1, {})
            self.assertEqual(len(caller.receive()), expected)

    def test_lost_callee_fails_call_immediately(self) -> None:
        self.callee.register("p")
        self.caller.send(CALL, 1, {}, "p")
        self.callee.receive()
        self.callee.transport.lose()
        self.assertEqual(self.caller.receive()[0][4], "wamp.error.canceled")
        self.assertEqual(self.caller.ask(CALL, {}, "p")[4], "wamp.error.no_such_procedure")

    def test_unregister_frees_the_name(self) -> None:
        registration_id = self.callee.register("p")
        self.assertEqual(self.caller.ask(REGISTER, {}, "p")[4], "wamp.error.procedure_already_exists")
        self.assertEqual(self.callee.ask(UNREGISTER, registration_id)[0], UNREGISTERED)
        self.assertEqual(self.callee.ask(UNREGISTER, registration_id)[4], "wamp.error.no_such_registration")
        self.caller.register("p")
