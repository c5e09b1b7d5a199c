"""Tests for HTTP request header validation, including input that has misled other servers."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.http.head import CHUNKED, read
from relay.http.message import HttpError, ParsedHead

HOST = b"Host: relay.example\r\n"


def parse_head(request_line: bytes = b"GET / HTTP/1.1", fields: bytes = b"", host: bytes = HOST) -> ParsedHead:
    return read(request_line + b"\r\n" + host + fields + b"\r\n")


class HeadTests(SynchronousTestCase):
    def rejection_status(self, request_line: bytes = b"GET / HTTP/1.1", fields: bytes = b"", host: bytes = HOST) -> int:
        with self.assertRaises(HttpError) as caught:
            parse_head(request_line, fields, host)
        refused: HttpError = caught.exception
        self.assertGreater(len(refused.message), 20)
        return refused.status

    def test_method_target_and_headers_are_parsed(self):
        head = parse_head(b"POST /a/b?c=d&e HTTP/1.1", b"X-One: 1 \t\r\nx-one:2\r\nContent-Length: 12 \r\n")
        self.assertEqual((head.method, head.path, head.query, head.length), ("POST", "/a/b", "c=d&e", 12))
        self.assertEqual(
            head.headers,
            [(b"host", b"relay.example"), (b"x-one", b"1"), (b"x-one", b"2"), (b"content-length", b"12")],
        )
        self.assertTrue(head.keep_alive)

    def test_only_http_1_versions_are_accepted(self):
        self.assertTrue(parse_head(b"GET / HTTP/1.0").is_http_10)
        for request_line in (b"GET / HTTP/0.9", b"GET / HTTP/2.0", b"GET /"):
            self.assertEqual(self.rejection_status(request_line), 505, request_line)
        for request_line in (
            b"GET / HTTP/1.2",
            b"GET / HTTP/11",
            b"PRI * HTTP/2.0",
            b"GET / HTTP/1.1 x",
            b"GET / http/1.1",
            b" GET / HTTP/1.1",
        ):
            self.assertIn(self.rejection_status(request_line), (400, 501), request_line)

    def test_unknown_method_is_rejected(self):
        for request_line in (b"FETCH / HTTP/1.1", b"get / HTTP/1.1"):
            self.assertEqual(self.rejection_status(request_line), 501)

    def test_exactly_one_host_header_is_required(self):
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
            self.assertEqual(self.rejection_status(host=host), 400, host)

        for value in (b"", b"a", b"a.b:80", b"[::1]:8080", b"127.0.0.1", b"a_b.example."):
            self.assertEqual(parse_head(host=b"Host: " + value + b"\r\n").headers, [(b"host", value)])
        self.assertEqual(parse_head(b"GET / HTTP/1.0", host=b"").headers, [])
        self.assertEqual(self.rejection_status(b"GET / HTTP/1.0", host=HOST * 2), 400)

    def test_absolute_url_overrides_host_header(self):
        for target, path, host in (
            (b"http://a.example/x?y", "/x", b"a.example"),
            (b"HTTPS://a.example:8443", "/", b"a.example:8443"),
            (b"http://a.example?y", "/", b"a.example"),
        ):
            head = parse_head(b"GET " + target + b" HTTP/1.1")
            self.assertEqual((head.path, head.headers), (path, [(b"host", host)]))

        for target in (
            b"http://u:p@a.example/",
            b"http:///x",
            b"ftp://a/",
            b"a.example/",
            b"*",
            b"/x#y",
            b"http://a/#",
        ):
            self.assertEqual(self.rejection_status(b"GET " + target + b" HTTP/1.1"), 400, target)

    def test_asterisk_and_authority_targets_need_their_method(self):
        self.assertEqual(parse_head(b"OPTIONS * HTTP/1.1").path, "*")
        self.assertEqual(parse_head(b"CONNECT a.example:443 HTTP/1.1").target, "a.example:443")
        for target in (b"/", b"a.example", b"http://a.example/"):
            self.assertEqual(self.rejection_status(b"CONNECT " + target + b" HTTP/1.1"), 400, target)

    def test_ambiguous_body_length_is_rejected(self):
        """These are the request smuggling cases of RFC 9112 section 6.3."""
        self.assertEqual(parse_head(fields=b"Transfer-Encoding: Chunked\r\n").length, CHUNKED)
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
            self.assertIn(self.rejection_status(b"POST / HTTP/1.1", fields), statuses, fields)
        self.assertEqual(self.rejection_status(b"POST / HTTP/1.0", b"Transfer-Encoding: chunked\r\n"), 400)

    def test_unknown_upgrade_does_not_hide_body(self):
        """Java's client offers h2c, and httptools then skips the body (httptools issue 124)."""
        head = parse_head(fields=b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nContent-Length: 5\r\n")
        self.assertEqual((head.length, head.keep_alive), (5, True))

    def test_keep_alive_follows_version_and_headers(self):
        for request_line, fields, keep in (
            (b"GET / HTTP/1.1", b"Connection: close\r\n", False),
            (b"GET / HTTP/1.1", b"Connection: TE, Close\r\n", False),
            (b"GET / HTTP/1.1", b"Connection: keep-alive\r\nConnection: close\r\n", False),
            (b"GET / HTTP/1.0", b"", False),
            (b"GET / HTTP/1.0", b"Connection: Keep-Alive\r\n", True),
        ):
            self.assertEqual(parse_head(request_line, fields).keep_alive, keep, fields)

    def test_only_100_continue_is_accepted(self):
        self.assertTrue(parse_head(fields=b"Expect: 100-Continue\r\nContent-Length: 5\r\n").expects_continue)
        self.assertFalse(parse_head(fields=b"Expect: 100-continue\r\n").expects_continue)
        self.assertFalse(
            parse_head(b"POST / HTTP/1.0", b"Expect: 100-continue\r\nContent-Length: 5\r\n").expects_continue
        )
        self.assertEqual(self.rejection_status(fields=b"Expect: the worst\r\n"), 417)

    @settings(max_examples=400)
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
    def test_garbage_is_parsed_or_refused(self, request_line, fields):
        data = b"\r\n".join([request_line, *(name + b": " + value for name, value in fields)])
        data = data.split(b"\r\n\r\n")[0] + b"\r\n\r\n"
        try:
            head = read(data)
        except HttpError as refused:
            self.assertIn(refused.status, (400, 417, 501, 505))
        else:
            headers = dict(head.headers)
            self.assertEqual(head.length == CHUNKED, b"transfer-encoding" in headers)
            self.assertFalse(b"transfer-encoding" in headers and b"content-length" in headers)
