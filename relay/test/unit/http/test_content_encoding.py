"""Tests compressed request bodies."""

import gzip
import zlib

from twisted.trial.unittest import SynchronousTestCase

from relay.http.message import Response, RouteLimits
from relay.http.site import Route
from relay.test.support.fixtures.http import HttpConversation


async def echo_buffered(request):
    data = request.read_nowait()
    return Response(await request.read() if data is None else data)


async def echo_streamed(request):
    return Response(b"".join([piece async for piece in request]))


class ContentEncodingTests(SynchronousTestCase):
    def post(self, coding, body, handler=echo_buffered):
        conversation = HttpConversation(Route("POST", "/", handler, RouteLimits(1000)))
        head = f"POST / HTTP/1.1\r\nHost: h\r\nContent-Encoding: {coding}\r\nContent-Length: {len(body)}\r\n\r\n"
        (answer,) = conversation.ask(head.encode() + body)
        return answer

    def test_body_is_decompressed(self):
        for coding, compress in (("gzip", gzip.compress), ("Deflate", zlib.compress), ("identity", bytes)):
            self.assertEqual(self.post(coding, compress(b"a" * 1000)).body, b"a" * 1000)

    def test_limit_applies_after_decompression(self):
        self.assertEqual(self.post("gzip", gzip.compress(b"a" * 1001)).status, 413)

    def test_damaged_body(self):
        for body in (b"plain", gzip.compress(b"abc")[:-4], gzip.compress(b"abc") + b"x"):
            self.assertEqual(self.post("gzip", body).status, 400)

    def test_compressed_data_is_never_passed_on(self):
        self.assertEqual(self.post("br", b"x").status, 415)
        self.assertEqual(self.post("gzip", gzip.compress(b"x"), echo_streamed).status, 415)
