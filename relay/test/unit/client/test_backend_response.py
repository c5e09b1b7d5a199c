"""The back end's fast path for HTTP responses agrees with ``http.client``."""

import http.client
from io import BufferedReader, BytesIO
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.backend._response import Response

OK = b"HTTP/1.1 200 OK\r\n"
REST = b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"


def read(response_class, file):
    """Return all that a caller can see of the response in ``file``."""
    with response_class(SimpleNamespace(makefile=lambda mode: file), method="POST") as response:
        try:
            response.begin()
        except http.client.HTTPException as error:
            return repr(error)
        attributes = {name: str(value) for name, value in vars(response).items() if name != "fp"}
        return attributes, response.getheaders(), response.read(100), response.length, response.isclosed()


class ResponseTests(SynchronousTestCase):
    def assert_agrees(self, data, buffer_size=8192):
        expected = read(http.client.HTTPResponse, BytesIO(data))
        self.assertEqual(read(Response, BufferedReader(BytesIO(data), buffer_size)), expected, data)

    def test_ordinary_response_needs_no_parser(self):
        expected = read(http.client.HTTPResponse, BytesIO(OK + REST))
        self.patch(http.client, "parse_headers", None)
        self.assertEqual(read(Response, BufferedReader(BytesIO(OK + REST))), expected)

    def test_unusual_headers(self):
        for header in (
            b"Connection: keep-alive",
            b"connection: Close",
            b"Content-Length: 1",
            b"Content-Length: -1",
            b"Content-Length: " + b"9" * 5000,
            b"Folded: a\r\n b",
            b"Spaces:   a ",
            b"Latin: \xe9",
            b"\r\n".join([b"Many: a"] * 101),
        ):
            self.assert_agrees(OK + header + b"\r\n" + REST)

    def test_other_status_lines(self):
        for line in (b"HTTP/1.0 200 OK\r\n", b"HTTP/1.1 204 OK\r\n", b"HTTP/1.1 100 Continue\r\n\r\n" + OK):
            self.assert_agrees(line + REST)

    def test_chunks_override_the_length(self):
        self.assert_agrees(OK + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n")

    def test_body_without_a_length(self):
        self.assert_agrees(OK + b"Server: proxy\r\n\r\n{}")

    def test_response_that_arrives_in_parts(self):
        for size in range(1, len(OK + REST)):
            self.assert_agrees(OK + REST, size)

    def test_truncated_response(self):
        for size in range(len(OK + REST)):
            self.assert_agrees((OK + REST)[:size])

    def test_fake_socket_that_cannot_peek(self):
        self.assertEqual(read(Response, BytesIO(OK + REST)), read(http.client.HTTPResponse, BytesIO(OK + REST)))
