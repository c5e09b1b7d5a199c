"""Tests that a row which does not fit its model loses the values that a validator may mask."""

import collections
import dataclasses
import json
import warnings
from typing import Annotated, NamedTuple, TypeAliasType

import msgspec
import pydantic
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    PlainValidator,
    PrivateAttr,
    RootModel,
    WrapValidator,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic_core import core_schema
from twisted.trial.unittest import SynchronousTestCase
from typing_extensions import TypedDict

from relay.wire.bodies import encode_json
from relay.wire.typed.results.converter import ResultConverter

NUMBER = "4000123412349876"
FITTING = {"number": NUMBER, "bank": "north", "limit": 1}
MISFIT = FITTING | {"limit": None}
MASKED = FITTING | {"number": "*9876"}
WITHOUT_NUMBER = MISFIT | {"number": None}
WITHOUT_VALUES = dict.fromkeys(MISFIT)


def mask(number):
    return "*" + number[-4:]


def mask_card(card):
    card.number = mask(card.number)
    return card


Masked = Annotated[str, AfterValidator(mask)]


class MaskedText(str):
    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        return core_schema.no_info_after_validator_function(mask, core_schema.str_schema())


class PlainCard(BaseModel):
    number: str
    bank: str
    limit: int


class Card(PlainCard):
    mask_number = field_validator("number")(mask)


class StoredCard(PlainCard):
    limit: int | None


@dataclasses.dataclass
class InitializedCard:
    number: str
    bank: str
    limit: int

    def __post_init__(self):
        mask_card(self)


def card_with(number_type):
    return pydantic.create_model("Card", __base__=PlainCard, number=(number_type, ...))


def holder_of(annotation):
    return pydantic.create_model("Holder", card=(annotation, ...), age=(int, ...))


class ValidatorCase(SynchronousTestCase):
    def send(self, annotation, value, **options):
        converter = ResultConverter(annotation, "show", lambda _: None, **options)
        sent = json.loads(encode_json(converter.convert(value)))
        self.flushWarnings()
        return sent

    def assert_withholds(self, annotation, expected):
        self.assertEqual(self.send(annotation, dict(FITTING)), MASKED, annotation)
        self.assertEqual(self.send(annotation, dict(MISFIT)), expected, annotation)


class FieldValidatorTests(ValidatorCase):
    def test_decorator(self):
        for mode in ("before", "after", "plain"):

            class DecoratedCard(PlainCard):
                mask_number = field_validator("number", mode=mode)(mask)

            self.assert_withholds(DecoratedCard, WITHOUT_NUMBER)

    def test_decorator_for_all_fields(self):
        class StarredCard(PlainCard):
            mask_numbers = field_validator("*")(lambda value: mask(value) if value == NUMBER else value)

        self.assert_withholds(StarredCard, WITHOUT_VALUES)

    def test_deprecated_decorator(self):
        with warnings.catch_warnings(action="ignore"):

            class OldCard(PlainCard):
                @pydantic.validator("number")
                def mask_number(cls, number):  # noqa: N805 - pydantic makes it a class method
                    return mask(number)

        self.assert_withholds(OldCard, WITHOUT_NUMBER)

    def test_annotated(self):
        wrapping = WrapValidator(lambda number, validate: mask(validate(number)))
        for validator in (BeforeValidator(mask), AfterValidator(mask), PlainValidator(mask), wrapping, MaskedText()):
            self.assert_withholds(card_with(Annotated[str, validator]), WITHOUT_NUMBER)

    def test_type_that_has_a_validator(self):
        for number_type in (Masked | None, TypeAliasType("Number", Masked), RootModel[Masked], MaskedText):
            self.assert_withholds(card_with(number_type), WITHOUT_NUMBER)

    def test_items_of_a_field(self):
        sent = self.send(card_with(list[Masked]), MISFIT | {"number": [NUMBER]})
        self.assertEqual(sent, WITHOUT_NUMBER)

    def test_named_tuple_in_a_field(self):
        class Number(NamedTuple):
            digits: Masked

        self.assertEqual(self.send(card_with(Number), MISFIT | {"number": Number(NUMBER)}), WITHOUT_NUMBER)

    def test_pydantic_dataclass(self):
        @pydantic.dataclasses.dataclass
        class DataclassCard:
            number: str
            bank: str
            limit: int
            mask_number = field_validator("number")(mask)

        self.assert_withholds(DataclassCard, WITHOUT_NUMBER)

    def test_standard_dataclass_and_typed_dictionary(self):
        fields = {"number": Masked, "bank": str, "limit": int}
        for cls in (dataclasses.make_dataclass("Card", fields.items()), TypedDict("Card", fields)):
            self.assert_withholds(cls, WITHOUT_NUMBER)

    def test_constraint_is_no_mask(self):
        self.assertEqual(self.send(card_with(Annotated[str, Field(min_length=4)]), MISFIT), MISFIT)


class ModelValidatorTests(ValidatorCase):
    def test_before(self):
        class CheckedCard(PlainCard):
            mask_number = model_validator(mode="before")(lambda row: row | {"number": mask(row["number"])})

        self.assert_withholds(CheckedCard, WITHOUT_VALUES)

    def test_after(self):
        class CheckedCard(PlainCard):
            @model_validator(mode="after")
            def mask_number(self):
                return mask_card(self)

        self.assert_withholds(CheckedCard, WITHOUT_VALUES)

    def test_extra_keys(self):
        class OpenCard(PlainCard, extra="allow"):
            drop_pin = model_validator(mode="before")(lambda row: row | {"pin": "*"})

        self.assertEqual(self.send(OpenCard, MISFIT | {"pin": "1234"}), WITHOUT_VALUES | {"pin": None})

    def test_text_that_the_validator_parses(self):
        class ParsedCard(PlainCard):
            parse = model_validator(mode="before")(lambda text: {"number": mask(text)})

        self.assertIsNone(self.send(ParsedCard, NUMBER))

    def test_model_post_init(self):
        class InitializedCard(PlainCard):
            _cache = PrivateAttr(None)

            def model_post_init(self, context):
                mask_card(self)

        self.assert_withholds(InitializedCard, WITHOUT_VALUES)

    def test_private_attribute_is_no_mask(self):
        class CachingCard(PlainCard):
            _cache = PrivateAttr(None)

        self.assertEqual(self.send(CachingCard, MISFIT), MISFIT)

    def test_own_constructor(self):
        class ConstructedCard(PlainCard):
            def __init__(self, number, **others):
                super().__init__(number=mask(number), **others)

        self.assert_withholds(ConstructedCard, WITHOUT_VALUES)

    def test_post_init_of_a_dataclass(self):
        @pydantic.dataclasses.dataclass
        class DataclassCard:
            number: str
            bank: str
            limit: int

            def __post_init__(self):
                mask_card(self)

        self.assert_withholds(DataclassCard, WITHOUT_VALUES)

    def test_annotated_model(self):
        self.assert_withholds(Annotated[PlainCard, AfterValidator(mask_card)], None)

    def test_root_model(self):
        class RootCard(RootModel[PlainCard]):
            mask_number = field_validator("root")(mask_card)

        self.assert_withholds(RootCard, None)


class NestingTests(ValidatorCase):
    def test_other_rows_of_a_list_are_masked(self):
        self.assertEqual(self.send(list[Card | None], [FITTING, MISFIT]), [MASKED, WITHOUT_NUMBER])

    def test_row_that_fits_in_one_that_does_not(self):
        self.assertEqual(self.send(holder_of(Card), {"card": FITTING}), {"card": MASKED})

    def test_row_that_does_not_fit_in_another(self):
        self.assertEqual(self.send(holder_of(Card), {"card": MISFIT, "age": 1}), {"card": WITHOUT_NUMBER, "age": 1})

    def test_outer_validator_covers_a_row_that_fits(self):
        holder = holder_of(Annotated[PlainCard, AfterValidator(mask_card)])
        self.assertEqual(self.send(holder, {"card": FITTING}), {"card": None})

    def test_standard_dataclass_with_decorators_in_a_model(self):
        @dataclasses.dataclass
        class DataclassCard:
            number: str
            limit: int
            mask_number = field_validator("number")(mask)

        self.assertNotIn(NUMBER, str(self.send(holder_of(DataclassCard), {"card": MISFIT, "age": 1})))

    def test_standard_dataclass_that_fits_in_a_row_that_does_not(self):
        self.assertEqual(self.send(holder_of(InitializedCard), {"card": FITTING}), {"card": MASKED})

    def test_standard_dataclass_that_does_not_fit(self):
        sent = self.send(holder_of(InitializedCard), {"card": MISFIT, "age": 1})
        self.assertEqual(sent, {"card": WITHOUT_VALUES, "age": 1})

    def test_row_in_a_struct(self):
        page = msgspec.defstruct("Page", [("cards", list[Card])])
        self.assertEqual(self.send(page, page([FITTING, MISFIT])), {"cards": [MASKED, WITHOUT_NUMBER]})

    def test_validated_value_beside_a_row(self):
        self.assertIsNone(self.send(tuple[PlainCard, Masked], ({}, NUMBER)))

    def test_row_that_was_assigned_to_a_field_of_a_model(self):
        holder = holder_of(Card)(card=FITTING, age=1)
        holder.card = MISFIT
        for refuses_misfits in (False, True):
            sent = self.send(type(holder), holder, refuses_misfits=refuses_misfits)
            self.assertEqual(sent, {"card": WITHOUT_NUMBER, "age": 1})


class RowTests(ValidatorCase):
    def test_unrelated_model(self):
        self.assertEqual(self.send(Card, StoredCard(**MISFIT)), WITHOUT_NUMBER)

    def test_unrelated_dataclass(self):
        self.assertEqual(self.send(Card, dataclasses.make_dataclass("Row", MISFIT)(**MISFIT)), WITHOUT_NUMBER)

    def test_named_tuple(self):
        row = collections.namedtuple("Row", MISFIT)
        self.assertEqual(self.send(list[Card], [row(**FITTING), row(**MISFIT)]), [MASKED, None])

    def test_field_serializer_cannot_read_the_value(self):
        class LabelledCard(Card):
            @field_serializer("bank")
            def add_number(self, bank):
                return f"{bank} {self.number}"

        for row in (MISFIT, StoredCard(**MISFIT)):
            self.assertEqual(self.send(LabelledCard, row), WITHOUT_NUMBER | {"bank": None})

    def test_model_serializer_cannot_read_the_value(self):
        class WrittenCard(Card):
            @model_serializer
            def write(self):
                return {"label": self.number}

        for row in (MISFIT, StoredCard(**MISFIT)):
            self.assertEqual(self.send(WrittenCard, row), {})

    def test_instance_keeps_what_its_validators_have_made(self):
        @pydantic.dataclasses.dataclass
        class DataclassCard:
            number: Masked
            bank: str
            limit: int

        for cls in (Card, DataclassCard):
            card = cls(**FITTING)
            card.limit = "high"
            self.assertEqual(self.send(cls, card), MASKED | {"limit": "high"}, cls)
