"""Tests that a wrong value in a result turns off none of the serializers that mask its secrets."""

import dataclasses
import json
from datetime import date
from typing import Annotated

import pydantic
from pydantic import BaseModel, Field, PlainSerializer, RootModel, Secret, SecretStr, field_serializer, model_serializer
from twisted.trial.unittest import SynchronousTestCase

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


CARDS = (Card, AnnotatedCard, WrappedCard, DataclassCard)


def card_with(number_type, default=...):
    return pydantic.create_model("Card", number=(number_type, default), limit=(int, ...))


class MisfitTests(SynchronousTestCase):
    def send(self, annotation, value, **options):
        warnings = []
        converter = ResultConverter(annotation, "show", warnings.append, **options)
        sent = json.loads(encode_json(converter.convert(value)))
        self.flushWarnings()
        self.assertNotIn(NUMBER, "".join(warnings))
        return sent

    def test_dictionary_with_a_wrong_value(self):
        for cls in CARDS:
            self.assertEqual(self.send(cls, MISFIT | {"pin": 1234}), MASKED, cls)

    def test_dictionary_with_a_missing_field(self):
        self.assertEqual(self.send(Card, {"number": NUMBER}), {"number": "*9876"})

    def test_dictionary_in_a_list_of_a_union(self):
        for cls in CARDS:
            self.assertEqual(self.send(list[cls | int | None], [MISFIT]), [MASKED], cls)

    def test_instance_that_was_assigned_a_wrong_value(self):
        for cls in CARDS:
            card = cls(number=NUMBER, limit=1)
            card.limit = "high"
            self.assertEqual(self.send(cls, card), MASKED | {"limit": "high"}, cls)

    def test_unrelated_model(self):
        for cls in CARDS:
            self.assertEqual(self.send(cls, StoredCard(**MISFIT)), MASKED, cls)

    def test_row_that_was_assigned_to_a_field_of_a_model(self):
        wallet = Wallet()
        wallet.card = MISFIT
        for refuses_misfits in (False, True):
            self.assertEqual(self.send(Wallet, wallet, refuses_misfits=refuses_misfits), {"card": MASKED})

    def test_value_that_its_serializer_cannot_write_is_withheld(self):
        for cls in (Card, AnnotatedCard, DataclassCard):
            self.assertEqual(self.send(cls, {"number": int(NUMBER), "limit": 1}), {"number": None, "limit": 1}, cls)

    def test_record_that_its_serializer_cannot_write_is_withheld(self):
        self.assertEqual(self.send(WrappedCard, {"number": int(NUMBER), "limit": 1}), {})

    def test_root_model_that_does_not_fit_is_withheld(self):
        class Numbers(RootModel[list[str]]):
            @field_serializer("root")
            def mask_numbers(self, numbers):
                return [mask(number) for number in numbers]

        self.assertIsNone(self.send(Numbers, [NUMBER, None]))

    def test_text_for_a_secret(self):
        for annotation in (SecretStr, SecretStr | None, Secret[str]):
            self.assertEqual(self.send(card_with(annotation), MISFIT)["number"], "**********", annotation)

    def test_plain_dataclass_in_a_model(self):
        @dataclasses.dataclass
        class Number:
            digits: str

            @field_serializer("digits")
            def mask_digits(self, digits):
                return mask(digits)

        self.assertEqual(self.send(card_with(Number), {"number": Number(NUMBER)}), {"number": {"digits": "*9876"}})

    def test_json_encoders(self):
        class EncodedCard(BaseModel, json_encoders={str: mask}):
            number: str
            limit: int

        self.assertEqual(self.send(EncodedCard, MISFIT), MASKED)

    def test_dictionary_for_serialize_as_any(self):
        self.assertEqual(self.send(pydantic.SerializeAsAny[Card], MISFIT), MASKED)

    def test_single_model_for_a_list(self):
        self.assertEqual(self.send(list[Card], StoredCard(**MISFIT)), MASKED)

    def test_single_text_for_a_list(self):
        self.assertEqual(self.send(list[Masked], NUMBER), "*9876")

    def test_keys_of_a_dictionary(self):
        self.assertEqual(self.send(dict[Masked, int], {NUMBER: "high"}), {"*9876": "high"})

    def test_field_with_exclude_if(self):
        """This needs pydantic 2.12 or later, as ``constraints.txt`` pins it."""
        self.assertEqual(self.send(card_with(str, Field(exclude_if=str.isdigit)), MISFIT), {"limit": None})

    def test_serializer_gets_the_converted_value(self):
        class Person(BaseModel):
            born: date
            height: int

            @field_serializer("born")
            def keep_year(self, born):
                return born.year

        self.assertEqual(self.send(Person, {"born": "1990-05-17"}), {"born": 1990})
