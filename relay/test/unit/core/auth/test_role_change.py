"""Tests that a session which gets another role, or other rules, keeps only what the rules or authorizer allow."""

import json

import msgspec

from relay.config.auth import Procedures
from relay.core.auth.dynamic import install_authorizer
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.test.support.fixtures.credentials import ALL, issuer, token
from relay.test.support.fixtures.mqtt import MqttNode
from relay.test.support.fixtures.session_rights import UNDO, RightsCase
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.wire import kinds

OPEN = {"uri": "open.", "match": "prefix", "allow": ["subscribe", "register", "call"], "disclose": ["call"]}
STAFF = {"uri": "staff.", "match": "prefix", "allow": ["subscribe", "register"]}
ROLES = [{"name": "former", "rules": [OPEN]}, {"name": "intern", "authorizer": "may"}]
HELD = ((kinds.SUBSCRIBE, "staff.board"), (kinds.REGISTER, "staff.payroll"), (kinds.CONSUME, "staff.letters"))
ALLOWED_BY_STAFF = HELD[:2]  # No rule can allow consuming.


def token_as(role):
    return token("ann", ALL | {"bind": ["{user}"]}, authrole=role)


class RoleCase(RightsCase):
    def setUp(self):
        super().setUp()
        procedures = msgspec.convert({"roles": ROLES}, Procedures)
        self.node.reload(jwt=issuer(authrole_claim="authrole"), procedures=procedures)
        install_authorizer(self.core.hub, self.core.router)
        self.service = self.core.connect(token=token("service", {"register": ["may"], "publish": ["**"]}))
        self.succeeds(self.service, kinds.REGISTER, "may")

    def answer(self, decide):
        """Answer the authorizer's queries with ``decide(uri)``, and return the roles that they were about."""
        roles = set()
        while calls := self.service.receive(kinds.PULL):
            for call in calls:
                session, uri, *_ = json.loads(call.body)["args"]
                roles.add(session["authrole"])
                self.service.send(kinds.REPLY, "", decide(uri), seq=call.seq)
        return roles


class RefreshTests(RoleCase):
    def setUp(self):
        super().setUp()
        self.ann = self.core.connect(token=token_as("staff"))
        for kind, name in (*HELD, (kinds.SUBSCRIBE, "open.news"), (kinds.REGISTER, "open.time")):
            self.succeeds(self.ann, kind, name)

    def test_rules_end_what_they_refuse(self):
        self.succeeds(self.ann, kinds.REFRESH, body={"token": token_as("former")})
        self.assertEqual(self.ended(self.ann), {(UNDO[kind], name) for kind, name in HELD})

    def test_authorizer_ends_what_it_refuses(self):
        self.ann.send(kinds.REFRESH, "", {"token": token_as("intern")})
        self.answer(lambda uri: uri.startswith("open."))
        self.assertEqual(self.ended(self.ann), {(UNDO[kind], name) for kind, name in HELD})

    def test_same_role_ends_nothing(self):
        self.succeeds(self.ann, kinds.REFRESH, body={"token": token_as("staff")})
        self.assertEqual(self.ended(self.ann), set())


class ChangedRulesTests(RoleCase):
    def setUp(self):
        super().setUp()
        self.reload_rules(OPEN, STAFF)
        self.ann = self.core.connect(token=token_as("former"))
        self.session = self.ann.connection.session
        for kind, name in (*ALLOWED_BY_STAFF, (kinds.SUBSCRIBE, "open.news")):
            self.succeeds(self.ann, kind, name)

    def reload_rules(self, *rules):
        self.node.reload(procedures=msgspec.convert({"roles": [{"name": "former", "rules": rules}]}, Procedures))

    def test_reload_ends_what_the_new_rules_refuse(self):
        self.reload_rules(OPEN)
        self.assertEqual(self.ended(self.ann), {(UNDO[kind], name) for kind, name in ALLOWED_BY_STAFF})

    def test_reload_that_refuses_nothing_more_ends_nothing(self):
        self.reload_rules(STAFF, OPEN)
        self.assertEqual(self.ended(self.ann), set())

    def test_subscription_that_a_plugin_made_despite_the_rules_stays(self):
        self.core.node.subscribe(self.session, "private.ann")
        self.reload_rules(STAFF, OPEN)
        self.assertEqual(self.ended(self.ann), set())

    def test_session_stored_without_a_digest_keeps_its_rights(self):
        record = IdentityRecord.of(self.session.identity)
        del record.said["rules_digest"]
        self.session.identity = record.identity()
        self.reload_rules(OPEN)
        self.assertEqual(self.ended(self.ann), set())

    def test_restart_with_other_rules_ends_a_stored_subscription(self):
        store = FakeSessionStore()
        login = {"clean": False, "user": "bob", "password": token_as("former").encode()}
        mqtt = MqttNode(store, core=self.core)
        phone = mqtt.client("phone", **login)
        phone.receive()
        phone.subscribe("staff/board", "open/news", options=1)
        phone.lose()
        self.core.pass_time(5)

        RoleCase.setUp(self)
        mqtt = MqttNode(store, core=self.core)
        phone = mqtt.client("phone", **login)
        for channel in ("staff.board", "open.news"):
            self.service.send(kinds.PUBLISH, channel, b"text")
        mqtt.turn()
        self.assertEqual([packet.topic for packet in phone.receive()[1:]], ["open/news"])


class ContinuedSessionTests(RoleCase):
    def setUp(self):
        super().setUp()
        self.mqtt = MqttNode(FakeSessionStore(), core=self.core)
        phone = self.connect("staff")
        phone.receive()
        phone.subscribe("staff/board", "open/news", options=1)
        phone.lose()
        self.publish()

    def connect(self, role):
        return self.mqtt.client("phone", clean=False, user="ann", password=token_as(role).encode())

    def publish(self):
        for channel in ("staff.board", "open.news"):
            self.service.send(kinds.PUBLISH, channel, b"text")
        self.mqtt.turn()

    def topics_for(self, phone):
        """Return the topics of the stored messages, and of those that are published now."""
        self.publish()
        return [packet.topic for packet in phone.receive()[1:]]

    def test_same_role_gets_everything(self):
        self.assertEqual(self.topics_for(self.connect("staff")), ["staff/board", "open/news"] * 2)

    def test_rules_withhold_stored_and_new_messages(self):
        self.assertEqual(self.topics_for(self.connect("former")), ["open/news"] * 2)

    def test_login_waits_for_the_authorizer(self):
        phone = self.connect("intern")
        self.assertEqual(phone.receive(), [])
        self.assertEqual(self.answer(lambda uri: uri.startswith("open.")), {"intern"})
        self.assertEqual(self.topics_for(phone), ["open/news"] * 2)

    def test_failing_authorizer_refuses_the_login_and_loses_nothing(self):
        phone = self.connect("intern")
        self.answer(lambda uri: {"allow": "perhaps"})
        phone.receive()
        self.assertTrue(phone.ended)
        self.assertEqual(self.topics_for(self.connect("staff")), ["staff/board", "open/news"] * 2)


class DisclosureTests(RoleCase):
    def setUp(self):
        super().setUp()
        self.ann = self.core.connect(token=token_as("former"))
        self.succeeds(self.ann, kinds.BIND, body={})

    def test_dropped_user_cannot_call_where_callers_are_disclosed(self):
        self.assertIn("must name its sender", self.denied(self.ann, kinds.PULL, "open.time"))

    def test_dropped_user_keeps_what_needs_no_disclosure(self):
        self.succeeds(self.ann, kinds.SUBSCRIBE, "open.news")
