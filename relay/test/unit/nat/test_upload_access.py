"""Tests for access control on HTTP uploads to the file store."""

import base64

from relay.http.site import Site
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.listener import ListenerHarness
from relay.test.support.fixtures.uploads import UploadCase


class UploadAccessTests(UploadCase):
    def request(self, method, path, credential, approved=True):
        """Send a request, and return its status and the queries that the authorizer received."""
        self.talk.transport.feed(
            f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {credential}\r\n"
            "Tus-Resumable: 1.0.0\r\nUpload-Length: 0\r\nContent-Length: 0\r\n"
            f"Upload-Metadata: to {base64.b64encode(b'bob').decode()},name YQ==\r\n\r\n".encode()
        )
        queries = self.authorizer.answer(approved)
        return self.talk.status(b""), queries

    def test_authorizer_decides_about_the_recipient(self):
        queries = [("bob", "call", {"user": "bob"})]
        self.assertEqual(self.request("POST", "/files", token("ann"), approved=False), (403, queries))
        self.assertEqual(self.store.files, {})
        self.assertEqual(self.request("POST", "/files", token("ann")), (201, queries))
        self.assertEqual([file.record.to for file in self.store.files.values()], ["bob"])

    def test_subscription_token_is_not_a_login(self):
        self.assertEqual(self.request("POST", "/files", token("ann", channel="chat.1")), (401, []))
        self.request("POST", "/files", token("ann"))
        (stored,) = self.store.files
        for method in ("GET", "DELETE"):
            self.assertEqual(self.request(method, f"/files/{stored}", token("bob", channel="chat.1"))[0], 401)
        self.assertEqual(self.request("DELETE", f"/files/{stored}", token("bob"))[0], 204)

    def test_token_without_a_realm_gets_the_listeners(self):
        self.request("POST", "/files", token("ann"))
        (stored,) = self.store.files
        for realm, status in (("acme", b"404"), ("default", b"204")):
            transport = ListenerHarness("http", site=Site(self.routes), realm=realm).connect()
            transport.feed(
                f"DELETE /files/{stored} HTTP/1.1\r\nHost: localhost\r\nTus-Resumable: 1.0.0\r\n"
                f"Authorization: Bearer {token('bob')}\r\n\r\n".encode()
            )
            self.assertEqual(transport.take().split()[1], status)
