"""Tests that HTTP body framing is independent of chunking and agrees with other parsers."""

from __future__ import annotations

import itertools

import httptools
from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.http.framing import (
    EXTENSION_BYTES_MAX,
    LINE_BYTES_MAX,
    BadFraming,
    ChunkedFraming,
    ContentLengthFraming,
    Framing,
)

NEXT_REQUEST = b"GET /next HTTP/1.1\r\n\r\n"


def split_body(framing: Framing, data: bytes, cuts: list[int]) -> tuple[bytes, bytes]:
    """Feed ``data`` split at ``cuts``, and return the body and the bytes after it."""
    body = []
    rest = []
    offsets = [0, *sorted(cut % (len(data) + 1) for cut in cuts), len(data)]
    for start, end in itertools.pairwise(offsets):
        piece = data[start:end]
        if not framing.done:
            content, piece = framing.split(piece)
            body.append(content)
        rest.append(piece)
    return b"".join(body), b"".join(rest)


def encode_chunks(pieces: list[bytes], extension: bytes = b"", trailers: bytes = b"") -> bytes:
    chunks = [b"%x%b\r\n%b\r\n" % (len(piece), extension, piece) for piece in pieces]
    return b"".join(chunks) + b"0\r\n" + trailers + b"\r\n"


class ReferenceParser:
    """Parses a chunked body with httptools, as the reference implementation."""

    def __init__(self) -> None:
        self.body = b""
        self.done = False
        self.parser = httptools.HttpRequestParser(self)
        # RFC 9112 allows whitespace before an extension, but llhttp needs to be told.
        self.parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)
        self.parser.feed_data(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n")

    def on_body(self, data: bytes) -> None:
        self.body += data

    def on_message_complete(self) -> None:
        self.done = True


CUTS = st.lists(st.integers(0, 10_000), max_size=8)


class FramingTests(SynchronousTestCase):
    @given(st.binary(max_size=50), CUTS)
    def test_sized_body_is_independent_of_chunking(self, body, cuts):
        self.assertEqual(split_body(ContentLengthFraming(len(body)), body + NEXT_REQUEST, cuts), (body, NEXT_REQUEST))

    @settings(max_examples=300)
    @given(
        st.lists(st.binary(min_size=1, max_size=40), max_size=6),
        st.sampled_from([b"", b";a=b", b';quoted="x y"']),
        st.sampled_from([b"", b"X-Sum: 1\r\n", b"Authorization: late\r\nHost: other\r\n"]),
        CUTS,
    )
    def test_chunked_body_skips_extensions_and_trailers(self, pieces, extension, trailers, cuts):
        data = encode_chunks(pieces, extension, trailers)
        self.assertEqual(split_body(ChunkedFraming(), data + NEXT_REQUEST, cuts), (b"".join(pieces), NEXT_REQUEST))

    @settings(max_examples=500)
    @given(
        st.lists(
            st.sampled_from(
                [
                    b"0",
                    b"1",
                    b"5",
                    b"a",
                    b"F",
                    b"10",
                    b"\r\n",
                    b"\r",
                    b"\n",
                    b";",
                    b"x",
                    b" ",
                    b"\t",
                    b"-",
                    b"+",
                    b"0x",
                    b"hello",
                    b"X: y",
                    b":",
                    b'"',
                    b"\0",
                ]
            ),
            max_size=14,
        ).map(b"".join),
        CUTS,
    )
    @example(b"5\r\nhello\r\n0\r\n\r\n", [])
    @example(b"1\n\nx\r\n0\r\n\r\n", [])
    def test_accepted_bodies_match_llhttp(self, data, cuts):
        """Any difference would allow request smuggling."""
        framing = ChunkedFraming()
        try:
            body, rest = split_body(framing, data, cuts)
        except BadFraming:
            return
        if framing.done:
            reference = ReferenceParser()
            reference.parser.feed_data(data[: len(data) - len(rest)])
            self.assertEqual((reference.done, reference.body), (True, body))

    def test_rare_valid_size_lines_are_accepted(self):
        for line in (b"5 ;a=b", b"5\t; a = b", b"0" * 20 + b"5", b"5;signature=" + b"x" * 1000):
            data = line + b"\r\nhello\r\n" + b"0" * 20 + b" ;last\r\n\r\n" + NEXT_REQUEST
            for cuts in ([], list(range(len(data)))):
                self.assertEqual(split_body(ChunkedFraming(), data, cuts), (b"hello", NEXT_REQUEST))

    def test_long_body_may_sign_each_chunk(self):
        pieces = [bytes(1000)] * 500
        data = encode_chunks(pieces, b";chunk-signature=" + b"f" * 64)
        self.assertEqual(split_body(ChunkedFraming(), data, []), (b"".join(pieces), b""))

    def test_leading_zeros_count_as_extensions(self):
        chunk = b"0" * 200 + b"1\r\ny\r\n"
        self.assertRaises(BadFraming, ChunkedFraming().split, chunk * 100)

    def test_large_chunk_does_not_pay_for_later_extensions(self):
        data = encode_chunks([bytes(100_000), *[b"y"] * 100], b";" + b"x" * 200)
        self.assertRaises(BadFraming, ChunkedFraming().split, data)

    def test_malformed_chunk_lines_are_refused(self):
        """Other servers have accepted these lines."""
        for data in (
            b"0x5\r\nhello\r\n",
            b"+5\r\nhello\r\n",
            b"-5\r\n",
            b" 5\r\nhello\r\n",
            b"5 \r\nhello\r\n",
            b"5_0\r\n",
            b"\r\n5\r\nhello\r\n",
            b"5\nhello\r\n",
            b"5\r\nhello!\r\n",
            b"5\r\nhello0\r\n\r\n",
            b"5;\n0\r\n\r\n",
            b"fffffffffffffffff\r\n",
            b"\r\n",
            b"0\r\nno trailer\r\n\r\n",
            b"0\r\n X: folded\r\n\r\n",
            b"5\rhello",
        ):
            for cuts in ([], list(range(len(data)))):
                with self.assertRaises(BadFraming, msg=str(data)):
                    split_body(ChunkedFraming(), data, cuts)

    def test_extensions_and_trailers_are_limited(self):
        """Extensions and trailers have limits, on one line and together (CVE-2023-39326)."""
        self.assertRaises(BadFraming, ChunkedFraming().split, b"5;" + b"x" * LINE_BYTES_MAX)
        chunk = b"1;" + b"x" * 200 + b"\r\ny\r\n"
        self.assertRaises(BadFraming, ChunkedFraming().split, chunk * (EXTENSION_BYTES_MAX // 200 + 1))
        self.assertRaises(BadFraming, ChunkedFraming().split, b"0\r\n" + b"X: y\r\n" * EXTENSION_BYTES_MAX)
        self.assertRaises(BadFraming, ChunkedFraming().split, b"0\r\nX: " + b"y" * (EXTENSION_BYTES_MAX + 1))
