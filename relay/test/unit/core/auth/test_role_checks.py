"""Tests for the authorizers and rules of roles: what they are told, and how long their answers apply."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING, Auth
from relay.core.auth.dynamic import has_authorizer
from relay.core.external_authorization import authorize_async
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.internal_session import InternalSession
from relay.errors import Denied
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT
from relay.test.support.fixtures.wamp_logins import WampLoginCase, service_in
from relay.test.support.samples.wamp_codes import PUBLISH, REGISTER, SUBSCRIBE
from relay.test.support.settings import ALL_PERMISSIONS

ANN = {"name": "ann", "ticket": "right", "authrole": "staff", "permissions": ALL_PERMISSIONS}


class AuthorizerArgumentTests(WampLoginCase):
    def start_with(self, conventions):
        roles = [{"name": "staff", "authorizer": "app.may"}]
        self.start(
            {"conventions": conventions, "cookie": {}},
            wamp_users=[ANN, *service_in("default")],
            allow_anonymous=True,
            anonymous={"authrole": "staff"},
            procedures={"roles": roles},
        )
        self.provide("app.may", lambda *_: True)

    def details_of(self, client):
        self.ask(client, SUBSCRIBE, "news")
        return self.calls[-1][0]

    def test_standard_listener_names_the_authenticator(self):
        self.start_with("standard")
        details = self.details_of(self.log_in("ticket", "ann", "right"))
        self.assertEqual((details["authmethod"], details["transport"]), ("wamp", {"type": "ws"}))

    def test_crossbar_listener_names_the_method(self):
        self.start_with("crossbar")
        self.assertEqual(self.details_of(self.log_in("ticket", "ann", "right"))["authmethod"], "ticket")

    def test_empty_ticket_is_anonymous(self):
        self.start_with("crossbar")
        self.assertEqual(self.details_of(self.log_in("ticket"))["authmethod"], "anonymous")

    def test_repeated_login_is_by_cookie(self):
        self.start_with("crossbar")
        client = self.come_back(self.log_in("ticket", "ann", "right"))
        self.assertEqual(self.details_of(client)["authmethod"], "cookie")

    def test_crossbar_listener_gives_the_address(self):
        self.start_with("crossbar")
        self.assertEqual(self.details_of(self.log_in("anonymous"))["transport"]["peer"], "tcp4:192.0.2.7:0")


class InstallationTests(SynchronousTestCase):
    def test_authorizer_of_a_single_role_is_enough_to_check_requests(self):
        procedures = {"roles": [{"name": "staff", "authorizer": "app.may"}]}
        self.assertTrue(has_authorizer(msgspec.convert({"procedures": procedures}, Auth)))


class GuestTests(WampLoginCase):
    def test_guest_that_a_procedure_admits_does_not_get_the_name_that_it_claims(self):
        procedures = {
            "authenticator": "app.decide",
            "methods": ["anonymous"],
            "roles": [{"name": "guest", "permissions": {}}],
        }
        self.start(wamp_users=service_in("default"), allow_anonymous=True, procedures=procedures)
        self.provide("app.decide", lambda *_: "guest")
        self.assertNotEqual(self.log_in("anonymous", "boss").welcome["authid"], "boss")


class ProviderTests(WampLoginCase):
    """Only the users in the configuration may provide an authenticator without a permission that names it."""

    def setUp(self):
        issuer = JWT | {"name": "wamp"}
        self.start({"cookie": {}}, wamp_users=[ANN], jwt=[issuer], procedures={"authenticator": "app.decide"})

    def test_configured_user(self):
        self.assertTrue(self.ask(self.log_in("ticket", "ann", "right"), REGISTER, "app.decide"))

    def test_user_of_an_issuer_with_the_same_name(self):
        self.assertFalse(self.ask(self.log_in("ticket", proof=token("eve")), REGISTER, "app.decide"))

    def test_cookie_of_a_configured_user(self):
        client = self.come_back(self.log_in("ticket", "ann", "right"))
        self.assertFalse(self.ask(client, REGISTER, "app.decide"))


class CachedAnswerTests(WampLoginCase):
    def setUp(self):
        self.start(wamp_users=[ANN, *service_in("default")], procedures=self.procedures_with("app.lenient"))
        self.provide("app.lenient", lambda *_: {"allow": True, "cache": True})
        self.provide("app.strict", lambda *_: False)
        self.ann = self.log_in("ticket", "ann", "right")
        self.ask(self.ann, PUBLISH, "news")

    def procedures_with(self, authorizer):
        return {"roles": [{"name": "staff", "authorizer": authorizer}]}

    def test_another_authorizer_is_asked(self):
        self.node.reconfigure(procedures=self.procedures_with("app.strict"))
        self.assertFalse(self.ask(self.ann, PUBLISH, "news"))

    def test_reload_without_a_change_keeps_the_answers(self):
        self.node.reconfigure(procedures=self.procedures_with("app.lenient"))
        self.assertTrue(self.ask(self.ann, PUBLISH, "news"))
        self.assertEqual(len(self.calls), 1)


class RoleOfAnotherRealmTests(WampLoginCase):
    """``staff`` is restricted in the realm ``lab``, and Ann has that role in ``default`` too."""

    RULES = ({"uri": "news", "allow": ["publish"]},)

    def start_with(self, *more_roles, **check):
        self.roles = [{"name": "staff", "realm": "lab", **check}, *more_roles]
        self.start(wamp_users=[ANN, ANN | {"realm": "lab"}], procedures={"roles": self.roles})

    def test_role_with_rules_is_refused_without_an_entry(self):
        self.start_with(rules=self.RULES)
        self.assertIsNone(self.log_in("ticket", "ann", "right"))
        self.assertIn("the realm 'default' has no role 'staff'", self.refusal)

    def test_role_with_an_authorizer_is_refused_without_an_entry(self):
        self.start_with(authorizer="app.may")
        self.assertIsNone(self.log_in("ticket", "ann", "right"))

    def test_guests_are_refused_without_an_entry(self):
        roles = [{"name": "anonymous", "realm": "lab", "rules": self.RULES}]
        self.start(wamp_users=[ANN], allow_anonymous=True, procedures={"roles": roles})
        self.assertIsNone(self.log_in("anonymous", "", ""))
        self.assertIn("the realm 'default' has no role 'anonymous'", self.refusal)

    def test_entry_without_rules_keeps_the_permissions(self):
        self.start_with({"name": "staff", "realm": "default"}, rules=self.RULES)
        self.assertTrue(self.ask(self.log_in("ticket", "ann", "right"), PUBLISH, "other"))

    def test_role_that_nothing_checks_needs_no_entry(self):
        self.start_with()
        self.assertTrue(self.ask(self.log_in("ticket", "ann", "right"), PUBLISH, "other"))

    def test_session_is_closed_when_its_entry_is_removed(self):
        self.start_with({"name": "staff", "realm": "default", "rules": self.RULES}, rules=self.RULES)
        ann = self.log_in("ticket", "ann", "right")
        self.node.reconfigure(procedures={"roles": self.roles[:1]})
        self.assertFalse(self.is_open(ann))


class RequiredRoleTests(WampLoginCase):
    def setUp(self):
        self.roles = [{"name": "staff", "realm": realm} for realm in ("default", "lab")]
        users = [ANN, ANN | {"realm": "lab"}]
        self.start(wamp_users=users, required_roles=["staff"], procedures={"roles": self.roles})

    def test_login_needs_the_role_in_its_realm(self):
        self.node.reconfigure(procedures={"roles": self.roles[:1]})
        self.assertIsNotNone(self.log_in("ticket", "ann", "right"))
        self.assertIsNone(self.log_in("ticket", "ann", "right", "lab"))
        self.assertIn("the realm 'lab' has no role 'staff'", self.refusal)

    def test_session_is_closed_when_all_roles_are_removed(self):
        ann = self.log_in("ticket", "ann", "right")
        self.node.reconfigure(procedures=None)
        self.assertFalse(self.is_open(ann))

    def test_role_that_is_not_required_keeps_its_permissions(self):
        ann = self.log_in("ticket", "ann", "right")
        self.node.reconfigure(procedures=None, required_roles=[])
        self.assertTrue(self.ask(ann, PUBLISH, "news"))

    def test_request_without_a_login_is_refused(self):
        self.node.reconfigure(procedures=None)
        bridge = Identity("", "default", permissions_for(EVERYTHING, ""), "http-bridge", authrole="staff")
        session = InternalSession(self.node.core.hub, bridge)
        self.failureResultOf(authorize_async(session, "publish", "channel", "news"), Denied)
