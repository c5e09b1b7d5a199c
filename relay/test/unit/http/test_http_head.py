"""Tests for HTTP request header validation, including input that has misled other servers."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.http.head import CHUNKED, ParsedHead, read
from relay.http.message import HttpError

HOST = b"Host: relay.example\r\n"


def head(first: bytes = b"GET / HTTP/1.1", fields: bytes = b"", host: bytes = HOST) -> ParsedHead:
    """The head of one request."""
    return read(first + b"\r\n" + host + fields + b"\r\n")


class HeadTests(SynchronousTestCase):
    """What is read, and what is refused."""

    def refusal(self, first: bytes = b"GET / HTTP/1.1", fields: bytes = b"", host: bytes = HOST) -> int:
        """The status that a request is refused with."""
        with self.assertRaises(HttpError) as caught:
            head(first, fields, host)
        refused: HttpError = caught.exception
        self.assertGreater(len(refused.message), 20)
        return refused.status

    def test_method_target_and_headers_are_parsed(self):
        """Method, target and headers, in order, with names in lower case and no white space around values."""
        found = head(b"POST /a/b?c=d&e HTTP/1.1", b"X-One: 1 \t\r\nx-one:2\r\nContent-Length: 12 \r\n")
        self.assertEqual((found.method, found.path, found.query, found.length), ("POST", "/a/b", "c=d&e", 12))
        self.assertEqual(
            found.headers,
            [(b"host", b"relay.example"), (b"x-one", b"1"), (b"x-one", b"2"), (b"content-length", b"12")],
        )
        self.assertTrue(found.keep_alive)

    def test_only_http_1_versions_are_accepted(self):
        """HTTP/1.1 and 1.0; not what claims to be another, and not a line without a version."""
        self.assertTrue(head(b"GET / HTTP/1.0").old)
        for first in (b"GET / HTTP/0.9", b"GET / HTTP/2.0", b"GET /"):
            self.assertEqual(self.refusal(first), 505, first)
        for first in (
            b"GET / HTTP/1.2",
            b"GET / HTTP/11",
            b"PRI * HTTP/2.0",
            b"GET / HTTP/1.1 x",
            b"GET / http/1.1",
            b" GET / HTTP/1.1",
        ):
            self.assertIn(self.refusal(first), (400, 501), first)

    def test_unknown_method_is_rejected(self):
        """A method that nobody knows is said to be that; methods are upper case."""
        for first in (b"FETCH / HTTP/1.1", b"get / HTTP/1.1"):
            self.assertEqual(self.refusal(first), 501)

    def test_exactly_one_host_header_is_required(self):
        """Exactly one Host that names a host; HTTP/1.0 may do without."""
        for host in (
            b"",
            HOST * 2,
            HOST + b"host: other\r\n",
            b"Host: a b\r\n",
            b"Host: a/b\r\n",
            b"Host: u@a\r\n",
            b"Host: a,b\r\n",
            b"Host: a:port\r\n",
            b"Host: [::1\r\n",
            b"Host: \xc3\xbc\r\n",
        ):
            self.assertEqual(self.refusal(host=host), 400, host)
        for value in (b"", b"a", b"a.b:80", b"[::1]:8080", b"127.0.0.1", b"a_b.example."):
            self.assertEqual(head(host=b"Host: " + value + b"\r\n").headers, [(b"host", value)])
        self.assertEqual(head(b"GET / HTTP/1.0", host=b"").headers, [])
        self.assertEqual(self.refusal(b"GET / HTTP/1.0", host=HOST * 2), 400)

    def test_absolute_url_overrides_host_header(self):
        """A URL as target, as proxies send it: its host counts, whatever the Host header says."""
        for target, path, host in (
            (b"http://a.example/x?y", "/x", b"a.example"),
            (b"HTTPS://a.example:8443", "/", b"a.example:8443"),
            (b"http://a.example?y", "/", b"a.example"),
        ):
            found = head(b"GET " + target + b" HTTP/1.1")
            self.assertEqual((found.path, found.headers), (path, [(b"host", host)]))
        for target in (
            b"http://u:p@a.example/",
            b"http:///x",
            b"ftp://a/",
            b"a.example/",
            b"*",
            b"/x#y",
            b"http://a/#",
        ):
            self.assertEqual(self.refusal(b"GET " + target + b" HTTP/1.1"), 400, target)

    def test_asterisk_and_authority_targets_need_their_method(self):
        """``*`` is for OPTIONS, a host and port for CONNECT."""
        self.assertEqual(head(b"OPTIONS * HTTP/1.1").path, "*")
        self.assertEqual(head(b"CONNECT a.example:443 HTTP/1.1").target, "a.example:443")
        for target in (b"/", b"a.example", b"http://a.example/"):
            self.assertEqual(self.refusal(b"CONNECT " + target + b" HTTP/1.1"), 400, target)

    def test_ambiguous_body_length_is_rejected(self):
        """Where the body ends must be clear to everybody on the way (RFC 9112 section 6.3): the smuggling cases."""
        self.assertEqual(head(fields=b"Transfer-Encoding: Chunked\r\n").length, CHUNKED)
        for fields, statuses in (
            (b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n", (400,)),
            (b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n", (400,)),
            (b"Content-Length: 5\r\nContent-Length: 5\r\n", (400,)),
            (b"Content-Length: 5, 5\r\n", (400,)),
            (b"Content-Length: +5\r\n", (400,)),
            (b"Content-Length: 0x5\r\n", (400,)),
            (b"Content-Length: 5_0\r\n", (400,)),
            (b"Content-Length: \r\n", (400,)),
            (b"Content-Length: 99999999999999999999\r\n", (400,)),
            (b"Content-Length : 5\r\n", (400,)),
            (b"Content-Length\x0b: 5\r\n", (400,)),
            (b"Transfer-Encoding: gzip, chunked\r\n", (501,)),
            (b"Transfer-Encoding: chunked, chunked\r\n", (400, 501)),
            (b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", (400, 501)),
            (b"Transfer-Encoding: identity\r\n", (400, 501)),
            (b"Transfer-Encoding: xchunked\r\n", (400, 501)),
            (b'Transfer-Encoding: "chunked"\r\n', (400, 501)),
            (b"Transfer-Encoding: \x0bchunked\r\n", (400,)),
            (b"Transfer-Encoding:\r\n chunked\r\n", (400,)),
            (b"Transfer-Encoding\r\n : chunked\r\n", (400,)),
            (b"X: y\r\rTransfer-Encoding: chunked\r\n", (400,)),
            (b"X: y\nTransfer-Encoding: chunked\r\n", (400,)),
            (b"X: y\0Transfer-Encoding: chunked\r\n", (400,)),
        ):
            self.assertIn(self.refusal(b"POST / HTTP/1.1", fields), statuses, fields)
        self.assertEqual(self.refusal(b"POST / HTTP/1.0", b"Transfer-Encoding: chunked\r\n"), 400)

    def test_unknown_upgrade_does_not_hide_body(self):
        """An upgrade that nobody here knows does not hide the body (httptools issue 124: Java's clients send h2c)."""
        found = head(fields=b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nContent-Length: 5\r\n")
        self.assertEqual((found.length, found.keep_alive), (5, True))

    def test_keep_alive_follows_version_and_headers(self):
        """The connection goes on unless one side says otherwise; in HTTP/1.0 only when the client wants it."""
        for first, fields, keep in (
            (b"GET / HTTP/1.1", b"Connection: close\r\n", False),
            (b"GET / HTTP/1.1", b"Connection: TE, Close\r\n", False),
            (b"GET / HTTP/1.1", b"Connection: keep-alive\r\nConnection: close\r\n", False),
            (b"GET / HTTP/1.0", b"", False),
            (b"GET / HTTP/1.0", b"Connection: Keep-Alive\r\n", True),
        ):
            self.assertEqual(head(first, fields).keep_alive, keep, fields)

    def test_only_100_continue_is_accepted(self):
        """ "100-continue" is met where there is a body to wait for; nothing else is."""
        self.assertTrue(head(fields=b"Expect: 100-Continue\r\nContent-Length: 5\r\n").expects)
        self.assertFalse(head(fields=b"Expect: 100-continue\r\n").expects)
        self.assertFalse(head(b"POST / HTTP/1.0", b"Expect: 100-continue\r\nContent-Length: 5\r\n").expects)
        self.assertEqual(self.refusal(fields=b"Expect: the worst\r\n"), 417)

    @settings(max_examples=400, deadline=None)
    @given(
        st.sampled_from([b"GET / HTTP/1.1", b"POST /x HTTP/1.0", b"OPTIONS * HTTP/1.1", b"CONNECT a:1 HTTP/1.1"])
        | st.binary(max_size=30),
        st.lists(
            st.tuples(
                st.sampled_from([b"Host", b"Content-Length", b"Transfer-Encoding", b"Connection", b"Upgrade", b"X"])
                | st.binary(max_size=5),
                st.sampled_from([b"a", b"5", b"chunked", b"upgrade", b"close"]) | st.binary(max_size=8),
            ),
            max_size=6,
        ),
    )
    def test_garbage_is_parsed_or_refused(self, first, fields):
        """Any head is read or refused with a 4xx or 5xx, and nothing else is raised."""
        data = b"\r\n".join([first, *(name + b": " + value for name, value in fields)])
        data = data.split(b"\r\n\r\n")[0] + b"\r\n\r\n"
        try:
            found = read(data)
        except HttpError as refused:
            self.assertIn(refused.status, (400, 417, 501, 505))
        else:
            named = dict(found.headers)
            self.assertEqual(found.length == CHUNKED, b"transfer-encoding" in named)
            self.assertFalse(b"transfer-encoding" in named and b"content-length" in named)
