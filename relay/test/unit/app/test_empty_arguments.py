"""Tests for telling an empty argument from a missing one."""

from typing import Annotated, Any, Literal

import msgspec
from pydantic import Field, SecretStr
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import BadBody
from relay.test.support.typed_replies import TypedApplication
from relay.wire import kinds

TEXTS = (
    str,
    str | None,
    Annotated[str, Field(max_length=80)],
    Annotated[str, msgspec.Meta(max_length=80)],
    Literal["", "away"],
)


class EmptyBodyTests(SynchronousTestCase):
    def receive(self, annotation, *default, codec=kinds.TEXT):
        """Return the argument that a handler gets for an empty body, or raise the caller's error."""
        received = []

        def take(self, value: annotation):
            received.append(value)

        take.__defaults__ = default
        application = TypedApplication()
        application.add("take", take)
        error = application.call("take", b"", codec).error
        if error is not None:
            raise error
        return received[0]

    def test_empty_text_reaches_a_required_parameter(self):
        for annotation in TEXTS:
            self.assertEqual(self.receive(annotation), "", annotation)

    def test_empty_secret(self):
        self.assertEqual(self.receive(SecretStr), SecretStr(""))

    def test_empty_bytes_reach_a_required_parameter(self):
        for annotation in (bytes | None, Annotated[bytes, Field(max_length=80)]):
            self.assertEqual(self.receive(annotation, codec=kinds.RAW), b"", annotation)

    def test_constraint_applies(self):
        error = self.assertRaises(BadBody, self.receive, Annotated[str, Field(min_length=1)])
        self.assertIn("at least 1 character", str(error))

    def test_missing_text_is_refused(self):
        self.assertRaises(BadBody, self.receive, Annotated[str, Field(max_length=80)], codec=kinds.RAW)

    def test_missing_text_gives_the_default(self):
        self.assertEqual(self.receive(str, "away", codec=kinds.RAW), "away")

    def test_parameter_that_takes_no_text_keeps_its_default(self):
        self.assertEqual(self.receive(int, 5), 5)

    def test_parameter_that_takes_no_text_names_its_missing_field(self):
        error = self.assertRaises(BadBody, self.receive, msgspec.defstruct("Order", ["item"]))
        self.assertIn("missing required field `item`", str(error))

    def test_empty_text_replaces_the_default(self):
        for annotation in TEXTS:
            self.assertEqual(self.receive(annotation, "away"), "", annotation)

    def test_untyped_parameter_gets_the_text(self):
        self.assertEqual(self.receive(Any), "")
