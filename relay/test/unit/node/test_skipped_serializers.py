"""Tests the warning about a dataclass that is sent without its serializers."""

import dataclasses
from logging.handlers import BufferingHandler
from typing import Annotated

import msgspec
import pydantic
from pydantic import Field, PlainSerializer, SecretStr, field_serializer, model_serializer
from zope.interface import implementer

from relay.app import Context
from relay.backend._http import encode_request
from relay.interfaces import IRelayPlugin
from relay.rooms import Room
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire.events import encode
from relay.wire.typed import skipped_serializers

NUMBER = "4000123412349876"
WARNING = (
    "the dataclass Card is sent with all its fields, and without its pydantic serializers; "
    "to apply them, make it a pydantic model"
)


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

    def unannotated(self):
        return CARD

    def annotated(self) -> Card:
        return CARD


@implementer(IRelayPlugin)
class CardPlugin:
    name = "cards"

    def routes(self):
        return [Cards()]


class CardRoom(Room):
    pattern = "cards.*"

    def joined(self, member):
        self.send("card", CARD)


class WarningCase(InProcessCase):
    def setUp(self):
        skipped_serializers._counter_for.cache_clear()
        skipped_serializers._examine_class.cache_clear()
        self.handler = BufferingHandler(capacity=1000)
        skipped_serializers.log.addHandler(self.handler)
        self.addCleanup(skipped_serializers.log.removeHandler, self.handler)

    def take_warnings(self):
        warnings = [record.getMessage() for record in self.handler.buffer]
        self.handler.flush()
        return warnings


class PlaceTests(WarningCase):
    def setUp(self):
        super().setUp()
        self.start(CardPlugin(), rooms={"classes": [f"{__name__}:CardRoom"]})
        self.client = self.wait(self.node.connect(user="ann"))

    def test_publication_is_sent_whole_with_one_warning(self):
        events = []
        self.wait(self.client.subscribe("cards", lambda event: events.append(event.value)))
        for _ in range(2):
            self.wait(self.node.publish("cards", CARD))
        self.wait_until(lambda: len(events) == 2)
        self.assertEqual(events, [{"number": NUMBER}] * 2)
        self.assertEqual(self.take_warnings(), [WARNING])

    def test_clients_publication_in_msgpack(self):
        self.wait(self.client.publish("cards", CARD, codec="msgpack"))
        self.assertEqual(self.take_warnings(), [WARNING])

    def test_handlers_publication(self):
        self.wait(self.client.call("cards.announce"))
        self.assertEqual(self.take_warnings(), [WARNING])

    def test_result_without_an_annotation(self):
        self.wait(self.client.call("cards.unannotated"))
        self.assertEqual(self.take_warnings(), [WARNING])

    def test_annotated_result_is_masked_without_a_warning(self):
        self.assertEqual(self.wait(self.client.call("cards.annotated")).value, {"number": "*9876"})
        self.assertEqual(self.take_warnings(), [])

    def test_rooms_event(self):
        self.wait(self.client.rooms.join_or_create("cards.*"))
        self.assertEqual(self.take_warnings(), [WARNING])

    def test_request_of_a_back_end(self):
        encode_request({"channel": "cards", "body": CARD})
        self.assertEqual(self.take_warnings(), [WARNING])


class ValueTests(WarningCase):
    def warnings_for(self, value):
        encode(value, None)
        return self.take_warnings()

    def test_kinds_of_mask(self):
        cards = (
            card_with(Annotated[str, PlainSerializer(mask)] | None),
            card_with(str, number=Field(exclude=True)),
            card_with(str, write=model_serializer(lambda self: {})),
        )
        for card in cards:
            self.assertEqual(self.warnings_for(card), [WARNING])

    def test_standard_dataclass(self):
        namespace = {"mask_number": field_serializer("number")(lambda self, number: mask(number))}
        cls = dataclasses.make_dataclass("Card", ["number"], namespace=namespace)
        self.assertEqual(self.warnings_for(cls(NUMBER)), [WARNING])

    def test_dataclass_in_other_values(self):
        page = msgspec.defstruct("Page", ["cards"])
        self.assertEqual(self.warnings_for({"page": page([CARD])}), [WARNING])

    def test_later_values_are_sampled(self):
        for value in ({}, {"card": CARD}):
            for _ in range(skipped_serializers.SAMPLING_PERIOD):
                encode(value, None)
        self.assertEqual(self.take_warnings(), [WARNING])

    def test_most_values_are_not_searched(self):
        searched = []
        self.patch(skipped_serializers, "_search", searched.append)
        for _ in range(11 * skipped_serializers.SAMPLING_PERIOD):
            encode({}, None)
        self.assertEqual(len(searched), skipped_serializers.SAMPLING_PERIOD + 10)

    def test_no_warning_if_nothing_is_skipped(self):
        wallet = pydantic.create_model("Wallet", card=(Card, ...))
        for value in (wallet(card=CARD), card_with(str), card_with(SecretStr)):
            self.assertEqual(self.warnings_for(value), [])

    def test_annotation_that_raises_does_not_fail_the_message(self):
        cls = dataclasses.make_dataclass("Card", [("number", "1 / 0")])
        [warning] = self.warnings_for(cls(NUMBER))
        self.assertIn("cannot tell whether the dataclass Card has serializers", warning)
