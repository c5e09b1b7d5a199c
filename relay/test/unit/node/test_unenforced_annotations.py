"""Tests that an annotation which relay cannot enforce is reported at the start, and refused with version 2."""

import dataclasses
import inspect
import json
from typing import TYPE_CHECKING, Annotated, Generic, TypeVar

import msgspec
import pydantic
from pydantic import BaseModel, Field, RootModel, field_serializer, field_validator
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import ConfigError
from relay.interfaces import IRelayPlugin, implementer
from relay.rooms import Room, backend_method
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.scenarios.config_commands import CommandCase
from relay.wire.typed.results.shapes import shape_of
from relay.wire.typed.unenforced import parameter_gaps, result_gaps

if TYPE_CHECKING:
    from accounts import Account

T = TypeVar("T")
Positive = Annotated[int, Field(gt=0)]


@dataclasses.dataclass
class Receipt:
    account: "Account"


class Order(msgspec.Struct):
    count: Positive


@dataclasses.dataclass
class Nest(Generic[T]):
    inner: "Nest[list[T]] | None"


class Orders:
    def place(self, order: Order) -> None:
        pass

    def receipt(self) -> list[Receipt]:
        return []


@implementer(IRelayPlugin)
class Shop:
    name = "shop"

    def routes(self):
        return [Orders()]


class Accounts:
    def show(self) -> "Account":
        pass


class Bank(Shop):
    def routes(self):
        return [Accounts()]


class Table(Room):
    pattern = "table.*"

    def input(self, player, value: Order):
        pass

    def asked(self, member, name, value) -> Receipt:
        pass

    def view(self, member) -> "Account":
        pass

    @backend_method
    def deal(self, count: int = Field(gt=0)):
        pass


class Asking(Room):
    pattern = "asking.*"

    def asked(self, member, name, value: Order):
        pass


def show_receipt(call) -> Receipt:
    pass


PLUGIN = {"handlers": {"discover": False, "plugins": [f"{__name__}:Shop"]}}
PLUGIN_GAPS = [
    "Orders.place: msgspec decodes its parameter order",
    "Orders.receipt: the field Receipt.account cannot be filtered",
]
ROOM = {"rooms": {"classes": [f"{__name__}:Table"]}}
ROOM_GAPS = [
    "Table.input: msgspec decodes its parameter value",
    "Table.asked: the field Receipt.account cannot be filtered",
    "the results of Table.view cannot be filtered",
    "Table.deal: relay ignores the Field() that is the default",
]
ASKING = {"rooms": {"classes": [f"{__name__}:Asking"]}}


def assert_each_once(case, expected, texts):
    text = "\n".join(texts)
    case.assertEqual({each: text.count(each) for each in expected}, dict.fromkeys(expected, 1))


class FindingTests(SynchronousTestCase):
    def gaps_of(self, annotation):
        return parameter_gaps(inspect.Parameter("body", inspect.Parameter.KEYWORD_ONLY, annotation=annotation))

    def test_constraints_in_their_own_library_are_no_gaps(self):
        class Model(BaseModel):
            count: Positive
            note: Annotated[str, msgspec.Meta(description="no constraint")]

        class Struct(msgspec.Struct):
            model: Model
            count: Annotated[int, msgspec.Meta(gt=0)]

        self.assertEqual(self.gaps_of(Struct), [])

    def test_alias_that_repeats_the_name_is_no_gap(self):
        self.assertEqual(self.gaps_of(Annotated[int, Field(alias="body")]), [])
        self.flushWarnings()

    def test_constraint_of_pydantic_1(self):
        self.patch(pydantic, "VERSION", "1.10.22")
        (gap,) = self.gaps_of(list[Positive])
        self.assertIn("constraints of pydantic 1.10.22", gap)

    def test_default_of_the_bundled_pydantic_1(self):
        # The real package does not support the latest versions of Python.
        field_info = type("FieldInfo", (), {"__module__": "pydantic.v1.fields"})
        (gap,) = parameter_gaps(inspect.Parameter("count", inspect.Parameter.KEYWORD_ONLY, default=field_info()))
        self.assertIn("constraints of pydantic.v1", gap)

    def test_default_of_pydantic_1_in_a_dataclass(self):
        @dataclasses.dataclass
        class Item:
            count: int = Field(gt=0)

        self.patch(pydantic, "VERSION", "1.10.22")
        (gap,) = self.gaps_of(Item)
        self.assertIn("constraints of pydantic 1.10.22", gap)

    def test_pydantic_1_that_is_only_imported_is_no_gap(self):
        self.patch(pydantic, "VERSION", "1.10.22")
        self.assertEqual(self.gaps_of(Annotated[int, msgspec.Meta(gt=0)]), [])

    def test_msgspec_constraint_in_a_model(self):
        class Model(BaseModel):
            count: Annotated[int, msgspec.Meta(ge=0)]

        [gap] = self.gaps_of(list[Model])
        self.assertIn("pydantic ignores the msgspec.Meta of Model.count", gap)

    def test_field_as_the_default_in_a_standard_dataclass(self):
        [gap] = self.gaps_of(dataclasses.make_dataclass("Line", [("count", int, Field(gt=0))]))
        self.assertIn("ignores the pydantic constraints", gap)

    def test_unresolved_field_at_any_depth(self):
        outer = msgspec.defstruct("Outer", [("receipts", dict[str, Receipt | None])])
        [gap] = result_gaps(outer)
        self.assertIn("Receipt.account", gap)

    def test_unresolved_field_behind_a_root_model(self):
        [gap] = result_gaps(RootModel[list[Receipt]])
        self.assertIn("Receipt.account", gap)

    def test_unresolved_field_of_a_model(self):
        class Model(BaseModel):
            account: "Account"

        [gap] = result_gaps(Model)
        self.assertIn("Model.account", gap)

    def test_field_that_is_never_sent_is_no_gap(self):
        self.assertEqual(result_gaps(dataclasses.make_dataclass("Row", [("a", "Account", Field(exclude=True))])), [])

    def test_generic_class_with_endless_variants(self):
        self.assertEqual(result_gaps(Nest[int]), [])

    def test_annotation_that_raises(self):
        [gap] = result_gaps(dataclasses.make_dataclass("Row", [("a", "1 / 0")]))
        self.assertIn("ZeroDivisionError", gap)

    def test_type_that_is_defined_before_the_first_result_still_applies(self):
        late = dataclasses.make_dataclass("Late", [("order", "LateOrder")])
        self.assertEqual(len(result_gaps(late)), 1)
        late.LateOrder = Order
        self.assertIs(shape_of(late).field_shapes["order"].cls, Order)


class StartTests(InProcessCase):
    def refusal(self, **settings):
        return str(self.assertRaises(ConfigError, self.start, **settings)).splitlines()

    def test_node_refuses_a_plugin(self):
        assert_each_once(self, PLUGIN_GAPS, self.refusal(**PLUGIN))

    def test_node_refuses_an_alias_on_a_parameter(self):
        def place(self, item: Annotated[str, Field(alias="itemName")], count: int = Field(1, validation_alias="n")):
            pass

        self.patch(Orders, "place", place)
        expected = ["ignores the alias of its parameter item", "ignores the alias of its parameter count"]
        assert_each_once(self, expected, self.refusal(**PLUGIN))
        self.flushWarnings()

    def test_node_refuses_a_room(self):
        assert_each_once(self, ROOM_GAPS, self.refusal(**ROOM))

    def test_node_refuses_the_parameter_of_asked(self):
        [line] = self.refusal(**ASKING)
        self.assertIn("Asking.asked: msgspec decodes its parameter value", line)

    def test_node_refuses_a_clients_handler(self):
        self.start()
        error = self.assertRaises(ConfigError, self.wait, self.connect().register("show", show_receipt))
        self.assertIn("show_receipt: the field Receipt.account cannot be filtered", str(error))


class CheckTests(CommandCase):
    def check(self, **settings):
        return json.loads(self.run_command("check", "--json", self.file(json.dumps(settings))).stdout)

    def test_each_gap_of_a_plugin_is_an_error(self):
        assert_each_once(self, PLUGIN_GAPS, self.check(**PLUGIN)["problems"])

    def test_each_gap_of_a_room_is_an_error(self):
        assert_each_once(self, ROOM_GAPS, self.check(**ROOM)["problems"])

    def test_handler_that_stops_the_start_is_an_error(self):
        handlers = {"discover": False, "plugins": [f"{__name__}:Bank"]}
        (problem,) = self.check(handlers=handlers)["problems"]
        self.assertIn("its type annotations cannot be resolved", problem)


class DecoratorTests(SynchronousTestCase):
    def setUp(self):
        @dataclasses.dataclass
        class Card:
            number: str

            @field_validator("number")
            @classmethod
            def strip(cls, number):
                return number.strip()

            @field_serializer("number")
            def mask(self, number):
                return number[-4:]

        self.card_class = Card

    def test_result_that_would_not_be_masked_is_reported(self):
        [gap] = result_gaps(list[self.card_class])
        self.assertIn("ignores the pydantic validators and serializers of Card", gap)

    def test_argument_that_would_not_be_validated_is_reported(self):
        [gap] = parameter_gaps(inspect.Parameter("card", inspect.Parameter.KEYWORD_ONLY, annotation=self.card_class))
        self.assertIn("ignores the pydantic validators and serializers of Card", gap)

    def test_dataclass_within_a_model_is_not_reported(self):
        class Wallet(BaseModel):
            card: self.card_class

        class Customer(msgspec.Struct):
            wallet: Wallet

        self.assertEqual(result_gaps(Wallet), [])
        self.assertEqual(result_gaps(Customer), [])
