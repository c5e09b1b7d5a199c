"""Tests for handlers whose parameters and results have pydantic's types, or types that relay does not support."""

import dataclasses
import datetime
import json
import uuid
from collections.abc import AsyncIterator, Iterable
from decimal import Decimal
from functools import partial
from types import SimpleNamespace
from typing import Annotated, Literal

import msgspec
import pydantic
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, PositiveInt, SecretStr
from twisted.internet.defer import succeed

from relay.app import Context, route
from relay.app.arguments import ArgumentDecoder
from relay.errors import ApplicationError, BadBody, InternalError
from relay.test.support.fixtures.app import AppTestCase, Point
from relay.wire import kinds
from relay.wire._handler_errors import encode_error
from relay.wire.bodies import decode_body, encode_body

SECRET = "hunter2-sesame"
CODECS = {kinds.JSON: msgspec.json, kinds.MSGPACK: msgspec.msgpack}


class Order(BaseModel):
    item: str = Field("tea", alias="itemName")
    count: int = Field(1, gt=0)


class PrivateOrder(Order):
    cost: int = 3


class Receipt(BaseModel):
    order_id: int = Field(alias="orderId")


class Delivery(BaseModel):
    speed: Literal["express", "normal"]

    @pydantic.model_validator(mode="after")
    def is_available(self):
        raise ValueError(f"{self.speed} delivery is not available")


class Upload(BaseModel):
    data: bytes
    token: SecretStr | None = None


class Cat(BaseModel):
    kind: Literal["cat"]
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"]


class Login(BaseModel):
    model_config = ConfigDict(extra="forbid")

    password: str = Field("", max_length=20)
    pin: int = 0
    device: uuid.UUID | None = None
    sessions: dict[str, int] = {}
    pet: Annotated[Cat | Dog, Field(discriminator="kind")] | None = None

    @pydantic.field_validator("password")
    @classmethod
    def is_not_common(cls, password):
        if password == "crash":
            raise KeyError(password)
        raise ValueError(f"{password.upper()!r} is too common")


@pydantic.dataclasses.dataclass
class Parcel:
    weight: int = Field(gt=0, alias="weightKg")
    label: bytes = b""


class Basket(msgspec.Struct):
    orders: list[Order]


class Ignored(msgspec.Struct):
    count: PositiveInt


class Opaque:
    pass


class Arbitrary(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)

    thing: Opaque


@route("")
class Shop:
    def order(self, order: Order) -> Order:
        return order

    def orders(self, orders: list[Order] | None) -> int:
        return len(orders or ())

    def shorthand(self, order: Annotated[Order, pydantic.BeforeValidator(lambda count: {"count": count})]):
        return order

    def parcel(self, parcel: Parcel):
        return parcel

    def positive(self, count: Annotated[int, Field(gt=0)]):
        return count

    def word(self, word: Annotated[str, Field(min_length=2)]):
        return word

    def mixed(self, at: Point, order: Order, copies: PositiveInt = 1):
        return [at.x, order.count, copies]

    def fields(self, tags: list[str] = Field(default_factory=list), count: int = Field(gt=0)):  # noqa: B008
        tags.append("new")
        return [tags, count]

    def page(self, size: int = Field(20, le=100)):
        return size

    def blob(self, data: bytes = Field(b"", max_length=8)):
        return list(data)

    def basket(self, basket: Basket):
        return basket

    def pet(self, pet: Cat | Dog):
        return type(pet).__name__

    def login(self, login: Login):
        return "welcome"

    def upload(self, upload: Upload) -> Upload:
        return upload

    def subclass(self) -> list[Order]:
        return [PrivateOrder()]

    async def row(self) -> Order:
        return SimpleNamespace(itemName="rum", count=2, cost=3)

    def wrong_row(self) -> Order:
        return SimpleNamespace(count=SECRET)

    def dumped(self) -> Receipt:
        return Receipt(orderId=7).model_dump()

    def missing(self) -> Receipt:
        return None

    def deliver(self, delivery: Delivery) -> None:
        pass

    def dictionary(self, row: dict) -> Order:
        return row

    async def stream(self) -> AsyncIterator[Order]:
        yield PrivateOrder()


@route("")
class Unsupported:
    def lone(self, thing: Opaque):
        pass

    def nested(self, count: int, things: list[Opaque]):
        pass

    def result(self) -> list[Opaque]:
        return []


class ShopCase(AppTestCase):
    def setUp(self):
        super().setUp()
        self.app.add(Shop())

    def answers(self, name, value):
        """Call with each codec."""
        return [self.call(name, module.encode(value), codec) for codec, module in CODECS.items()]

    def assert_returns(self, name, value, expected):
        for answer in self.answers(name, value):
            self.assertIsNone(answer.error)
            body, codec, _ = answer.replies[0]
            self.assertEqual(decode_body(body, codec), expected)

    def refusal(self, name, value):
        errors = [answer.error for answer in self.answers(name, value)]
        self.assertEqual([type(error) for error in errors], [BadBody, BadBody])
        self.assertEqual(str(errors[0]), str(errors[1]))
        return str(errors[0]).removeprefix("the body does not fit the handler: ")


class LazyOrder(Order):
    def __await__(self):
        return succeed(LazyOrder(count=5)).__await__()


class LateOrder(Order, defer_build=True):
    pass


@route("")
class UnusualShop:
    def late(self, order: LateOrder) -> LateOrder:
        return order

    def lazy(self) -> LazyOrder:
        return LazyOrder()

    async def lazy_subclass(self) -> Order:
        return LazyOrder()


class UnusualModelTests(ShopCase):
    def setUp(self):
        super().setUp()
        self.app.add(UnusualShop())

    def test_deferred_model(self):
        self.assert_returns("late", {"count": 2}, {"itemName": "tea", "count": 2})
        self.assertIn("count", self.refusal("late", {"count": 0}))

    def test_awaitable_model_is_awaited(self):
        self.assert_returns("lazy", {}, {"itemName": "tea", "count": 5})

    def test_awaitable_subclass_of_the_annotation_is_awaited(self):
        self.assert_returns("lazy_subclass", {}, {"itemName": "tea", "count": 5})


class ParameterTests(ShopCase):
    def test_model_is_decoded_and_encoded_by_its_aliases(self):
        self.assert_returns("order", {"itemName": "rum", "count": "2"}, {"itemName": "rum", "count": 2})

    def test_constraint_of_a_model(self):
        self.assertEqual(self.refusal("order", {"count": -5}), "count: Input should be greater than 0")

    def test_constraint_inside_a_list(self):
        self.assertEqual(self.refusal("orders", [{}, {"count": 0}]), "[1].count: Input should be greater than 0")

    def test_constraint_of_a_dataclass(self):
        self.assertEqual(self.refusal("parcel", {"weightKg": -5}), "weightKg: Input should be greater than 0")

    def test_constraint_of_an_annotation(self):
        self.assertEqual(self.refusal("positive", -5), "Input should be greater than 0")

    def test_constraint_of_a_text_body(self):
        self.assertEqual(self.call("word", b"ab", kinds.TEXT).replies, [(b"ab", kinds.TEXT, False)])
        self.assertIsInstance(self.call("word", b"a", kinds.TEXT).error, BadBody)

    def test_union_of_models(self):
        self.assert_returns("pet", {"kind": "dog"}, "Dog")

    def test_each_of_several_parameters_keeps_its_library(self):
        self.assert_returns("mixed", {"at": {"x": 1}, "order": {"count": "2"}}, [1, 2, 1])
        self.assertIn("Expected `int`, got `str`", self.refusal("mixed", {"at": {"x": "1"}, "order": {}}))

    def test_refusal_begins_with_the_name_of_the_parameter(self):
        reason = self.refusal("mixed", {"at": {"x": 1}, "order": {}, "copies": 0})
        self.assertEqual(reason, "copies: Input should be greater than 0")

    def test_field_as_a_default(self):
        self.assert_returns("fields", {"count": 1}, [["new"], 1])
        self.assertEqual(self.refusal("fields", {"count": 0}), "count: Input should be greater than 0")
        self.assertIn("missing required field `count`", self.refusal("fields", {}))

    def test_field_as_the_default_of_a_lone_parameter(self):
        self.assertEqual(self.result("page"), 20)
        self.assertEqual(self.refusal("page", 101), "Input should be less than or equal to 100")

    def test_lone_bytes_parameter_with_a_field_takes_any_body(self):
        self.assertEqual(self.result("blob", {"a": 1}), list(b'{"a": 1}'))
        self.assertIn("at most 8 bytes", self.refusal("blob", {"a": "too long"}))

    def test_model_inside_a_struct(self):
        self.assert_returns("basket", {"orders": [{}]}, {"orders": [{"itemName": "tea", "count": 1}]})
        reason = self.refusal("basket", {"orders": [{"count": 0}]})
        self.assertEqual(reason, "count: Input should be greater than 0 - at `$.orders[0]`")

    def test_decimal_of_a_model_inside_a_struct_is_never_rounded(self):
        price = pydantic.create_model("Price", amount=(Decimal, ...))
        offer_class = msgspec.defstruct("Offer", [("price", price), ("exact", Decimal)])

        def handler(offer: offer_class):
            return offer.exact

        call = partial(ArgumentDecoder(handler, Context, "handler").call, handler, codec=kinds.JSON, context=None)
        body = b'{"price": {"amount": %b}, "exact": 12345678901234567.89}'
        self.assertEqual(call(body % b"1.5"), Decimal("12345678901234567.89"))
        error = self.assertRaises(BadBody, call, body % b"22345678901234567.89")
        self.assertIn("send it as a string", str(error))

    def test_wamp_caller_can_name_a_model_that_has_only_defaults(self):
        answer = self.call("order", b'{"args": [], "kwargs": {"order": {"count": 7}}}', kinds.WAMP)
        self.assertEqual(json.loads(answer.replies[0][0])["count"], 7)

    def test_dataclass_reads_what_relay_has_written(self):
        """relay writes it as a plain dataclass: without aliases, and with bytes as base64."""
        parcel = Parcel(weightKg=2, label=b"\xff")
        for codec in CODECS:
            self.assertEqual(decode_body(encode_body(parcel, codec), codec, Parcel), parcel)

    def test_constrained_decimal_keeps_the_digits_of_a_number(self):
        prices = list[Annotated[Decimal, Field(gt=0)] | None]
        decoded = decode_body(b"[19.90, 12345678901234567.89]", kinds.JSON, prices)
        self.assertEqual(list(map(str, decoded)), ["19.90", "12345678901234567.89"])
        self.assertRaises(BadBody, decode_body, b"[-0.50]", kinds.JSON, prices)

    def test_number_that_a_models_decimal_would_round_is_refused(self):
        price = pydantic.create_model("Price", amount=(Decimal, ...), weight=(float, 0))
        for body, annotation in (
            (b'{"amount": 12345678901234567.89}', price),
            (b"[null, 1e-400]", tuple[price | None, Decimal]),
            (b'{"price": {"amount": 12345678901234567.89}}', msgspec.defstruct("Offer", [("price", price)])),
        ):
            error = self.assertRaises(BadBody, decode_body, body, kinds.JSON, annotation)
            self.assertIn("send it as a string", str(error))

        for amount in (b'"12345678901234567.89"', b"12345678901234567890123", b"0.30000000000000004"):
            body = b'{"amount": %b, "weight": 0.12345678901234567890}' % amount
            self.assertEqual(decode_body(body, kinds.JSON, price).amount, Decimal(amount.strip(b'"').decode()))

    def test_numbers_beside_a_decimal_keep_their_types(self):
        row = Annotated[tuple[Decimal, float, Decimal | float], Field(description="a row")]
        decoded = decode_body(b"[1.5, 1.5, 1.5]", kinds.JSON, row)
        self.assertEqual(list(map(type, decoded)), [Decimal, float, float])

    def test_malformed_body_is_refused(self):
        for body, codec in [
            (b"{", kinds.JSON),
            (b'"\xff"', kinds.JSON),
            (b"[" * 9999, kinds.JSON),
            (b"\xc1", kinds.MSGPACK),
        ]:
            self.assertIsInstance(self.call("order", body, codec).error, BadBody)

    def test_bug_in_a_validator_is_not_blamed_on_the_caller(self):
        self.assertIsInstance(self.call("login", b'{"password": "crash"}').error, InternalError)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)


class RefusalTests(ShopCase):
    def test_value_of_the_wrong_type_is_not_quoted(self):
        reason = self.refusal("login", {"pin": SECRET})
        self.assertEqual(reason, "pin: Input should be a valid integer, unable to parse string as an integer")

    def test_value_in_a_validators_message_is_masked(self):
        self.assertEqual(self.refusal("login", {"password": SECRET}), "password: Value error, '********' is too common")

    def test_declared_choice_in_a_validators_message_is_not_masked(self):
        self.assertEqual(
            self.refusal("deliver", {"speed": "express"}), "Value error, express delivery is not available"
        )

    def test_character_of_a_uuid_is_not_quoted(self):
        self.assertEqual(self.refusal("login", {"device": SECRET}), "device: Input should be a valid UUID")

    def test_key_of_a_dictionary_is_hidden(self):
        self.assertEqual(
            self.refusal("login", {"sessions": {SECRET: None}}), "sessions[...]: Input should be a valid integer"
        )

    def test_unknown_tag_is_not_quoted(self):
        self.assertEqual(
            self.refusal("login", {"pet": {"kind": SECRET}}), "pet: The tag 'kind' should be one of 'cat', 'dog'"
        )

    def test_path_leads_through_a_union(self):
        reason = self.refusal("login", {"pet": {"kind": "cat", "lives": None}})
        self.assertEqual(reason, "pet.lives: Input should be a valid integer")

    def test_missing_and_forbidden_fields_are_named(self):
        self.assertEqual(self.refusal("upload", {}), "data: Field required")
        self.assertEqual(self.refusal("login", {"pasword": SECRET}), "pasword: Extra inputs are not permitted")

    def test_field_that_a_validator_has_added_is_named(self):
        self.assertEqual(self.refusal("shorthand", -5), "count: Input should be greater than 0")

    def test_only_the_first_problems_are_listed(self):
        self.assertTrue(self.refusal("orders", [{"count": 0}] * 100).endswith("; and 95 more"))


class ValidatedResultTests(ShopCase):
    def test_undeclared_keys_are_left_out(self):
        self.assert_returns("dictionary", {"count": 2, "password": SECRET}, {"itemName": "tea", "count": 2})

    def test_dictionary_that_does_not_fit_is_not_sent(self):
        answer = self.call("dictionary", json.dumps({"count": SECRET}).encode(), kinds.JSON)
        self.assertIsInstance(answer.error, InternalError)
        [failure] = self.flushLoggedErrors(TypeError)
        self.assertEqual(str(failure.value), "the result does not fit the return annotation: count: int_parsing")


class ResultTests(ShopCase):
    def test_fields_of_a_subclass_are_left_out(self):
        self.assert_returns("subclass", {}, [{"itemName": "tea", "count": 1}])

    def test_object_is_read_by_its_attributes(self):
        self.assert_returns("row", {}, {"itemName": "rum", "count": 2})

    def test_values_of_a_stream_follow_the_annotation(self):
        self.assert_returns("stream", {}, {"itemName": "tea", "count": 1})

    def test_object_that_does_not_fit_is_the_handlers_failure(self):
        self.assertIsInstance(self.call("wrong_row").error, InternalError)
        [failure] = self.flushLoggedErrors(TypeError)
        self.assertEqual(str(failure.value), "the result does not fit the return annotation: count: int_parsing")

    def test_model_that_was_dumped_without_its_aliases_does_not_fit(self):
        self.assertIsInstance(self.call("dumped").error, InternalError)
        [failure] = self.flushLoggedErrors(TypeError)
        self.assertIn("orderId: missing", str(failure.value))

    def test_none_does_not_fit_a_model(self):
        self.assertIsInstance(self.call("missing").error, InternalError)
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)

    def test_messagepack_carries_bytes(self):
        answer = self.call("upload", msgspec.msgpack.encode({"data": b"\xff", "token": SECRET}), kinds.MSGPACK)
        self.assertEqual(msgspec.msgpack.decode(answer.replies[0][0]), {"data": b"\xff", "token": "**********"})

    def test_model_as_the_data_of_an_error(self):
        body, _ = encode_error(ApplicationError("sold out", data=Order()))
        self.assertEqual(json.loads(body)["data"], {"itemName": "tea", "count": 1})


class UnsupportedTypeTests(AppTestCase):
    def test_each_gets_a_warning(self):
        self.app.add(Unsupported())
        reasons = [warning.removeprefix(f"{__name__}.Unsupported.") for warning in self.app.type_warnings()]
        self.assertEqual(
            [reason.partition(",")[0] for reason in reasons],
            [
                "lone: relay cannot decode the Opaque in its parameter thing",
                "nested: relay cannot decode the Opaque in its parameter things",
                "result: relay cannot encode the Opaque in its result",
            ],
        )

    def test_supported_types_get_none(self):
        @dataclasses.dataclass
        class Report:
            total: "the sum, in cents"  # noqa: F722 - an annotation that is not a type

        class Loose:
            def report(self) -> Report:
                return Report(1)

            def anything(self, value: object) -> Iterable[int]:
                return []

        self.app.add(Shop())
        self.app.add(Loose())
        self.assertEqual(self.app.type_warnings(), [])
        self.assertEqual(self.result("loose.anything", 1), [])

    def test_caller_is_not_blamed_for_an_arbitrary_class_in_a_model(self):
        class Things:
            def take(self, body: Arbitrary):
                pass

        self.app.add(Things())
        self.assertIsInstance(self.call("things.take", b'{"thing": 1}').error, InternalError)
        self.assertEqual(len(self.flushLoggedErrors(NotImplementedError)), 1)

    def test_caller_is_not_blamed(self):
        self.app.add(Unsupported())
        calls = [
            ("lone", b"{}", kinds.JSON),
            ("lone", b"x", kinds.TEXT),
            ("nested", b'{"count": 1, "things": [1]}', kinds.JSON),
        ]
        for call in calls:
            self.assertIsInstance(self.call(*call).error, InternalError)
        self.assertEqual(self.app.errors, {"lone": 2, "nested": 1})
        self.assertIn("relay cannot decode the type Opaque", str(self.flushLoggedErrors(NotImplementedError)[0].value))


def _require_even(number):
    if number % 2:
        raise ValueError("must be even")
    return number


NUMBERS = st.integers(-3, 6)
ANYTHING = st.one_of(NUMBERS, st.sampled_from([None, True, 1.5, 2.0, "", "2", "abc", "2026-01-31", [], [1, "2"], {}]))
LEAVES = [
    (int, NUMBERS),
    (PositiveInt, NUMBERS),
    (Annotated[int, pydantic.AfterValidator(_require_even)], NUMBERS),
    (Annotated[float, Field(le=3)], NUMBERS),
    (bool, st.booleans()),
    (Annotated[str, Field(max_length=2)], st.text("aé", max_size=3)),
    (Literal["a", "b"], st.sampled_from("abc")),
    (datetime.date, st.dates().map(str)),
    (uuid.UUID, st.uuids().map(str)),
    (tuple[int, str], st.tuples(NUMBERS, st.just("a")).map(list)),
]


@st.composite
def typed_values(draw, depth):
    """Draw a type, and a value that is often valid for it."""
    shape = draw(st.sampled_from(["leaf", "leaf", "list", "optional", "model"] if depth else ["leaf"]))
    if shape == "model":
        return draw(models(depth - 1))
    if shape == "leaf":
        type_, values = draw(st.sampled_from(LEAVES))
        return type_, draw(values if draw(st.integers(0, 5)) else ANYTHING)
    type_, value = draw(typed_values(depth - 1))
    return (list[type_], [value]) if shape == "list" else (type_ | None, draw(st.sampled_from([value, None])))


@st.composite
def models(draw, depth=2):
    fields = {}
    body = {}
    for name in draw(st.lists(st.sampled_from("abc"), min_size=1, unique=True)):
        type_, value = draw(typed_values(depth))
        alias = draw(st.sampled_from([None, name.upper()]))
        fields[name] = (type_, Field(draw(st.sampled_from([..., None])), alias=alias))
        if draw(st.integers(0, 7)):
            body[alias or name] = value
    if not draw(st.integers(0, 7)):
        body["extra"] = 1
    config = ConfigDict(strict=draw(st.booleans()), extra=draw(st.sampled_from(["ignore", "forbid", "allow"])))
    return pydantic.create_model("Generated", __config__=config, **fields), body


class GeneratedModelTests(AppTestCase):
    @given(models())
    def test_relay_accepts_and_refuses_what_pydantic_does(self, model_and_body):
        model, body = model_and_body
        received = []

        @route("")
        class Handlers:
            def lone(self, value: model):
                received.append(value)

            def several(self, value: model, other: int = 0):
                received.append(value)

        self.setUp()
        self.app.add(Handlers())
        errors = [
            self.call(name, module.encode(value), codec).error
            for name, value in (("lone", body), ("several", {"value": body}))
            for codec, module in CODECS.items()
        ]

        try:
            expected = model.model_validate_json(json.dumps(body))
        except pydantic.ValidationError:
            self.assertEqual((received, [type(error) for error in errors]), ([], [BadBody] * 4))
        else:
            self.assertEqual((received, errors), ([expected] * 4, [None] * 4))
