"""Tests that a reply in MessagePack keeps its bytes, and is masked like one in JSON."""

from base64 import b64encode
from typing import Annotated, Any

import msgspec
from pydantic import BaseModel, PlainSerializer, SerializeAsAny, create_model, field_serializer, model_serializer
from twisted.trial.unittest import SynchronousTestCase

from relay.app.arguments import encode
from relay.wire import kinds
from relay.wire.bodies import encode_body

BINARY = b"\x89png\xff"
Masked = Annotated[Any, PlainSerializer(lambda value: "****", when_used="json")]


class Card(BaseModel):
    number: Annotated[str, PlainSerializer(lambda number: "****", when_used="json")] = "1234"
    logo: bytes = BINARY


class Chain(Card):
    link: "Chain | None" = None


SHOWN = {"number": "****", "logo": BINARY}


def reply(value):
    body, _ = encode(value, kinds.MSGPACK)
    return msgspec.msgpack.decode(body)


class ReplyTests(SynchronousTestCase):
    def send_field(self, annotation, value):
        """Return what arrives of a field that is beside a masked one."""
        sent = reply(create_model("Holder", __base__=Card, field=(annotation, value))())
        field = sent.pop("field")
        self.assertEqual(sent, SHOWN)
        return field

    def test_bytes_that_are_text(self):
        self.assertEqual(reply(Card(logo=b"png")), {"number": "****", "logo": b"png"})

    def test_nested_models(self):
        for annotation in (Card, Card | int, Any, SerializeAsAny[BaseModel]):
            self.assertEqual(self.send_field(annotation, Card()), SHOWN, annotation)

    def test_models_in_an_untyped_container(self):
        self.assertEqual(self.send_field(dict, {"a": [Card(), BINARY]}), {"a": [SHOWN, BINARY]})

    def test_model_whose_only_serializer_is_in_an_untyped_field(self):
        self.assertEqual(reply(create_model("Holder", field=(Any, Card()))()), {"field": SHOWN})

    def test_model_in_an_extra_field(self):
        class Open(BaseModel, extra="allow"):
            pass

        self.assertEqual(reply(Open(card=Card())), {"card": SHOWN})

    def test_model_that_a_serializer_returns(self):
        self.assertEqual(self.send_field(Annotated[int, PlainSerializer(lambda number: Card())], 1), SHOWN)

    def test_recursive_model(self):
        self.assertEqual(reply(Chain(link=Chain())), SHOWN | {"link": SHOWN | {"link": None}})

    def test_masked_bytes_stay_masked(self):
        for value in (BINARY, b"pin", [BINARY], {"a": BINARY}):
            self.assertEqual(self.send_field(Masked, value), "****")

    def test_bytes_that_a_serializer_only_spells_remain_bytes(self):
        for spell in (lambda data: data.hex(), lambda data: b64encode(data).decode()):
            annotation = Annotated[bytes, PlainSerializer(spell, when_used="json")]
            self.assertEqual(self.send_field(annotation, b"\xff\xff"), b"\xff\xff")

    def test_bytes_that_the_configuration_spells_remain_bytes(self):
        class Spelling(Card, ser_json_bytes="base64"):
            pass

        self.assertEqual(reply(Spelling()), SHOWN)

    def test_text_that_equals_the_bytes_remains_text(self):
        self.assertEqual(self.send_field(str, BINARY.hex()), BINARY.hex())

    def test_numeric_keys(self):
        self.assertEqual(self.send_field(dict[int, bytes], {1: BINARY}), {1: BINARY})

    def test_set(self):
        members = {bytes([number]) for number in range(100, 200)}
        self.assertCountEqual(self.send_field(set[bytes], members), members)

    def test_serializer_that_asks_for_the_mode(self):
        class Asking(BaseModel):
            number: str = "1234"
            logo: bytes = BINARY

            @field_serializer("number")
            def mask(self, number, info):
                return "****" if info.mode_is_json() else number

        self.assertEqual(reply(Asking()), SHOWN)

    def test_key_that_a_model_serializer_removes(self):
        class Hiding(Card):
            key: bytes = b"secret"

            @model_serializer(mode="wrap", when_used="json")
            def hide(self, write):
                return {name: value for name, value in write(self).items() if name != "key"}

        self.assertEqual(reply(Hiding()), SHOWN)

    def test_failing_serializer_is_not_skipped(self):
        failing = Annotated[int, PlainSerializer(lambda number: 1 / 0, when_used="json")]
        self.assertRaises(ValueError, self.send_field, failing, 1)

    def test_value_for_which_the_author_chose_messagepack_is_written_whole(self):
        self.assertEqual(msgspec.msgpack.decode(encode_body(Card(), kinds.MSGPACK)), {"number": "1234", "logo": BINARY})
