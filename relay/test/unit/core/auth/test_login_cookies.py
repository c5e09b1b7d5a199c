"""Tests that a login cookie ends with the credential from which it was derived."""

from relay.config.auth import EVERYTHING
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.dialects.challenge_auth import AuthChallenge, cra_signature
from relay.test.support.fixtures import wamp_logins
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT, WEBHOOK
from relay.test.support.fixtures.wamp_logins import WampLoginCase, service_in
from relay.test.support.samples.wamp_codes import ERROR, GOODBYE, REGISTER, REGISTERED
from relay.test.support.settings import ALL_PERMISSIONS

COOKIES = {"cookie": {}}
ROLES = [{"name": "staff", "permissions": ALL_PERMISSIONS}]


class ChallengingPlugin:
    """Checks one user's secret by WAMP-CRA, and recognizes anybody else without asking."""

    name = "challenging"

    def __init__(self, challenged_user="ann", answer=None):
        self.challenged_user = challenged_user
        self.answer = answer or cra_signature("a secret", "a nonce")

    async def authenticate(self, hello, peer):
        if hello.user == self.challenged_user:
            signature = await peer.challenge(AuthChallenge("wampcra", {"challenge": "a nonce"}))
            if str(signature) != self.answer:
                return None
        return Identity(
            realm="default", user=hello.user, permissions=Permissions(EVERYTHING, hello.user), method="plugin"
        )


class RememberedLoginTests(WampLoginCase):
    def start_with_webhook(self):
        self.start(COOKIES, lambda request: {"user": "ann"}, http=[WEBHOOK])

    def test_password_that_a_webhook_checks(self):
        self.start_with_webhook()
        self.assertIsNotNone(self.come_back(self.log_in("ticket", "ann", "a password")))

    def test_token_that_a_webhook_checks(self):
        self.start_with_webhook()
        self.assertIsNone(self.come_back(self.log_in("ticket", "ann", token("ann"))))

    def test_client_that_a_webhook_recognizes_without_a_password(self):
        self.start_with_webhook()
        for method in ("ticket", "wampcra", "anonymous"):
            self.assertIsNone(self.come_back(self.log_in(method, "ann")), method)

    def test_secret_that_a_plugin_checks_by_a_challenge(self):
        self.start(COOKIES, plugins=[ChallengingPlugin()])
        self.assertIsNotNone(self.come_back(self.log_in("wampcra", "ann", "a secret")))

    def test_client_that_a_plugin_recognizes_without_a_challenge(self):
        self.start(COOKIES, plugins=[ChallengingPlugin()])
        for method in ("ticket", "wampcra", "anonymous"):
            self.assertIsNone(self.come_back(self.log_in(method, "bob")), method)

    def test_wrong_answer_to_another_plugins_challenge(self):
        self.start(COOKIES, plugins=[ChallengingPlugin(), ChallengingPlugin(challenged_user="")])
        self.assertIsNone(self.come_back(self.log_in("wampcra", "ann", "wrong")))

    def test_token_as_the_answer_to_a_plugins_challenge(self):
        self.patch(wamp_logins, "cra_signature", lambda secret, challenge: secret)
        answer = token("ann")
        self.start(COOKIES, plugins=[ChallengingPlugin(answer=answer)])
        self.assertIsNone(self.come_back(self.log_in("wampcra", "ann", answer)))

    def test_token_that_a_procedure_checks(self):
        self.start(
            COOKIES, wamp_users=service_in("default"), procedures={"authenticator": "app.decide", "roles": ROLES}
        )
        self.provide("app.decide", lambda *_: "staff")
        self.assertIsNone(self.come_back(self.log_in("ticket", "ann", token("ann"))))

    def test_token_of_an_issuer_named_cookie(self):
        self.start(COOKIES, jwt=[JWT | {"name": "cookie"}])
        self.assertIsNone(self.come_back(self.log_in("ticket", proof=token("ann"))))

    def test_configured_ticket_that_looks_like_a_token(self):
        ticket = token("ann")
        self.start(COOKIES, wamp_users=[{"name": "ann", "ticket": ticket}])
        self.assertIsNotNone(self.come_back(self.log_in("ticket", "ann", ticket)))

    def test_guest_with_a_name(self):
        self.start(COOKIES, allow_anonymous=True)
        self.assertIsNone(self.come_back(self.log_in("ticket", "ann")))


class CookieLimitTests(WampLoginCase):
    def setUp(self):
        self.start(COOKIES, wamp_users=[{"name": name, "ticket": "right"} for name in ("ann", "bob")])
        self.ann = self.log_in("ticket", "ann", "right")

    def test_cookie_does_not_answer_a_login_as_another_user(self):
        self.assertIsNone(self.log_in("cookie", "bob", cookie=self.ann.cookie))

    def test_cookie_does_not_answer_a_login_to_another_realm(self):
        self.assertIsNone(self.come_back(self.ann, realm="tenant"))

    def test_logout_ends_the_cookie(self):
        self.cookies.log_out(*self.node.core.hub.realms["default"].users["ann"])
        self.assertIsNone(self.come_back(self.ann))

    def test_oldest_cookie_makes_room_for_a_new_one(self):
        self.cookies._identities.size_max = 1
        self.log_in("ticket", "bob", "right")
        self.assertIsNone(self.come_back(self.ann))


class AuthProcedureTests(WampLoginCase):
    def test_cookie_does_not_suffice_to_provide_the_authenticator(self):
        users = [{"name": "ann", "ticket": "right", "permissions": ALL_PERMISSIONS}]
        self.start(COOKIES, wamp_users=users, procedures={"authenticator": "app.decide"})
        ann = self.log_in("ticket", "ann", "right")

        refusal = self.come_back(ann).ask(REGISTER, {}, "app.decide")
        self.assertEqual((refusal[0], refusal[4]), (ERROR, "wamp.error.not_authorized"))
        self.assertEqual(ann.ask(REGISTER, {}, "app.decide")[0], REGISTERED)


class ListenerTests(WampLoginCase):
    def test_cookie_is_unknown_on_another_listener(self):
        """Browsers send a cookie to every port of its host."""
        self.start(COOKIES, wamp_users=[{"name": "ann", "ticket": "right"}])
        ann = self.log_in("ticket", "ann", "right")
        first_door = self.node.door
        self.node.door = self.add_listener("other", **COOKIES)
        self.assertIsNone(self.come_back(ann))
        self.node.door = first_door
        self.assertIsNotNone(self.come_back(ann))


class EndedLoginTests(WampLoginCase):
    def setUp(self):
        self.entries = [{"method": method, "procedure": "app.decide"} for method in ("ticket", "wampcra")]
        self.start(
            COOKIES, wamp_users=service_in("default"), procedures={"authenticators": self.entries, "roles": ROLES}
        )
        self.provide("app.decide", lambda *_: {"role": "staff", "secret": "right"})
        self.ann = self.log_in("ticket", "ann", "right")
        self.bob = self.log_in("wampcra", "bob", "right")

    def valid_cookies(self):
        return [self.come_back(client) is not None for client in (self.ann, self.bob)]

    def test_refresh_of_a_user(self):
        self.node.ask("session.refresh", user="ann")
        self.assertEqual(self.valid_cookies(), [False, True])

    def test_refresh_of_a_user_who_is_not_connected(self):
        self.ann.send(GOODBYE, {}, "wamp.close.normal")
        self.assertEqual(self.node.ask("session.refresh", user="ann").sessions, 0)
        self.assertEqual(self.valid_cookies(), [False, True])

    def test_refresh_of_one_session_spares_the_users_other_login(self):
        (session,) = self.node.core.hub.realms["default"].users["ann"]
        other_browser = self.log_in("ticket", "ann", "right")
        self.node.ask("session.refresh", session=session.id)
        self.assertIsNone(self.come_back(self.ann))
        self.assertIsNotNone(self.come_back(other_browser))

    def test_refresh_of_everybody(self):
        self.node.ask("session.refresh", everybody=True)
        self.assertEqual(self.valid_cookies(), [False, False])

    def test_refresh_in_another_realm(self):
        self.successResultOf(self.node.dispatcher.execute_by_name("session.refresh", {"user": "ann"}, "tenant"))
        self.assertEqual(self.valid_cookies(), [True, True])

    def test_removed_authenticator(self):
        self.node.reconfigure(procedures={"authenticators": self.entries[1:], "roles": ROLES})
        self.assertEqual(self.valid_cookies(), [False, True])
        self.assertEqual([self.is_open(self.ann), self.is_open(self.bob)], [False, True])

    def test_replaced_authenticator(self):
        self.entries[0]["procedure"] = "app.other"
        self.node.reconfigure(procedures={"authenticators": self.entries, "roles": ROLES})
        self.assertEqual(self.valid_cookies(), [False, True])
        self.assertTrue(self.is_open(self.ann))

    def test_authenticator_moved_to_another_realm(self):
        self.entries[0]["realm"] = "tenant"
        self.node.reconfigure(procedures={"authenticators": self.entries, "roles": ROLES})
        self.assertEqual(self.valid_cookies(), [False, True])

    def test_same_authenticator_in_the_short_form(self):
        self.node.reconfigure(procedures={"authenticator": "app.decide", "roles": ROLES})
        self.assertEqual(self.valid_cookies(), [True, True])

    def test_method_that_the_listener_no_longer_accepts(self):
        self.reload_listener(methods=["wampcra"], **COOKIES)
        self.assertEqual(self.valid_cookies(), [False, True])

    def test_value_from_before_the_cookie_was_renamed(self):
        self.reload_listener(cookie={"name": "login"})
        self.assertIsNone(self.log_in("cookie", cookie=self.ann.cookie.replace("cbtid=", "login=")))
        self.assertIsNotNone(self.come_back(self.log_in("ticket", "ann", "right")))

    def test_name_in_a_value_cannot_be_changed_or_removed(self):
        self.reload_listener(cookie={"name": "login"})
        renamed = self.ann.cookie.replace("cbtid", "login")
        for cookie in (renamed, renamed.removesuffix(".login")):
            self.assertIsNone(self.log_in("cookie", cookie=cookie), cookie)
