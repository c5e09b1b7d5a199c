"""Tests for applying a return annotation to a result. ``test_generated_results`` tries instances of many more types."""

import dataclasses
import functools
import json
import sys
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeAliasType, TypeVar

import attrs
import msgspec
import pydantic
from pydantic import BaseModel, Field, PlainSerializer, RootModel, SerializeAsAny, computed_field, field_validator
from pydantic.alias_generators import to_camel
from twisted.trial.unittest import SynchronousTestCase
from typing_extensions import TypedDict

from relay.wire.bodies import encode_json
from relay.wire.typed.results.converter import ResultConverter

T = TypeVar("T")
ANN = {"name": "ann"}
ROW = {"name": "ann", "password": "secret"}
Id = Annotated[int, PlainSerializer(str, return_type=str)]


class User(BaseModel):
    name: str


class StoredUser(User):
    password: str


class Team(BaseModel):
    members: list[User] = []
    lead: User | None = None
    password: str = Field("", exclude=True)


class StoredTeam(Team):
    lead: StoredUser


class Price(BaseModel):
    cents: int = Field(alias="amount")

    @field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return 100 * euros

    @computed_field
    def is_free(self) -> bool:
        return not self.cents


class Open(BaseModel, extra="allow"):
    pass


@dataclasses.dataclass
class Account:
    name: str
    password: str


@dataclasses.dataclass
class Address:
    zip_code: str


class Customer(BaseModel, alias_generator=to_camel, populate_by_name=True):
    home_address: Address


@pydantic.dataclasses.dataclass
class Login:
    name: str
    password: str = Field(exclude=True)


class Named(msgspec.Struct):
    name: str


class StoredNamed(Named):
    password: str


class NamedDict(TypedDict):
    name: str


@attrs.define
class NamedAttrs:
    name: str


@attrs.define
class StoredAttrs(NamedAttrs):
    password: str


@attrs.define(slots=False)
class LooseAttrs:
    name: str

    def __attrs_post_init__(self):
        self.password = "secret"


class StoredOpen(Open):
    password: str


class Box(msgspec.Struct, Generic[T]):
    item: T


class UserBox(Box[User]):
    pass


class Pair(NamedTuple):
    user: User
    rank: int


class Compact(msgspec.Struct, array_like=True):
    name: str


class StoredCompact(Compact):
    password: str


class Event(msgspec.Struct, tag=True, rename="camel"):
    seat_count: int = 1


class Sale(Event, omit_defaults=True):
    seat_count: int = 2
    password: str = ""


class Guest(BaseModel):
    role: Literal["guest"]
    name: str


class Owner(StoredUser):
    role: Literal["owner"]


class Link(msgspec.Struct):
    next: "Link | Named"


class Left(msgspec.Struct):
    next: "Left | Right | Named"


class Right(Left):
    pass


AnyUser = TypeVar("AnyUser", bound=User)
Tree = TypeAliasType("Tree", "list[Tree] | User")
STORED = StoredUser(**ROW)

LEAKS = [
    (Annotated[User, "a note"] | None, ROW, ANN),
    (list[User], [ROW], [ANN]),
    (tuple[User, ...], (ROW,), [ANN]),
    (tuple[int, User], (1, STORED), [1, ANN]),
    (dict[str, User], {"a": ROW}, {"a": ANN}),
    (RootModel[list[User]], [ROW], [ANN]),
    (list[Named], RootModel[list[StoredUser]]([STORED]), [ANN]),
    (Team, {"members": [ROW], "lead": ROW, "password": "secret"}, {"members": [ANN], "lead": ANN}),
    (Team, StoredTeam(lead=STORED), {"members": [], "lead": ANN}),
    (User, Account(**ROW), ANN),
    (User, Open(**ROW), ANN),
    (Login, Login(**ROW), ANN),
    (Named, StoredNamed(**ROW), ANN),
    (Named, STORED, ANN),
    (list[Named], [Named("ann"), ROW], [ANN, ANN]),
    (NamedDict, ROW, ANN),
    (NamedAttrs, StoredAttrs(**ROW), ANN),
    (LooseAttrs, LooseAttrs(**ANN), ANN),
    (Open, StoredOpen(**ROW), ANN),
    (Box[User], Box(STORED), {"item": ANN}),
    (UserBox, UserBox(STORED), {"item": ANN}),
    (Pair, Pair(STORED, 1), [ANN, 1]),
    (Compact, StoredCompact(**ROW), ["ann"]),
    (Tree, [[ROW]], [[ANN]]),
    (User | Price, ROW, ANN),
    (User | dict, STORED, ANN),
    (Owner | Guest, ROW | {"role": "guest"}, ANN | {"role": "guest"}),
    (list[int] | list[Named], [ROW], [ANN]),
    (Box[Price] | Box[User], {"item": ROW}, {"item": ANN}),
]
"""Annotations, results that have a password which they do not declare, and what is left without it."""


class ConverterCase(SynchronousTestCase):
    def send(self, annotation, value, **options):
        return json.loads(encode_json(ResultConverter(annotation, **options).convert(value)))


class FilterTests(ConverterCase):
    def test_undeclared_key_is_left_out(self):
        for annotation, value, expected in LEAKS:
            self.assertEqual(self.send(annotation, value), expected, annotation)

    def test_type_that_allows_any_key_keeps_it(self):
        for annotation in (Open, Any, dict, msgspec.Struct, User | dict, User | dict[str, Any]):
            self.assertEqual(self.send(annotation, ROW), ROW, annotation)

    def test_serialize_as_any_keeps_the_fields_of_a_subclass(self):
        self.assertEqual(self.send(list[SerializeAsAny[User]], [STORED]), [ROW])

    def test_generic_model_without_arguments_is_limited_to_their_bounds(self):
        class Page(BaseModel, Generic[AnyUser]):
            item: AnyUser

        for validates_instances in (False, True):
            self.assertEqual(self.send(Page, Page(item=STORED), validates_instances=validates_instances), {"item": ANN})

    def test_dataclass_keeps_the_aliases_that_it_inherits_from_a_model(self):
        dumped = {"homeAddress": {"zipCode": "0150"}}
        self.assertEqual(self.send(Customer, dumped | ROW), dumped)

    def test_result_is_as_deep_as_msgspec_allows(self):
        value = ROW
        for _ in range(sys.getrecursionlimit() * 2 // 3):
            value = Link(value)
        self.assertIn(b'{"name":"ann"}', encode_json(ResultConverter(Link).convert(value)))

    def test_result_that_contains_itself_fails(self):
        value = Link(None)
        value.next = value
        self.assertRaises(RecursionError, self.send, Link, value)

    def test_ambiguous_recursive_union_is_not_tried_in_every_combination(self):
        value = functools.reduce(lambda inner, _: {"next": inner}, range(60), ROW)
        self.assertNotIn("secret", str(self.send(Left, value)))

    def test_annotation_is_found_behind_a_partial_with_unknown_parameters(self):
        def show(database: "Unknown", job) -> "User": ...  # noqa: F821

        self.assertEqual(ResultConverter.for_handler(functools.partial(show, None)).convert(ROW), ANN)

    def test_annotation_that_cannot_be_resolved_is_reported(self):
        def show(job) -> "Unknown": ...  # noqa: F821

        [gap] = ResultConverter.for_handler(show).gaps
        self.assertIn("cannot be filtered", gap)

    def test_annotation_that_raises_is_reported(self):
        def show() -> "Annotated[int, msgspec.Meta(gt=0, ge=0)]": ...

        [gap] = ResultConverter.for_handler(show).gaps
        self.assertIn("cannot be filtered", gap)


class SerializeTests(ConverterCase):
    def test_serializer_applies_outside_a_model(self):
        self.assertEqual(self.send(tuple[Id, Box[Id], Named | Id], (1, Box(2), 3)), ["1", {"item": "2"}, "3"])

    def test_row_is_converted_by_its_attributes(self):
        self.assertEqual(self.send(Box[User], Box(SimpleNamespace(**ROW))), {"item": ANN})

    def test_dictionary_gets_the_tag_and_defaults_of_its_struct(self):
        self.assertEqual(self.send(Event, {}), {"type": "Event", "seatCount": 1})

    def test_subclass_gets_the_declared_tag_and_its_own_defaults(self):
        self.assertEqual(self.send(Event, Sale()), {"type": "Event", "seatCount": 2})

    def test_bytes_in_a_struct_stay_base64_beside_a_model(self):
        self.assertEqual(self.send(Box[tuple[bytes, User]], Box((b"tea", STORED))), {"item": ["dGVh", ANN]})

    def test_bytes_beside_a_model_are_those_of_a_call(self):
        self.assertEqual(self.send(tuple[bytes, User], (b"tea", User(**ANN))), ["tea", ANN])

    def test_instances_are_not_validated_again(self):
        class Deck(BaseModel):
            shuffles: int = 0

            @pydantic.model_validator(mode="after")
            def shuffle(self):
                self.shuffles += 1
                return self

        self.assertEqual(self.send(list[Deck | None], [type("Marked", (Deck,), {})()]), [{"shuffles": 1}])
