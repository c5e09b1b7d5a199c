"""Tests that a login cookie ends with the credential from which it was derived."""

from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT, WEBHOOK
from relay.test.support.fixtures.wamp_logins import WampLoginCase, service_in

COOKIES = {"cookie": {}}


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

    def test_token_that_a_procedure_checks(self):
        self.start(COOKIES, wamp_users=service_in("default"), procedures={"authenticator": "app.decide"})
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
