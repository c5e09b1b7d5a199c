"""Tests that a large body is accepted exactly as a small one is, and that refusing it takes bounded work."""

import datetime
import enum
import json
import subprocess
import sys
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, TypeAliasType

import msgspec
import pydantic
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, OnErrorOmit, ValidationError, WrapValidator
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import BadBody, Denied
from relay.test.support.generated_types import SPECIAL_MODELS, typed_values
from relay.wire import kinds
from relay.wire.bodies import decode_body, encode_body
from relay.wire.typed import pydantic_large_bodies
from relay.wire.typed.pydantic_bodies import SMALL_BYTES_MAX

MANY = 5000
PADDING = b" " * SMALL_BYTES_MAX


class Line(BaseModel):
    sku: str
    count: int


class Order(BaseModel):
    lines: list[Line]


class Closed(BaseModel, extra="forbid"):
    count: int


class Tree(BaseModel):
    leaf: int
    left: "Tree | None" = None
    right: "Tree | None" = None


class Strict(BaseModel, strict=True):
    day: datetime.date
    counts: dict[int, tuple[int, int]] = {}


def decode_large(value, annotation):
    return decode_body(encode_body(value, kinds.JSON) + PADDING, kinds.JSON, annotation)


class RefusalTests(SynchronousTestCase):
    def refusal(self, value, annotation):
        return str(self.assertRaises(BadBody, decode_large, value, annotation)).removeprefix("json body: ")

    def test_small_body_has_all_its_errors_counted(self):
        error = self.assertRaises(BadBody, decode_body, b"[{},{},{},{}]", kinds.JSON, list[Line])
        self.assertIn("[2].sku: Field required; and 3 more", str(error))

    def test_first_invalid_item_is_named(self):
        lines = [{"sku": "a", "count": 1}] + [{"sku": "a"}] * MANY
        self.assertEqual(self.refusal({"lines": lines}, Order), "lines[1].count: Field required")

    def test_validation_stops_at_the_first_invalid_item(self):
        seen = set()
        item = Annotated[int, Field(lt=0), BeforeValidator(lambda number: seen.add(number) or number)]
        numbers = list(range(MANY))
        sequences = (list[item], set[item], frozenset[item], tuple[item, ...], Sequence[item], deque[item])
        cases = [(each, numbers) for each in (*sequences, list[item] | str)]
        if not pydantic.VERSION.startswith("2.11."):
            cases.append((dict[int, item], dict(enumerate(numbers))))
        for annotation, value in cases:
            inner = pydantic.create_model("Inner", items=(annotation, ...))
            outer = pydantic.create_model("Outer", first=(inner, ...), second=(inner, None))
            for codec in (kinds.JSON, kinds.MSGPACK):
                seen.clear()
                self.assertRaises(BadBody, decode_body, encode_body({"first": {"items": value}}, codec), codec, outer)
                self.assertEqual(seen, {0}, annotation)

    def test_only_a_few_forbidden_keys_are_examined(self):
        refusal = self.refusal({f"key{number}": 0 for number in range(MANY)} | {"count": 1}, Closed)
        self.assertRegex(refusal, "^key0: Extra inputs are not permitted; .* and at least 1 more$")

    def test_only_a_few_keys_of_the_wrong_type_are_examined(self):
        class Open(BaseModel, extra="allow"):
            pass

        body = encode_body(dict.fromkeys(range(MANY)), kinds.MSGPACK)
        error = self.assertRaises(BadBody, decode_body, body, kinds.MSGPACK, Open)
        self.assertTrue(str(error).endswith("Keys should be strings"), error)

    def test_tree_with_errors_everywhere_is_not_explained(self):
        tree = {}
        for _ in range(11):
            tree = {"left": tree, "right": tree}
        self.assertIn("Too many fields are invalid", self.refusal(tree, Tree))

    def test_errors_behind_a_wrap_validator_are_not_all_converted(self):
        annotation = Annotated[list[Line], WrapValidator(lambda value, validate: validate(value))]
        self.assertIn("Too many fields are invalid", self.refusal([{}] * (MANY + 1), annotation))

    def test_strict_model_is_blamed_only_for_its_error(self):
        refusal = self.refusal({"day": "2030-01-02", "counts": {"1": [1, "2"]}}, Strict)
        self.assertEqual(refusal, "counts[...][1]: Input should be a valid integer")

    def test_error_of_only_the_strict_mode_is_named(self):
        self.assertEqual(self.refusal({"day": 0}, Strict), "day: Input should be a valid date")

    def test_value_that_a_validator_removes_and_quotes_is_masked(self):
        def reject(login):
            raise ValueError(f"{login.pop('password')} is weak")

        refusal = self.refusal({"password": "sesame"}, Annotated[dict, BeforeValidator(reject)])
        self.assertEqual(refusal, "Value error, ******** is weak")

    def test_field_that_takes_anything_is_still_required(self):
        class Lenient(enum.Enum):
            OTHER = "other"

            @classmethod
            def _missing_(cls, value):
                return cls.OTHER

        text = Annotated[str, BeforeValidator(str)]
        for annotation in (Any, Lenient, text, text | None, text | int, pydantic.RootModel[Any]):
            model = pydantic.create_model("Holder", item=(annotation, ...))
            self.assertEqual(self.refusal({}, model), "item: Field required")

    def test_validators_own_exception_propagates_through_a_union(self):
        def deny(value):
            raise Denied("not yours")

        class Guarded(Closed):
            count: Annotated[int, AfterValidator(deny)]

        self.assertRaises(Denied, decode_large, {"count": 1}, Guarded | dict[str, int])

    def test_malformed_json(self):
        error = self.assertRaises(BadBody, decode_body, b"{" + PADDING, kinds.JSON, Order)
        self.assertIn("Invalid JSON", str(error))

    def test_version_that_always_reuses_the_validators_of_complete_models(self):
        compile_schema = pydantic_large_bodies.SchemaValidator
        self.patch(pydantic_large_bodies, "SchemaValidator", lambda schema: compile_schema(schema))
        refusal = self.refusal([{"lines": [{"sku": "a"}] * 2}], tuple[Order])
        self.assertEqual(refusal, "[0].lines[0].count: Field required")
        self.assertEqual(self.assertRaises(ValidationError, Order, lines=[{}, {}]).error_count(), 4)
        self.assertTrue(Order.__pydantic_complete__)

    def test_schema_that_cannot_be_copied_is_still_checked(self):
        self.patch(pydantic_large_bodies, "SchemaValidator", None)
        with self.assertLogs("relay.values"):
            refusal = self.refusal({}, pydantic.create_model("Holder", item=(int, ...)))
        self.assertEqual(refusal, "item: Field required")


COSTLY_REFUSALS = """
import resource
from pydantic import BaseModel, create_model
from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.bodies import decode_body, encode_json

class Closed(BaseModel, extra="forbid"):
    pass

Wide = create_model("Wide", **{f"field{number}": (int, ...) for number in range(100)})
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_AS, (2**29, 2**29))
for annotation, value in [
    (list[Wide], [{}] * 300_000),
    (Wide, {"ignored": [{}] * 300_000}),
    (dict[str, Closed], {"k" * 500_000: dict.fromkeys(range(50_000), 0)}),
]:
    try:
        decode_body(encode_json(value), kinds.JSON, annotation)
    except BadBody:
        print("refused")
"""


class MemoryTests(SynchronousTestCase):
    if sys.platform != "linux":
        skip = "only Linux enforces a limit on the address space"

    def test_errors_do_not_multiply_a_large_record_or_a_long_key(self):
        result = subprocess.run([sys.executable, "-c", COSTLY_REFUSALS], capture_output=True, text=True, timeout=300)
        self.assertEqual(result.stdout.split(), ["refused"] * 3, result.stderr)


class AcceptanceTests(SynchronousTestCase):
    def test_validators_run_once(self):
        seen = []
        decode_large([1, 2], list[Annotated[int, AfterValidator(seen.append)]])
        self.assertEqual(seen, [1, 2])

    def test_wrap_validator_sees_every_error(self):
        def drop_invalid(items, validate):
            try:
                return validate(items)
            except ValidationError as error:
                invalid = {each["loc"][0] for each in error.errors()}
                return validate([item for index, item in enumerate(items) if index not in invalid])

        self.assertEqual(decode_large(["a", 1, "b"], Annotated[list[int], WrapValidator(drop_invalid)]), [1])

    def test_lazy_iterable_fails_only_when_it_is_read(self):
        lines = decode_large([{}], Iterable[Line])
        self.assertEqual(self.assertRaises(ValidationError, next, lines).errors()[0]["type"], "missing")

    def test_omitted_items(self):
        self.assertEqual(decode_large([{}, {"count": 1}, 5], list[OnErrorOmit[Closed]]), [Closed(count=1)])

    def test_later_member_of_a_union_is_tried_once(self):
        seen = []
        decode_large({"left": {}}, Tree | Closed | Annotated[dict, AfterValidator(seen.append)])
        self.assertEqual(seen, [{"left": {}}])

    def test_shared_alias_follows_the_configuration_of_its_model(self):
        name = TypeAliasType("name", str)

        class Person(BaseModel, str_to_upper=True):
            first: name
            last: name

        self.assertEqual(decode_large([{"first": "a", "last": "b"}], list[Person]), [Person(first="a", last="b")])

    def test_model_whose_build_is_deferred(self):
        class Late(BaseModel, defer_build=True):
            count: int

        with self.assertNoLogs("relay.values"):
            self.assertEqual(decode_large({"count": 1}, Late).count, 1)

    @settings(max_examples=100, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
    @given(
        typed_values(roots=("model", "smart union", "ordered union", "callable union", *SPECIAL_MODELS)), st.randoms()
    )
    def test_generated_type_agrees_with_pydantic(self, example, random):
        module = example.load()
        adapter = pydantic.TypeAdapter(module.Annotation)
        value = msgspec.json.decode(encode_body(module.value, kinds.JSON))
        for candidate in (value, *(damage(value, random) for _ in range(4))):
            with self.assertNoLogs("relay.values"):
                try:
                    expected = adapter.validate_json(json.dumps(candidate))
                except ValidationError:
                    self.assertRaises(BadBody, decode_large, candidate, module.Annotation)
                else:
                    self.assertEqual(decode_large(candidate, module.Annotation), expected)


def damage(value, random):
    """Return a copy of a JSON value in which one part is missing or replaced."""
    if not value or not isinstance(value, dict | list):
        return random.choice((None, 1, "1", [], {}))
    copy = value.copy()
    key = random.choice(list(value) if isinstance(value, dict) else range(len(value)))
    if random.randrange(3):
        copy[key] = damage(value[key], random)
    else:
        del copy[key]
    return copy
