"""Tests that a result which does not fit its annotation is refused, unless it can reveal nothing."""

import dataclasses
import enum
import json
from datetime import date
from typing import Annotated, Literal, NamedTuple, Protocol, TypeAliasType

import attrs
import msgspec
import pydantic
from pydantic import (
    BaseModel,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    computed_field,
    field_serializer,
    field_validator,
    model_serializer,
)
from twisted.trial.unittest import SynchronousTestCase
from typing_extensions import TypedDict

from relay.wire.bodies import encode_json
from relay.wire.typed.results.converter import ResultConverter

NUMBER = "4000123412349876"
MISFIT = {"number": NUMBER, "limit": None}
MASKED = {"number": "*9876", "limit": None}


def mask(number):
    return "*" + number[-4:]


Masked = Annotated[str, PlainSerializer(mask)]


class Card(BaseModel):
    number: str
    limit: int

    @field_serializer("number")
    def mask_number(self, number):
        return mask(number)


class AnnotatedCard(BaseModel):
    number: Masked
    limit: int


class WrappedCard(BaseModel):
    number: str
    limit: int

    @model_serializer(mode="wrap")
    def mask_number(self, write):
        return write(self) | {"number": mask(self.number)}


@pydantic.dataclasses.dataclass
class DataclassCard:
    number: str
    limit: int

    @field_serializer("number", when_used="json")
    def mask_number(self, number):
        return mask(number)


class StoredCard(BaseModel):
    number: str
    limit: int | None


class Wallet(BaseModel):
    card: Card | None = None


class ValidatedCard(BaseModel):
    number: str
    limit: int
    mask_number = field_validator("number")(mask)


class Named(msgspec.Struct):
    name: str


class Color(enum.Enum):
    RED = "red"


CARDS = (Card, AnnotatedCard, WrappedCard, DataclassCard, ValidatedCard)
PLAIN_TYPES = (
    str,
    int | None,
    date,
    Color,
    Literal["a"],
    Annotated[str, Field(max_length=9)],
    TypeAliasType("Id", str),
)


def records_with(annotation, item):
    """Return a class of each kind whose only field has that annotation, each with an instance that holds ``item``."""
    fields = [("name", annotation)]
    classes = (
        msgspec.defstruct("Record", fields),
        dataclasses.make_dataclass("Record", fields),
        attrs.make_class("Record", {"name": attrs.field(type=annotation)}),
        NamedTuple("Record", fields),
        TypedDict("Record", dict(fields)),
    )
    model = pydantic.create_model("Record", name=(annotation, ...))
    return [(cls, cls(name=item)) for cls in classes] + [(model, model.model_construct(name=item))]


class MisfitCase(SynchronousTestCase):
    def send(self, annotation, value, **options):
        sent = json.loads(encode_json(ResultConverter(annotation, **options).convert(value)))
        self.flushWarnings()
        return sent

    def assert_refused(self, annotation, value):
        for validates_instances in (False, True):
            try:
                sent = self.send(annotation, value, validates_instances=validates_instances)
            except TypeError as error:
                self.assertIn("does not fit the return annotation", str(error))
                self.assertNotIn(NUMBER, str(error))
            else:
                self.fail(f"{sent} is sent as {annotation}")


class PlainTypeTests(MisfitCase):
    def test_object_as_the_result(self):
        for annotation in (*PLAIN_TYPES, None):
            for value in (MISFIT, [NUMBER], Named(NUMBER), StoredCard(**MISFIT)):
                self.assert_refused(annotation, value)

    def test_object_in_a_container(self):
        for annotation in PLAIN_TYPES:
            self.assert_refused(list[annotation], [MISFIT])
            self.assert_refused(dict[str, annotation], {"ann": MISFIT})
            self.assert_refused(tuple[int, annotation], (1, MISFIT))

    def test_object_in_a_field(self):
        for annotation in PLAIN_TYPES:
            for cls, record in records_with(annotation, MISFIT):
                self.assert_refused(cls, record)
                self.assert_refused(list[cls], [record])

    def test_object_from_a_computed_field(self):
        class Shift(BaseModel):
            @computed_field
            def lead(self) -> str:
                return MISFIT

        self.assert_refused(Shift, Shift())

    def test_single_value_of_another_type_is_sent(self):
        for cls, record in records_with(Color, "red"):
            self.assertIn("red", str(self.send(list[cls], [record])))

    def test_none_is_sent_for_any_type(self):
        for annotation in (str, Named, Card, list[Card]):
            self.assertIsNone(self.send(annotation, None))

    def test_type_that_stands_for_any_object(self):
        class HasName(Protocol):
            name: str

        for annotation in (object, HasName, msgspec.Raw):
            self.assertEqual(self.send(annotation, Named("ann")), {"name": "ann"})


class FormTests(MisfitCase):
    def test_list_for_a_record(self):
        self.assert_refused(Named, [NUMBER])

    def test_record_for_a_list(self):
        self.assert_refused(list[str], Named(NUMBER))

    def test_longer_tuple(self):
        self.assert_refused(tuple[str], ("ann", NUMBER))

    def test_missing_field(self):
        self.assert_refused(Named, {})


class MaskTests(MisfitCase):
    def test_row_that_fits_is_masked(self):
        for cls in CARDS:
            self.assertEqual(self.send(cls, MISFIT | {"limit": 1}), MASKED | {"limit": 1}, cls)

    def test_row_with_a_wrong_value(self):
        for cls in CARDS:
            for row in (MISFIT, StoredCard(**MISFIT)):
                self.assert_refused(cls, row)
                self.assert_refused(list[cls | int | None], [row])
                self.assert_refused(msgspec.defstruct("Page", [("card", cls)]), {"card": row})

    def test_instance_that_was_assigned_a_wrong_value_stays_masked(self):
        card = Card(number=NUMBER, limit=1)
        card.limit = "high"
        for validates_instances in (False, True):
            sent = self.send(Card, card, validates_instances=validates_instances)
            self.assertEqual(sent, MASKED | {"limit": "high"})

    def test_row_that_was_assigned_to_a_field_of_a_model(self):
        wallet = Wallet()
        wallet.card = MISFIT
        self.assert_refused(Wallet, wallet)

    def test_value_that_its_serializer_cannot_write(self):
        self.assert_refused(Masked, int(NUMBER))

    def test_root_model(self):
        self.assert_refused(RootModel[list[Masked]], [NUMBER, None])

    def test_text_for_a_secret_is_masked(self):
        self.assertEqual(self.send(SecretStr, NUMBER), "**********")

    def test_serializer_that_pydantic_cannot_apply(self):
        @pydantic.dataclasses.dataclass(config={"arbitrary_types_allowed": True})
        class OwnedCard:
            number: str
            owner: Named
            mask_number = field_serializer("number")(lambda self, number: mask(number))

        self.assert_refused(OwnedCard, OwnedCard(NUMBER, Named("ann")))
        self.assert_refused(Annotated[Named, PlainSerializer(str)], Named(NUMBER))
