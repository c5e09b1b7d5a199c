"""Tests for transfer filters: round trips, ordering, decompression bombs, corruption and custom filters."""

from __future__ import annotations

import gzip
import tracemalloc
import zlib
from compression import zstd

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import TestCase

from relay.errors import FilterError
from relay.test.support.strategies import runs
from relay.wire import filters, kinds
from relay.wire.filters import unwrap, wrap

BUILT_IN = (kinds.GZIP, kinds.ZSTD, kinds.CRC32C, kinds.MD5)


class Backwards:
    """A custom filter that reverses the body."""

    name = "backwards"
    number = 64

    def wrap(self, body: bytes) -> bytes:
        return body[::-1]

    def unwrap(self, body: bytes, bytes_max: int) -> bytes:
        return body[::-1]


class FilterTests(TestCase):
    @given(st.binary(max_size=300), st.lists(st.sampled_from(BUILT_IN), max_size=8))
    @runs(150)
    def test_what_was_wrapped_comes_back(self, body: bytes, numbers: list[int]) -> None:
        self.assertEqual(unwrap(wrap(body, numbers), numbers, 1000, 10_000), body)

    @given(st.binary(max_size=100), st.lists(st.sampled_from(BUILT_IN), min_size=1, max_size=3), st.data())
    @runs(200)
    def test_damage_is_a_filter_error_and_nothing_else(
        self, body: bytes, numbers: list[int], data: st.DataObject
    ) -> None:
        """Some bytes of the gzip header can change without affecting the body."""
        wrapped = bytearray(wrap(body, numbers))
        wrapped[data.draw(st.integers(0, len(wrapped) - 1))] ^= data.draw(st.integers(1, 255))
        try:
            unwrapped = unwrap(bytes(wrapped), numbers, 1000, 10_000)
        except FilterError:
            return
        if numbers[0] != kinds.ZSTD:  # zstd writes no checksum unless asked to
            self.assertEqual(unwrapped, body)

    @given(st.binary(max_size=60), st.lists(st.sampled_from([*BUILT_IN, 5, 64, 255]), max_size=10))
    @runs(200)
    def test_garbage_is_a_filter_error_and_nothing_else(self, body: bytes, numbers: list[int]) -> None:
        try:
            unwrapped = unwrap(body, numbers, 100, 1000)
        except FilterError:
            return
        self.assertLessEqual(len(unwrapped), min(1000, 100 * len(body)))

    def test_outermost_filter_is_listed_first(self) -> None:
        wrapped = wrap(b"123456789", (kinds.GZIP, kinds.CRC32C))
        self.assertEqual(gzip.decompress(wrapped), bytes.fromhex("e3069283") + b"123456789")

    def test_the_formats_are_those_of_others(self) -> None:
        """The formats interoperate with the standard libraries."""
        body = b"relay " * 50
        self.assertEqual(unwrap(gzip.compress(body), [kinds.GZIP], 100, 1000), body)
        self.assertEqual(unwrap(zstd.compress(body), [kinds.ZSTD], 100, 1000), body)
        self.assertEqual(zstd.decompress(wrap(body, [kinds.ZSTD])), body)
        self.assertEqual(wrap(b"a", [kinds.MD5]).hex(), "0cc175b9c0f1b6a831c399e26977266161")

    def test_a_bomb_costs_no_more_than_the_limit(self) -> None:
        bombs = {
            kinds.GZIP: gzip.compress(bytes(20_000_000)),
            kinds.ZSTD: zstd.compress(bytes(20_000_000)),
        }
        for number, bomb in bombs.items():
            tracemalloc.start()
            self.assertRaises(FilterError, unwrap, bomb, [number], 10**9, 200_000)
            self.assertRaises(FilterError, unwrap, bomb, [number], 10, 10**9)
            _, peak = tracemalloc.get_traced_memory()
            tracemalloc.stop()
            self.assertLess(peak, 1_000_000)

    def test_the_limits_hold_to_the_byte(self) -> None:
        """With nested filters, the ratio is measured against the size on the wire."""
        for number in BUILT_IN:
            wrapped = wrap(bytes(5000), [number])
            self.assertEqual(len(unwrap(wrapped, [number], 1000, 5000)), 5000)
            self.assertRaises(FilterError, unwrap, wrapped, [number], 1000, 4999)

        nested = wrap(bytes(100_000), [kinds.GZIP, kinds.GZIP])
        ratio = 100_000 // len(nested)
        self.assertRaises(FilterError, unwrap, nested, [kinds.GZIP, kinds.GZIP], ratio, 10**9)
        self.assertEqual(len(unwrap(nested, [kinds.GZIP, kinds.GZIP], ratio + 1, 10**9)), 100_000)

    def test_one_member_and_one_frame(self) -> None:
        """Trailing or truncated data is refused, and so is a zstd window over 8 MiB."""
        for number, wrapped in ((kinds.GZIP, gzip.compress(b"body")), (kinds.ZSTD, zstd.compress(b"body"))):
            for damaged in (wrapped + b"x", wrapped + wrapped, wrapped[:-1], b""):
                self.assertRaises(FilterError, unwrap, damaged, [number], 1000, 1000)
        self.assertRaises(FilterError, unwrap, zlib.compress(b"body"), [kinds.GZIP], 1000, 1000)

        window = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 24})
        long_window = window.compress(bytes(100)) + window.flush()
        self.assertRaises(FilterError, unwrap, long_window, [kinds.ZSTD], 1000, 1000)

    def test_more_than_eight_filters_are_refused(self) -> None:
        self.assertRaises(FilterError, wrap, b"", [kinds.MD5] * 9)
        self.assertRaises(FilterError, unwrap, b"", [kinds.MD5] * 9, 100, 100)

    def test_applications_can_register_filters(self) -> None:
        custom = Backwards()
        filters.register(custom)
        self.addCleanup(filters.unregister, custom)
        self.assertEqual(filters.known()["backwards"], 64)
        self.assertEqual(unwrap(wrap(b"abc", [64]), [64], 100, 100), b"abc")

        self.assertRaises(ValueError, filters.register, Backwards())
        same_name = Backwards()
        same_name.number = 65
        self.assertRaises(ValueError, filters.register, same_name)

        outside = Backwards()
        outside.name = "outside"
        outside.number = 63
        self.assertRaises(ValueError, filters.register, outside)
        self.assertRaises(ValueError, filters.unregister, outside)

    def test_an_unknown_filter_is_refused(self) -> None:
        self.assertRaises(FilterError, wrap, b"", [9])
        self.assertRaises(FilterError, unwrap, b"", [9], 100, 100)

    def test_a_filter_of_an_application_is_bounded_too(self) -> None:

        class Doubling(Backwards):
            number = 66
            name = "doubling"

            def unwrap(self, body: bytes, bytes_max: int) -> bytes:
                return body * 2

        custom = Doubling()
        filters.register(custom)
        self.addCleanup(filters.unregister, custom)
        self.assertRaises(FilterError, unwrap, b"abc", [66], 1, 100)
        self.assertEqual(unwrap(b"abc", [66], 2, 100), b"abcabc")
