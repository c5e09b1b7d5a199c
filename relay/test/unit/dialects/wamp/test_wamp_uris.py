"""Tests for ``wamp.uris``: a client can use the URIs that it is shown, and no URI reaches another user's channel."""

import itertools

from hypothesis import example, given
from hypothesis import strategies as st
from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay.config.wamp import Wamp
from relay.core.wamp.meta_api import add_procedures
from relay.test.support.access import spellings as model
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.fixtures.wamp_logins import WampLoginCase, service_in
from relay.test.support.samples.wamp_codes import CALL, ERROR, EVENT, GOODBYE, INVOCATION, PUBLISH, REGISTER, SUBSCRIBE
from relay.test.support.strategies import runs
from relay.wire import kinds

DOTTED = "kept.a%2Eb"
LOOKALIKE = "kept.a%252Eb"


class VerbatimTests(SynchronousTestCase):
    def setUp(self):
        self.node = WampNode()
        self.client = self.node.client()
        self.native = self.node.core.connect("ann")

    def publish(self, name):
        self.native.send(kinds.PUBLISH, name, b"x")

    def call(self, procedure, *args, **kwargs):
        return self.client.ask(CALL, {}, procedure, args, kwargs)[3][0]

    def test_topic_that_a_pattern_shows_can_be_subscribed_to(self):
        for name in (DOTTED, LOOKALIKE, "a b#c", "a%20b", ".a", "wamp.a", "100%", "%24a"):
            watcher = self.node.client()
            watcher.subscribe("", match="prefix")
            self.publish(name)
            ((_, _, _, details, _),) = watcher.receive()
            subscription = self.client.subscribe(details["topic"])
            self.publish(name)
            self.assertEqual([event[:2] for event in self.client.receive()], [[EVENT, subscription]], name)

    def test_procedure_that_a_pattern_shows_can_be_called(self):
        callee = self.node.client()
        callee.register("svc..run", match="wildcard")
        self.native.send(kinds.PULL, "svc.a%2Eb c.run", b"x")
        ((code, _, _, details, _),) = callee.receive()
        self.assertEqual((code, details), (INVOCATION, {"procedure": "svc.a%2Eb%20c.run"}))
        self.client.send(CALL, 1, {}, details["procedure"])
        self.assertEqual(callee.receive()[0][3], details)

    def test_patterns_match_only_their_own_spelling(self):
        subscriptions = [self.client.subscribe("kept.a%2E", match="prefix")]
        subscriptions.append(self.client.subscribe(".a%2Eb", match="wildcard"))
        self.publish(LOOKALIKE)
        self.publish(DOTTED)
        self.assertEqual([event[1] for event in self.client.receive()], subscriptions)

    def test_lookalike_topics_have_different_ids(self):
        self.assertNotEqual(self.client.subscribe(DOTTED), self.client.subscribe(LOOKALIKE))

    def test_get_events_takes_the_topic_that_it_shows(self):
        self.publish(DOTTED)
        subscription = self.client.subscribe("kept.", match="prefix")
        (event,) = self.call("wamp.subscription.get_events", subscription, topic=DOTTED)
        self.assertEqual(event["details"], {"topic": DOTTED})

    def test_testament_is_published_to_the_name(self):
        self.native.send(kinds.SUBSCRIBE, DOTTED)
        self.client.ask(CALL, {}, "wamp.session.add_testament", [DOTTED, [1]])
        self.client.send(GOODBYE, {}, "wamp.close.normal")
        self.client.receive()
        self.assertEqual([event.name for event in self.native.receive(kinds.EVENT)], [DOTTED])

    def test_meta_api_finds_what_it_shows(self):
        for uri, match in itertools.product((DOTTED, LOOKALIKE, "a%20b"), ("exact", "prefix")):
            subscription = self.client.subscribe(uri, match=match)
            self.assertEqual(self.call("wamp.subscription.get", subscription)["uri"], uri)
            self.assertEqual(self.call("wamp.subscription.lookup", uri, {"match": match}), subscription)
            self.assertIn(subscription, self.call("wamp.subscription.match", uri))

    def test_meta_api_does_not_match_a_lookalike(self):
        self.client.register(LOOKALIKE)
        self.assertIsNone(self.call("wamp.registration.match", DOTTED))
        self.assertIsNone(self.call("wamp.registration.lookup", DOTTED))

    def test_meta_event_shows_the_uri(self):
        self.client.subscribe("wamp.subscription.on_create")
        self.native.send(kinds.SUBSCRIBE, LOOKALIKE)
        (event,) = self.client.receive()
        self.assertEqual(event[4][1]["uri"], LOOKALIKE)

    def test_wildcards_and_reserved_names_are_refused(self):
        for uri, match in itertools.product(
            ("a.*.b", "**.a", "$group.g.a", "$wamp.a"), ("exact", "prefix", "wildcard")
        ):
            self.assertEqual(self.client.ask(SUBSCRIBE, {"match": match}, uri)[4], "wamp.error.invalid_uri", uri)
        self.assertEqual(self.client.ask(CALL, {}, "$admin.node.show")[4], "wamp.error.invalid_uri")

    def test_error_does_not_recommend_the_setting(self):
        self.assertNotIn("wamp.uris", self.client.ask(CALL, {}, DOTTED)[5][0])


class EscapedTests(SynchronousTestCase):
    def setUp(self):
        self.node = WampNode(wamp=Wamp(uris="escaped"))
        self.client = self.node.client()
        self.native = self.node.core.connect("ann")

    def test_percent_sign_is_escaped(self):
        self.native.send(kinds.SUBSCRIBE, "kept.*")
        self.client.send(PUBLISH, 1, {}, DOTTED)
        self.assertEqual([event.name for event in self.native.receive(kinds.EVENT)], [LOOKALIKE])

    def test_missing_procedure_names_the_setting(self):
        self.assertIn("set its wamp.uris to verbatim", self.client.ask(CALL, {}, DOTTED)[5][0])
        self.assertNotIn("wamp.uris", self.client.ask(CALL, {}, "plain")[5][0])

    def test_meta_api_finds_the_subscriptions_of_other_protocols(self):
        for name in ("a#b", DOTTED):
            self.native.send(kinds.SUBSCRIBE, name)
            subscription = self.client.ask(CALL, {}, "wamp.subscription.lookup", [name])[3][0]
            self.assertEqual(self.client.ask(CALL, {}, "wamp.subscription.match", [name])[3], [[subscription]])


class AccessTests(WampLoginCase):
    service_door = None

    def start_with(self, spellings):
        """Start a node on which each user may use only its own names, and return its listeners."""
        permissions = {action: ["user.{user}.*"] for action in ("subscribe", "publish", "register")}
        permissions["call"] = ["wamp.**"]
        users = [
            {"name": user, "ticket": "right", "authrole": "judged", "permissions": permissions}
            for user in model.SEGMENTS
        ]
        procedures = {"authorizer": "app.may", "authorized_roles": ["judged"]}
        self.start({"uris": "escaped"}, wamp_users=[*users, *service_in("default")], procedures=procedures)
        add_procedures(self.node.core.hub, self.node.core.router)
        self.provide("app.may", lambda *_: True)
        self.service_door = self.node.door
        return [self.add_listener(each["name"], **each["wamp"]) for each in model.listener_settings(spellings)]

    def serve(self):
        if self.service_door is not None:
            self.node.core.clock.advance(0)
            self.service_door.turn()
        super().serve()

    def join(self, door, user):
        self.node.door = door
        return self.log_in("ticket", user, "right")

    @given(model.listener_spellings, st.sampled_from((SUBSCRIBE, PUBLISH, REGISTER)))
    @example(("verbatim", "escaped"), SUBSCRIBE)
    @runs(12)
    def test_every_spelling_reaches_only_the_users_own_name(self, spellings, request):
        doors = self.start_with(spellings)
        for (door, spelling), user in itertools.product(zip(doors, spellings, strict=True), model.SEGMENTS):
            client = self.join(door, user)
            for attempt in model.ATTEMPTS:
                uri = f"user.{attempt}.orders"
                is_own = model.name_for(uri, spelling) == model.channel_of(user)
                self.assertEqual(self.ask(client, request, uri), is_own, (spelling, user, uri))
                if is_own:
                    self.assertEqual(self.calls[-1][1], model.uri_for_authorizer(model.channel_of(user), spellings))
            client.send(GOODBYE, {}, "wamp.close.normal")

    def test_denial_names_the_setting(self):
        client = self.join(self.start_with(("escaped", "escaped"))[0], "ann.lee")
        client.send(SUBSCRIBE, 1, {}, model.channel_of("ann.lee"))
        self.serve()
        ((code, *_, (text,)),) = client.receive()
        self.assertEqual(code, ERROR)
        self.assertIn("set its wamp.uris to verbatim", text)

    def test_authorizer_sees_meta_procedures_under_their_own_uris(self):
        client = self.join(self.start_with(("verbatim", "verbatim"))[0], "ann")
        self.assertTrue(self.ask(client, CALL, "wamp.session.count"))
        self.assertEqual(self.calls[-1][1], "wamp.session.count")

    def test_session_keeps_its_spelling_across_a_reload(self):
        door = self.start_with(("verbatim", "verbatim"))[0]
        client = self.join(door, "ann.lee")
        context = door.listener_context
        context.apply_settings(structs.replace(context.listener, wamp=Wamp()))
        self.assertTrue(self.ask(client, SUBSCRIBE, model.channel_of("ann.lee")))
