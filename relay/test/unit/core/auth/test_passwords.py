"""Tests for verifying password hashes and rejecting malformed ones."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth.passwords import PASSWORD_BYTES_MAX, PasswordHash, hash_password, parse

SALT = bytes(range(16))
# RFC 7914 section 12, the second test vector: "password", "NaCl", N=1024, r=8, p=16.
RFC_7914 = bytes.fromhex(
    "fdbabe1c9d3472007856e7190d01e9fe7c6ad7cbc8237830e77376634b373162"
    "2eaf30d92e22a3886ff109279d9830dac727afb94a83ee6d8360cbdfa2cc0640"
)


class PasswordTests(SynchronousTestCase):
    def test_digest_matches_rfc_7914_vector(self):
        self.assertTrue(PasswordHash(1024, 8, 16, b"NaCl", RFC_7914).verify("password"))
        self.assertFalse(PasswordHash(1024, 8, 16, b"NaCl", RFC_7914).verify("passwore"))

    def test_default_cost_hash_verifies_only_its_password(self):
        stored = parse(hash_password("correct horse", SALT).line())
        self.assertTrue(stored.verify("correct horse"))
        self.assertFalse(stored.verify("correct hors"))

    @settings(max_examples=20)
    @given(st.text(min_size=1, max_size=20), st.binary(min_size=8, max_size=32))
    def test_round_trip(self, password: str, salt: bytes):
        stored = hash_password(password, salt, 16, 1, 1)
        self.assertEqual(parse(stored.line()), stored)
        self.assertTrue(parse(stored.line()).verify(password))
        self.assertFalse(stored.verify(password + "x"))

    def test_decoy_costs_the_same_and_matches_nothing(self):
        stored = hash_password("secret", SALT, 16, 1, 1)
        decoy = stored.decoy()
        self.assertEqual(
            (decoy.n, decoy.r, decoy.p, len(decoy.digest)), (stored.n, stored.r, stored.p, len(stored.digest))
        )
        self.assertFalse(decoy.verify("secret"))

    def test_nothing_secret_in_repr(self):
        stored = hash_password("secret", SALT, 16, 1, 1)
        self.assertNotIn(str(stored.digest), repr(stored))
        self.assertNotIn(str(stored.salt), repr(stored))

    def test_malformed_hashes_are_rejected(self):
        good = hash_password("secret", SALT, 16, 1, 1).line()
        for line in [
            "",
            "secret",
            good[:-6],
            good.replace("scrypt", "bcrypt"),
            good.replace("$16$", "$15$"),
            good.replace("$16$", "$0$"),
            good.replace("$16$1$", "$16777216$64$"),
            good.replace("$1$1$", "$64$99999$"),
            good.replace("$16$", "$536870912$"),
            good + "$",
            good.replace("=", "!"),
            "scrypt$16$1$1$AAAA$AAAA",
            "scrypt$16$1$1$A$A",
        ]:
            with self.assertRaises(ValueError, msg=line) as caught:
                parse(line)
            if line:
                self.assertNotIn(line, str(caught.exception))

    @settings(max_examples=200)
    @given(st.text("scrypt$0123456789AB=+/", max_size=60))
    def test_garbage_parses_or_raises_value_error(self, line: str):
        try:
            self.assertEqual(parse(parse(line).line()), parse(line))
        except ValueError as error:
            self.assertTrue(str(error))

    def test_invalid_password_or_salt_is_rejected(self):
        for password, salt in [("", SALT), ("x" * (PASSWORD_BYTES_MAX + 1), SALT), ("x", b"short")]:
            with self.assertRaises(ValueError):
                hash_password(password, salt, 16, 1, 1)
