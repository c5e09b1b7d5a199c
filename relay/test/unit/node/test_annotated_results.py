"""Tests that jobs, rooms and clients' procedures follow their return annotations, on a whole node."""

import msgspec
from pydantic import BaseModel, field_validator
from zope.interface import implementer

from relay.backend import Worker
from relay.client import Answer
from relay.errors import BadBody, ConfigError, RelayError
from relay.interfaces import IRelayPlugin
from relay.rooms import Room
from relay.test.support.typed_replies import TypedApplication, TypedNodeCase

ANN = {"name": "ann"}
ROW = {"name": "ann", "password": "secret"}


class User(BaseModel):
    name: str


class StoredUser(User):
    password: str


class Picture(BaseModel):
    data: bytes


class Table(msgspec.Struct):
    dealer: User


class Animal(msgspec.Struct):
    name: str


class Dog(Animal):
    breed: str


def show_pet(request) -> Animal:
    return Dog("rex", "pug")


async def show(request) -> User:
    return StoredUser(**ROW)


class Shared(Room):
    pattern = "shared.*"
    state: Table

    def created(self):
        self.state = Table(StoredUser(**ROW))

    def asked(self, member, name, value) -> User:
        return self.state.dealer


class Private(Shared):
    pattern = "private.*"

    def view(self, member) -> User:
        return self.state.dealer


class Slow(Private):
    pattern = "slow.*"
    rate = 1


class Card(BaseModel):
    owner: str
    number: str

    @field_validator("number")
    @classmethod
    def mask(cls, number):
        return "*" + number[-4:]


class CardPage(msgspec.Struct):
    card: Card


def card_row(owner):
    return {"owner": owner or None, "number": "4000123412349876"}


class Cards:
    def show(self, owner: str) -> Card:
        return card_row(owner)

    def page(self, owner: str) -> CardPage:
        return CardPage(card_row(owner))


@implementer(IRelayPlugin)
class CardPlugin:
    name = "cards"

    def routes(self):
        return [Cards()]


class CardRoom(Room):
    pattern = "cards.*"

    def asked(self, member, name, value) -> Card:
        return card_row(value)


class ResultCase(TypedNodeCase):
    def setUp(self):
        self.start_with(rooms={"classes": [f"{__name__}:{name}" for name in ("Shared", "Private", "Slow")]})

    def join(self, pattern):
        room = self.wait(self.connect_outside(user="ann").rooms.join_or_create(pattern))
        self.wait_until(lambda: room.state)
        return room


class OutsideClientTests(ResultCase):
    def setUp(self):
        super().setUp()
        self.outsider = self.connect_outside(user="bob")

    def call(self, handler, **options):
        self.wait(self.outsider.register("show", handler, **options))
        return self.wait(self.client.call("show"))

    def test_job(self):
        self.assertEqual(self.run_job(show, self.outsider).result, ANN)

    def test_procedure(self):
        self.assertEqual(self.call(show).value, ANN)

    def test_call_to_a_user(self):
        self.outsider.on_call("show", show)
        self.assertEqual(self.wait(self.client.call("show", user="bob")).value, ANN)

    def test_value_in_an_answer(self):
        def wrap(request) -> User:
            return Answer(ROW, metadata={"cache": "no"})

        reply = self.call(wrap)
        self.assertEqual((reply.value, reply.metadata), (ANN, {"cache": "no"}))

    def test_value_in_an_answer_follows_the_other_members_of_a_union(self):
        def wrap(request) -> User | Answer:
            return Answer(ROW)

        self.assertEqual(self.call(wrap).value, ANN)

    def test_answer_alone_allows_any_value(self):
        def wrap(request) -> Answer | None:
            return Answer(ROW)

        self.assertEqual(self.call(wrap).value, ROW)

    def test_answer_in_msgpack_keeps_its_bytes(self):
        def wrap(request) -> Picture:
            return Answer({"data": b"\xff"} | ROW, codec="msgpack")

        self.assertEqual(self.call(wrap).value, {"data": b"\xff"})

    def test_encoded_body_in_an_answer_is_unchanged(self):
        def wrap(request) -> Card:
            return Answer(b"body", codec=200)

        self.assertEqual(self.call(wrap).body, b"body")

    def test_annotation_that_cannot_be_resolved_is_refused(self):
        def show_unknown(request) -> "Unknown": ...  # noqa: F821

        with self.assertRaisesRegex(ConfigError, "cannot be filtered.*import its types"):
            self.call(show_unknown)

    def test_validate_results_may_be_true(self):
        self.assertEqual(self.call(show, validate_results=True).value, ANN)

    def test_validate_results_may_not_be_false(self):
        attempts = (
            lambda: self.call(show, validate_results=False),
            lambda: self.outsider.on_call("show", show, validate_results=False),
            lambda: self.outsider.consume("jobs", show, validate_results=False),
            lambda: Worker("ws://127.0.0.1:1").job("jobs", validate_results=False),
        )
        for attempt in attempts:
            self.assertRaisesRegex(ConfigError, "validate_results=False.*declare each field", attempt)


class FilteringTests(ResultCase):
    def test_plugins_job(self):
        self.assertEqual(self.run_job(show).result, ANN)

    def test_job_whose_result_does_not_fit_becomes_a_dead_letter(self):
        def show_name(job) -> str:
            return ROW

        status = self.run_job(show_name)
        self.assertEqual((status.state, status.deliveries, status.result), ("dead", 1, None))
        self.assertEqual(len(self.flushLoggedErrors(BadBody)), 1)

    def test_job_whose_result_cannot_be_encoded_becomes_a_dead_letter(self):
        def show_object(job) -> User:
            return StoredUser.model_construct(name=object())

        status = self.run_job(show_object)
        self.assertEqual((status.state, status.deliveries), ("dead", 1))
        self.assertEqual(len(self.flushLoggedErrors()), 1)

    def test_procedure_of_a_plugins_client(self):
        self.wait(self.client.register("show", show))
        self.assertEqual(self.wait(self.client.call("show")).value, ANN)

    def test_reply_without_models(self):
        application = TypedApplication()
        application.add_result("show", Animal, Dog("rex", "pug"))
        body, _ = application.reply("show")
        self.assertEqual(body, '{"name":"rex"}')

    def test_rooms_view(self):
        self.assertEqual(self.join("private.*").state, ANN)

    def test_first_view_of_a_slow_room(self):
        self.assertEqual(self.join("slow.*").state, ANN)

    def test_rooms_reply(self):
        self.assertEqual(self.wait(self.join("shared.*").ask("dealer")), ANN)

    def test_rooms_state(self):
        self.assertEqual(self.join("shared.*").state, {"dealer": ANN})

    def test_job_without_models(self):
        self.assertEqual(self.run_job(show_pet).result, {"name": "rex"})


class MaskingValidatorTests(TypedNodeCase):
    """The row of a card without an owner does not fit its model, whose validator masks the number."""

    def setUp(self):
        self.start(CardPlugin(), rooms={"classes": [f"{__name__}:CardRoom"]})
        self.client = self.wait(self.node.connect(user="eve"))

    def assert_number_is_hidden(self, show):
        self.assertEqual(show("ann"), {"owner": "ann", "number": "*9876"})
        error = self.assertRaises(RelayError, show, "")
        self.assertEqual(error.label, "internal")
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)

    def call(self, name, owner):
        return self.wait(self.client.call(name, owner, codec="json")).value

    def test_plugins_call(self):
        self.assert_number_is_hidden(lambda owner: self.call("cards.show", owner))

    def test_plugins_call_with_a_model_in_a_struct(self):
        self.assert_number_is_hidden(lambda owner: self.call("cards.page", owner)["card"])

    def test_job(self):
        def run(owner):
            def show_card(job) -> Card:
                return card_row(owner)

            return self.run_job(show_card)

        self.assertEqual(run("ann").result, {"owner": "ann", "number": "*9876"})
        self.assertEqual(run("").state, "dead")
        self.assertEqual(len(self.flushLoggedErrors(BadBody)), 1)

    def test_clients_procedure(self):
        def show_card(request) -> Card:
            return card_row(request.value)

        self.wait(self.client.register("show", show_card))
        self.assert_number_is_hidden(lambda owner: self.call("show", owner))

    def test_rooms_reply(self):
        room = self.wait(self.client.rooms.join_or_create("cards.*"))
        self.assert_number_is_hidden(lambda owner: self.wait(room.ask("card", owner)))
