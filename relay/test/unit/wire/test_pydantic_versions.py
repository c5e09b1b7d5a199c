"""Tests that a version of pydantic that relay is not tested with never turns a check off silently."""

from typing import Annotated

import pydantic
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Context
from relay.app.arguments import ArgumentDecoder
from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.typed import pydantic_versions


def decode_positive(body):
    return decode_body(body, kinds.JSON, Annotated[int, pydantic.Field(gt=0)])


class VersionTests(SynchronousTestCase):
    def setUp(self):
        pydantic_versions._warn_once.cache_clear()

    def assert_checked_with_one_warning(self, version):
        self.patch(pydantic, "VERSION", version)
        with self.assertLogs("relay.values") as logs:
            self.assertRaises(BadBody, decode_positive, b"-5")
            self.assertEqual(decode_positive(b"5"), 5)
        [line] = logs.output
        self.assertIn(f"not tested with pydantic {version}", line)

    def test_installed_version_gets_no_warning(self):
        with self.assertNoLogs("relay.values"):
            self.assertRaises(BadBody, decode_positive, b"-5")

    def test_later_major_version(self):
        self.assert_checked_with_one_warning("3.0.0b1")

    def test_earlier_minor_version(self):
        self.assert_checked_with_one_warning("2.9.2")

    def test_constraint_of_version_1_gets_a_warning(self):
        self.patch(pydantic, "VERSION", "1.10.22")
        with self.assertLogs("relay.values") as logs:
            decode_positive(b"5")
        self.assertIn("does not check the types and constraints of pydantic 1.10.22", logs.output[0])

    def test_default_of_version_1_gets_a_warning(self):
        def pay(amount: int = pydantic.Field(gt=0)):
            pass

        self.patch(pydantic, "VERSION", "1.10.22")
        with self.assertLogs("relay.values"):
            ArgumentDecoder(pay, Context, "pay")

    def test_constraint_of_the_bundled_version_1_gets_a_warning(self):
        # The real package does not support the latest versions of Python.
        field_info = type("FieldInfo", (), {"__module__": "pydantic.v1.fields"})
        with self.assertLogs("relay.values") as logs:
            decode_body(b"5", kinds.JSON, Annotated[int, field_info()])
        self.assertIn("pydantic.v1", logs.output[0])

    def test_program_that_only_imports_it_gets_no_warning(self):
        self.patch(pydantic, "VERSION", "1.10.22")
        with self.assertNoLogs("relay.values"):
            decode_body(b"5", kinds.JSON, Annotated[int, object()])
