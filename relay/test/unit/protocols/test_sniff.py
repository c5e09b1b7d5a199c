"""Tests for detecting a connection's protocol from its first bytes."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.dialects import registry
from relay.protocols import sniff

RELAY = {row.name: row.first for row in registry.on_streams(["relay"])}
PREFIXES = sniff.PREFIXES | RELAY
ALL_PROTOCOLS = tuple(PREFIXES)
SAMPLES = {
    sniff.TLS: b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    "relay.binary": b"\xd2RLY\x00\x00\x00\x0c\x03\x00",
    "relay.json": b'{"kind":"hello"}\n',
    sniff.HTTP: b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
}


class SniffTests(SynchronousTestCase):
    def test_each_protocol_is_detected(self):
        for name, data in SAMPLES.items():
            self.assertEqual(sniff.sniff(data, ALL_PROTOCOLS), name)

    def test_every_http_method_is_detected(self):
        for method in (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH"):
            self.assertEqual(sniff.sniff(method + b" /", ALL_PROTOCOLS), sniff.HTTP)
        self.assertEqual(sniff.sniff(b"get / ", ALL_PROTOCOLS), sniff.UNKNOWN)

    def test_empty_line_may_precede_request_to_proxy(self):
        self.assertEqual(sniff.sniff(b"\r\nPROPFIND /", ("proxy",)), "proxy")

    def test_partial_prefix_is_undecided(self):
        for prefixes in PREFIXES.values():
            for prefix in prefixes:
                for end in range(len(prefix)):
                    self.assertIsNone(sniff.sniff(prefix[:end], ALL_PROTOCOLS), prefix[:end])

    def test_unknown_protocol_fails_at_first_wrong_byte(self):
        for data in (b"\x00", b"\xd2RLX", b"GEX", b"\x16\x02", b" {", b"\r\n{", b"SSH-2.0"):
            self.assertEqual(sniff.sniff(data, ALL_PROTOCOLS), sniff.UNKNOWN, data)

    def test_disabled_protocol_is_unknown(self):
        for name, data in SAMPLES.items():
            others = tuple(protocol for protocol in ALL_PROTOCOLS if protocol != name)
            self.assertEqual(sniff.sniff(data, others), sniff.UNKNOWN)

    def test_prefixes_exclude_each_other(self):
        prefixes = [prefix for row in PREFIXES.values() for prefix in row]
        for one in prefixes:
            self.assertLessEqual(len(one), sniff.SNIFF_BYTES_MAX)
            self.assertEqual([other for other in prefixes if other.startswith(one)], [one])

    @settings(max_examples=300)
    @given(
        st.one_of(st.binary(max_size=20), st.sampled_from(list(SAMPLES.values()))),
        st.sets(st.sampled_from(ALL_PROTOCOLS)),
        st.binary(max_size=4),
    )
    def test_more_bytes_never_change_decision(self, data, allowed, more):
        detected = sniff.sniff(data, allowed)
        self.assertIn(detected, {None, sniff.UNKNOWN, *allowed})
        if detected is not None:
            self.assertEqual(sniff.sniff(data + more, allowed), detected)
            self.assertEqual(sniff.sniff(data[: sniff.SNIFF_BYTES_MAX], allowed), detected)
        else:
            self.assertLess(len(data), sniff.SNIFF_BYTES_MAX)
