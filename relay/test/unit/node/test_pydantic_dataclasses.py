"""Tests that a pydantic dataclass gets its serializers wherever it is sent."""

import dataclasses
from typing import Annotated

import attrs
import msgspec
import pydantic
from pydantic import Field, PlainSerializer, field_serializer, model_serializer
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from relay.app import Context
from relay.backend._http import encode_request
from relay.errors import ApplicationError, BadBody
from relay.interfaces import IRelayPlugin
from relay.rooms import Room, backend_method
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire import kinds
from relay.wire.bodies import decode_body, encode_body

NUMBER = "4000123412349876"
MASKED = {"number": "*9876"}


def mask(number):
    return "*" + number[-4:]


@pydantic.dataclasses.dataclass
class Card:
    number: str

    @field_serializer("number")
    def mask_number(self, number):
        return mask(number)


CARD = Card(NUMBER)


def card_with(number_type, **attributes):
    cls = type("Card", (), {"__annotations__": {"number": number_type}, **attributes})
    return pydantic.dataclasses.dataclass(cls)(NUMBER)


class Cards:
    async def announce(self, ctx: Context) -> None:
        await ctx.publish("cards", CARD)

    def show(self):
        return CARD

    def decline(self):
        raise ApplicationError("the card is declined", data=CARD)


@implementer(IRelayPlugin)
class CardPlugin:
    name = "cards"

    def routes(self):
        return [Cards()]


class CardRoom(Room):
    pattern = "cards.*"

    def created(self):
        self.state = {"card": CARD}

    def asked(self, member, name, value):
        self.send("card", CARD)
        return CARD

    @backend_method
    def show(self):
        return CARD


class PlaceTests(InProcessCase):
    def setUp(self):
        self.start(CardPlugin(), rooms={"classes": [f"{__name__}:CardRoom"]})
        self.client = self.wait(self.node.connect(user="ann"))
        self.events = []
        self.wait(self.client.subscribe("cards", lambda event: self.events.append(event.value)))

    def assert_masked_event(self):
        self.wait_until(lambda: self.events)
        self.assertEqual(self.events, [MASKED])

    def join(self, **options):
        return self.wait(self.client.rooms.join_or_create("cards.*", **options))

    def test_plugins_publication(self):
        self.wait(self.node.publish("cards", CARD))
        self.assert_masked_event()

    def test_clients_publication_in_msgpack(self):
        self.wait(self.client.publish("cards", CARD, codec="msgpack"))
        self.assert_masked_event()

    def test_handlers_publication(self):
        self.wait(self.client.call("cards.announce"))
        self.assert_masked_event()

    def test_result_without_an_annotation(self):
        self.assertEqual(self.wait(self.client.call("cards.show")).value, MASKED)

    def test_data_of_an_error(self):
        error = self.assertRaises(ApplicationError, self.wait, self.client.call("cards.decline"))
        self.assertEqual(error.data, MASKED)

    def test_rooms_state(self):
        room = self.join()
        self.wait_until(lambda: room.state)
        self.assertEqual(room.state, {"card": MASKED})

    def test_rooms_reply(self):
        self.assertEqual(self.wait(self.join().ask("card")), MASKED)

    def test_rooms_event(self):
        room = self.join(on_event=lambda name, value: self.events.append(value))
        self.wait(room.ask("card"))
        self.assert_masked_event()

    def test_rooms_method_for_back_ends(self):
        reply = self.wait(self.node.operate("room.call", {"room": self.join().name, "method": "show"}, "default"))
        self.assertIn("*9876", str(reply))

    def test_request_of_a_back_end(self):
        self.assertEqual(msgspec.json.decode(encode_request({"body": CARD})), {"body": MASKED})


class ValueTests(SynchronousTestCase):
    def assert_sent_as(self, value, expected):
        for codec in (kinds.JSON, kinds.MSGPACK):
            self.assertEqual(decode_body(encode_body(value, codec), codec), expected)

    def test_annotated_serializer(self):
        self.assert_sent_as(card_with(Annotated[str, PlainSerializer(mask, when_used="json")] | None), MASKED)

    def test_excluded_field(self):
        self.assert_sent_as(card_with(str, number=Field(exclude=True)), {})

    def test_model_serializer(self):
        self.assert_sent_as(card_with(str, write=model_serializer(lambda self: "card")), "card")

    def test_in_containers(self):
        self.assert_sent_as({"cards": [(1, CARD)] * 2}, {"cards": [[1, MASKED]] * 2})

    def test_in_other_records_which_are_not_changed(self):
        classes = (
            msgspec.defstruct("Wallet", ["card"], frozen=True),
            dataclasses.make_dataclass("Wallet", ["card"], frozen=True),
            attrs.make_class("Wallet", ["card"], frozen=True),
            pydantic.dataclasses.dataclass(dataclasses.make_dataclass("Wallet", [("card", object)])),
        )
        for cls in classes:
            wallet = cls(CARD)
            self.assert_sent_as(wallet, {"card": MASKED})
            self.assertIs(wallet.card, CARD)

    def test_value_that_contains_itself_is_refused(self):
        value = [CARD]
        value += (value, value)
        self.assertRaises(BadBody, encode_body, value, kinds.JSON)

    def test_fields_keep_their_own_names_and_bytes_their_form(self):
        @pydantic.dataclasses.dataclass
        class Upload:
            file_name: str = Field(alias="fileName")
            data: bytes = b"\xff"
            cache: int = Field(0, exclude=True)

        upload = Upload(fileName="a")
        body = encode_body(upload, kinds.JSON)
        self.assertEqual(body, b'{"file_name":"a","data":"/w=="}')
        self.assertEqual(decode_body(body, kinds.JSON, Upload), upload)
