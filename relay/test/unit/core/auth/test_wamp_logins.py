"""Tests that a listener's WAMP methods and realms apply to the identity that a login produces."""

from relay.dialects.wamp.uris import wamp_id_of
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT, WEBHOOK
from relay.test.support.fixtures.wamp_logins import WampLoginCase, service_in

ANN = {"name": "ann", "ticket": "right", "secret": "right", "realm": "staff"}


class EmptyTicketTests(WampLoginCase):
    def test_joins_where_a_guest_may(self):
        self.start({"realms": ["public"]}, allow_anonymous=True)
        self.assertEqual(self.log_in("ticket", realm="public").welcome["realm"], "public")

    def test_is_refused_in_an_unlisted_realm(self):
        self.start({"realms": ["public"]}, allow_anonymous=True)
        self.assertIsNone(self.log_in("ticket", realm="staff"))
        self.assertIn("wamp.realms", self.refusal)

    def test_is_refused_in_another_realm_by_default(self):
        self.start(allow_anonymous=True)
        self.assertIsNone(self.log_in("ticket", realm="staff"))

    def test_chosen_name_makes_no_difference(self):
        self.start({"methods": ["ticket"]}, allow_anonymous=True)
        self.assertIsNone(self.log_in("ticket", "eve"))

    def test_is_refused_without_the_method_anonymous(self):
        self.start({"methods": ["ticket"]}, allow_anonymous=True)
        self.assertIsNone(self.log_in("ticket"))
        self.assertIn("wamp.methods", self.refusal)

    def test_visitor_of_a_webhook_is_a_guest(self):
        self.start({"methods": ["ticket"]}, lambda request: {"user": ""}, http=[WEBHOOK])
        self.assertIsNone(self.log_in("ticket"))

    def test_user_of_a_webhook_is_no_guest(self):
        self.start({"methods": ["ticket"]}, lambda request: {"user": "ann"}, http=[WEBHOOK])
        self.assertIsNotNone(self.log_in("ticket"))

    def test_webhook_that_repeats_the_realm_does_not_open_it(self):
        self.start({"realms": ["public"]}, lambda request: {"user": "", "realm": request["realm"]}, http=[WEBHOOK])
        self.assertIsNone(self.log_in("ticket", realm="staff"))

    def test_procedure_is_told_that_it_is_a_guest(self):
        procedures = {"authenticator": "app.decide", "methods": ["anonymous"]}
        self.start(allow_anonymous=True, wamp_users=service_in("default"), procedures=procedures)
        self.provide("app.decide", lambda *_: "visitor")
        self.log_in("ticket")
        ((_, _, details),) = self.calls
        self.assertEqual(details["authmethod"], "anonymous")


class TicketTests(WampLoginCase):
    def test_refusal_does_not_show_whether_the_user_exists(self):
        self.start(wamp_users=[ANN])
        for user in ("ann", "eve"):
            self.assertIsNone(self.log_in("ticket", user, "wrong", "staff"))
            self.assertIn("wrong user or ticket", self.refusal)

    def test_resumed_session_is_told_its_method(self):
        self.start({"realms": ["staff"]}, wamp_users=[ANN])
        client = self.log_in("ticket", "ann", "right", "staff", resumable=True)
        client.transport.lose()
        (session,) = self.node.core.hub.sessions.values()
        position = {"resume-session": wamp_id_of(session.id), "resume-token": client.welcome["resume_token"]}
        resumed = self.log_in("anonymous", realm="staff", resumable=True, **position)
        self.assertEqual((resumed.welcome["resumed"], resumed.welcome["authmethod"]), (True, "ticket"))


class ResultWithoutRoleTests(WampLoginCase):
    def is_accepted(self, result):
        procedures = {"authenticator": "app.decide", "authorizer": "app.may", "authorized_roles": ["user"]}
        (service,) = service_in("default")
        self.start(wamp_users=[service | {"authrole": "service"}], procedures=procedures)
        self.provide("app.decide", lambda *_: result)
        return self.log_in("ticket", "ann", "her ticket") is not None

    def test_empty_result_rejects_the_login(self):
        for result in ("", {}, {"role": ""}):
            self.assertFalse(self.is_accepted(result), result)

    def test_result_with_a_name_or_a_credential_needs_no_role(self):
        for result in ({"authid": "ann"}, {"ticket": "her ticket"}):
            self.assertTrue(self.is_accepted(result), result)


class RealmTests(WampLoginCase):
    def test_guest_does_not_reach_an_unlisted_realm_by_naming_none(self):
        self.start({"realms": ["public"]}, allow_anonymous=True)
        self.assertIsNone(self.log_in("anonymous", realm=""))

    def test_user_joins_an_unlisted_realm(self):
        self.start({"realms": ["public"]}, wamp_users=[ANN])
        self.assertIsNotNone(self.log_in("ticket", "ann", "right", "staff"))

    def test_token_without_a_user_joins_an_unlisted_realm(self):
        self.start({"realms": ["public"], "methods": ["ticket"]}, jwt=[JWT | {"guest_permissions": {}}])
        self.assertIsNotNone(self.log_in("ticket", proof=token("")))

    def test_webhook_may_assign_a_guest_to_an_unlisted_realm(self):
        self.start({"realms": ["public"]}, lambda request: {"user": "", "realm": "lobby"}, http=[WEBHOOK])
        self.assertEqual(self.log_in("anonymous", realm="").welcome["realm"], "lobby")


class OtherProtocolTests(WampLoginCase):
    def joins(self, realm):
        return self.node.start_login(realm=realm).connection.session is not None

    def test_crossbar_listener_keeps_all_guests_in_its_realms(self):
        self.start(
            {"realms": ["public"], "conventions": "crossbar"}, allow_anonymous=True, anonymous={"any_realm": True}
        )
        self.assertEqual([self.joins(realm) for realm in ("public", "staff", "")], [True, False, False])

    def test_listed_protocol_also_has_the_listeners_own_realm(self):
        self.start(allow_anonymous=True)
        self.reload_listener(("wamp", "websocket", "relay"), realms=["public"], conventions="crossbar")
        self.assertEqual([self.joins(realm) for realm in ("public", "staff", "")], [True, False, True])

    def test_listed_protocol_opens_no_realm_to_wamp(self):
        self.start(allow_anonymous=True)
        self.reload_listener(("wamp", "websocket", "relay"), realms=["public"], conventions="crossbar")
        self.assertIsNone(self.log_in("ticket", realm="default"))

    def test_standard_listener_restricts_only_wamp(self):
        self.start({"realms": ["public"]}, allow_anonymous=True, anonymous={"any_realm": True})
        self.assertTrue(self.joins("staff"))


class ReloadTests(WampLoginCase):
    def setUp(self):
        self.start(
            {"realms": ["public", "staff"]}, wamp_users=[ANN], allow_anonymous=True, anonymous={"permissions": {}}
        )

    def test_guest_of_a_removed_realm_is_closed(self):
        guest = self.log_in("anonymous", realm="staff")
        self.reload_listener(realms=["public"])
        self.assertFalse(self.is_open(guest))

    def test_other_sessions_stay_when_a_realm_is_removed(self):
        clients = [self.log_in("anonymous", realm="public"), self.log_in("ticket", "ann", "right", "staff")]
        self.reload_listener(realms=["public"])
        self.assertEqual([self.is_open(client) for client in clients], [True, True])

    def test_only_the_sessions_of_a_removed_method_are_closed(self):
        clients = [self.log_in(method, "ann", "right", "staff") for method in ("ticket", "wampcra")]
        self.reload_listener(methods=["wampcra"])
        self.assertEqual([self.is_open(client) for client in clients], [False, True])


class MalformedTokenTests(WampLoginCase):
    def test_refusal_names_the_form_of_the_ticket(self):
        self.start(jwt=[JWT])
        self.assertIsNone(self.log_in("ticket", proof="undefined"))
        self.assertIn("not a well-formed JSON Web Token", self.refusal)
