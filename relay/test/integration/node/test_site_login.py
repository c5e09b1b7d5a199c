"""Tests for an ``AdminResource`` that accepts the login of the application's site."""

import json

from twisted.internet import reactor
from twisted.web.client import Agent, readBody
from twisted.web.http_headers import Headers
from twisted.web.resource import Resource
from twisted.web.server import Site

from relay.admin import AdminResource
from relay.errors import ConfigError
from relay.test.support.fixtures.embedded import EmbeddedCase

PUBLISH = "api/v1/publish/news"


class SiteLoginTests(EmbeddedCase):
    def setUp(self):
        self.start()
        root = Resource()
        root.putChild(b"keys", AdminResource(self.service))
        root.putChild(b"tenant", AdminResource(self.service, user="tom", role="admin", realm="other"))
        for role in ("read", "publish", "operate"):
            root.putChild(role.encode(), AdminResource(self.service, user="ann", role=role))
        port = reactor.listenTCP(0, Site(root, timeout=None), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.origin = f"http://127.0.0.1:{port.getHost().port}"

    async def request(self, method, path, headers=None):
        sent = Headers({name: [value] for name, value in (headers or {}).items()})
        response = await Agent(reactor).request(method, f"{self.origin}/{path}".encode(), sent)
        self.body = await readBody(response)
        return response.code

    async def test_login_names_the_user_and_issues_no_key(self):
        self.assertEqual(await self.request(b"POST", "read/api/v1/login"), 200)
        self.assertEqual(
            json.loads(self.body), {"key": "", "who": "ann (site login)", "may": ["read"], "realm": "default"}
        )

    async def test_login_gets_no_ticket(self):
        self.assertEqual(await self.request(b"POST", "operate/api/v1/ticket"), 403)

    async def test_role_limits_the_operations(self):
        self.assertEqual(await self.request(b"POST", f"operate/{PUBLISH}"), 200)
        self.assertEqual(await self.request(b"POST", f"read/{PUBLISH}"), 403)

    async def test_role_limits_the_metrics_even_on_this_machine(self):
        self.assertEqual(await self.request(b"GET", "read/metrics"), 200)
        self.assertEqual(await self.request(b"GET", "publish/metrics"), 403)

    async def test_realm_limits_the_user(self):
        self.assertEqual(await self.request(b"GET", "tenant/metrics"), 403)

    async def test_resource_without_role_still_needs_a_key(self):
        await self.request(b"POST", f"operate/{PUBLISH}")
        self.assertEqual(await self.request(b"POST", f"keys/{PUBLISH}"), 401)

    async def test_page_of_the_site_is_accepted(self):
        headers = {"Origin": self.origin, "Sec-Fetch-Site": "same-origin"}
        self.assertEqual(await self.request(b"POST", f"operate/{PUBLISH}", headers), 200)

    async def test_pages_of_other_origins_are_refused(self):
        for headers in (
            {"Origin": "http://other.example"},
            {"Origin": "null"},
            {"Referer": "http://other.example/page"},
            {"Sec-Fetch-Site": "cross-site"},
            {"Sec-Fetch-Site": "same-site", "Origin": self.origin},
        ):
            self.assertEqual(await self.request(b"POST", f"operate/{PUBLISH}", headers), 403, headers)

    async def test_console_is_told_how_to_sign_in(self):
        for resource, line in (("read", b"SITE_LOGIN = true;"), ("keys", b"SITE_LOGIN = false;")):
            await self.request(b"GET", f"{resource}/console/api.js")
            self.assertIn(line, self.body)

    def test_incomplete_login_is_refused(self):
        for login in (
            {"user": "ann"},
            {"role": "read"},
            {"user": "ann", "role": "root"},
            {"user": b"a", "role": "read"},
        ):
            self.assertRaises(ConfigError, AdminResource, self.service, **login)
