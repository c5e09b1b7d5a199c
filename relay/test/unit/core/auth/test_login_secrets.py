"""Tests that a client's credentials reach nobody but the authenticator that has to check them."""

from relay.test.support.fixtures.logins import WEBHOOK
from relay.test.support.fixtures.wamp_logins import WampLoginCase, service_in


class QuotedTicketTests(WampLoginCase):
    def refusal_for(self, ticket, template):
        def authenticate(realm, authid, details):
            raise ValueError(template.format(details["ticket"]))

        self.start(wamp_users=service_in("default"), procedures={"authenticator": "app.decide"})
        self.provide("app.decide", authenticate)
        self.log_in("ticket", "ann", ticket)
        return self.refusal

    def test_ticket_is_masked(self):
        self.assertEqual(self.refusal_for("corect horse", "{} is wrong"), "******** is wrong")

    def test_short_ticket_is_masked_only_in_quotation_marks(self):
        self.assertEqual(self.refusal_for("wrong", "'{}' is wrong"), "'********' is wrong")

    def test_password_in_the_refusal_of_a_webhook_is_masked(self):
        self.start(view=lambda request: None, http=[WEBHOOK])
        self.node.application.respond = lambda result: self.node.application.answer(401, b"corect horse is wrong")
        self.log_in("ticket", "ann", "corect horse")
        self.assertEqual(self.refusal, "******** is wrong")


class ForwardedCookieTests(WampLoginCase):
    def headers_for(self, cookie, **entry):
        procedures = {"authenticators": [{"method": "ticket", "procedure": "app.decide", **entry}]}
        self.start({"cookie": {}}, wamp_users=service_in("default"), procedures=procedures)
        self.provide("app.decide", lambda *_: "staff")
        self.log_in("ticket", "ann", "right", cookie=cookie)
        ((_, _, details),) = self.calls
        return details["transport"]["http_headers_received"]

    def test_tenants_procedure_gets_only_the_applications_cookies(self):
        self.assertEqual(self.headers_for("cbtid=1; theme=dark; cbtid=2; lang=en"), {"cookie": "theme=dark; lang=en"})

    def test_header_is_left_out_if_nothing_remains(self):
        self.assertEqual(self.headers_for("cbtid=1"), {})

    def test_procedure_that_decides_about_all_realms_gets_all_cookies(self):
        self.assertEqual(self.headers_for("cbtid=1", realm="default"), {"cookie": "cbtid=1"})
