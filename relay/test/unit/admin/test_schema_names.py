"""Tests for the names, titles and examples of the types in an application's description."""

import dataclasses
import datetime
import decimal
import enum
import itertools
import json

import msgspec
from pydantic import BaseModel, Field, create_model
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.samples.unusual_types import UNUSUAL_TYPES, Profile
from relay.test.support.typed_replies import TypedApplication, request_of, result_schema_of


class Status(enum.StrEnum):
    PAID = "paid"
    OPEN = "open"


@dataclasses.dataclass
class Delivery:
    at: datetime.datetime
    note: str | None


class Order(BaseModel):
    status: Status
    delivery: Delivery
    count: int = 1
    tags: list[str] = Field(default_factory=list)


class Receipt(msgspec.Struct):
    order: Order
    status: Status


@dataclasses.dataclass
class Money:
    amount: decimal.Decimal


def describe(arguments=(), results=()):
    application = TypedApplication()
    for index, annotation in enumerate(arguments):
        application.add_argument(f"take{index}", annotation)
    for index, annotation in enumerate(results):
        application.add_result(f"give{index}", annotation)
    return application.describe()


def schemas_of(*arguments):
    return describe(*arguments)["components"]["schemas"]


class NameTests(SynchronousTestCase):
    def test_another_procedure_renames_no_argument(self):
        for added, existing in itertools.permutations((Status, Delivery, Order, Receipt), 2):
            schema = request_of(describe([added, existing], [added]), "take1")["schema"]
            self.assertEqual(schema, {"$ref": f"#/components/schemas/{existing.__name__}"})

    def test_another_procedure_renames_no_result(self):
        for added, existing in itertools.product((Status, Delivery, Order, Receipt), repeat=2):
            before = describe([], [existing])
            after = describe([added], [added, existing])
            self.assertEqual(result_schema_of(after, "give1"), result_schema_of(before, "give0"))
            self.assertLessEqual(before["components"]["schemas"].keys(), after["components"]["schemas"].keys())

    def test_each_type_is_described_once(self):
        self.assertEqual(schemas_of([Status, Order]).keys(), {"Status", "Order", "Delivery", "Problem"})

    def test_dataclass_that_a_model_reads_differently_has_a_name_of_its_own(self):
        schemas = schemas_of([Money, create_model("Bill", total=Money)])
        self.assertEqual(schemas["Bill"]["properties"]["total"], {"$ref": "#/components/schemas/Money-Nested"})

    def test_two_classes_of_one_name_in_one_struct_keep_their_names(self):
        first, second = create_model("Item", size=int), create_model("Item", color=str)
        schemas = schemas_of([msgspec.defstruct("Both", [("first", first), ("second", second)])])
        self.assertEqual((schemas["Item"]["required"], schemas["Item-2"]["required"]), (["size"], ["color"]))
        self.assertEqual(schemas["Both"]["properties"]["second"], {"$ref": "#/components/schemas/Item-2"})

    def test_titles_differ_in_their_letters(self):
        schemas = schemas_of([Order], [Order, create_model("OrderOutput", lines=int)])
        titles = [schemas[name]["title"] for name in ("Order", "OrderOutput", "Order-Output")]
        self.assertEqual(titles, ["Order", "OrderOutput", "Order-Output-2"])


class ContentTests(SynchronousTestCase):
    def test_serialized_result_always_has_a_field_with_a_factory(self):
        self.assertIn("tags", schemas_of([], [Order])["Order-Output"]["required"])

    def test_struct_whose_default_is_a_model_is_described(self):
        self.assertEqual(schemas_of([], [Profile])["Profile-Output"]["required"], ["theme"])

    def test_examples_of_unusual_types_are_accepted(self):
        refusals = {}
        for annotation in UNUSUAL_TYPES:
            application = TypedApplication()
            application.add_argument("take", annotation)
            example = json.dumps(request_of(application.describe(), "take")["example"])
            error = application.call("take", example.encode()).error
            if error is not None:
                refusals[example] = str(error)
        self.assertEqual(refusals, {})
