"""Tests for the migration of rooms whose state has pydantic models."""

import random
from collections import deque
from typing import Annotated, Any

import msgspec
import pydantic
from hypothesis import HealthCheck, given, settings
from pydantic import BaseModel, Field, SecretStr
from twisted.logger import capturedLogs, formatEvent

from relay.core.rooms import migration
from relay.core.rooms.hidden_state import create_supplement, restore_state
from relay.errors import RelayError, Unsupported
from relay.rooms import Room
from relay.test.support.fixtures.rooms import RoomCase
from relay.test.support.generated_types import HIDDEN_TEXT, SECRET_TEXT, typed_values
from relay.wire.bodies import encode_json

MASK = "**********"


class Table(BaseModel, arbitrary_types_allowed=True):
    pot: int = 0
    deck: list[int] = Field([], exclude=True)


class Noted(Table):
    _note: str = ""
    _seen: set[int] = pydantic.PrivateAttr(default_factory=set)
    _other = None


class Password(BaseModel):
    code: str = SECRET_TEXT
    write = pydantic.field_serializer("code")(lambda code: MASK)
    read = pydantic.field_validator("code")(lambda code: code.strip())


def room_with(state, annotation=None):
    class Cards(Room):
        pattern = "game.*"

        def created(self):
            self.state = state

    Cards.__annotations__ = {"state": annotation or type(state)}
    return Cards


class ModelCase(RoomCase):
    def open(self, room_class, **options):
        self.start(room_class, **options)
        self.ann = self.player("ann")
        return self.ann.join()

    def runner(self):
        [runner] = [runner for node in self.nodes for runner in node.rooms.host.runners.values()]
        return runner


class MigrationTests(ModelCase):
    count = 2

    def migrate(self, room_class, **options):
        """Return the state on the second node, and keep what was logged in ``warnings``."""
        with capturedLogs() as events:
            self.open(room_class, **options)
            self.migrate_room()
        self.warnings = [event["problem"] for event in events if "problem" in event]
        return self.runner().room.state

    def carry_state(self, room_class):
        """Return the state that relay hands to a room's ``restore``, which could still set a lost secret itself."""
        with capturedLogs() as events:
            self.open(room_class)
            room, room_type = self.runner().room, self.runner().room_type
            shown = msgspec.json.decode(encode_json(room.state))
            room.state = restore_state(room_type, shown, create_supplement(room_type, room.state, shown).data)
            self.wait(0.2)
        self.warnings = [event["problem"] for event in events if "problem" in event]
        return room.state

    def assert_kept(self, state, annotation=None):
        self.assertEqual(self.migrate(room_with(state, annotation)), state)
        self.assertEqual(self.warnings, [])

    def assert_skipped(self, annotation, value, reason):
        model = pydantic.create_model("Odd", __base__=Table, odd=(annotation, Field(None, exclude=True)))
        self.assertEqual(self.migrate(room_with(model(deck=[7], odd=value))), model(deck=[7]))
        [warning] = self.warnings
        self.assertRegex(warning, rf"^Odd.odd is skipped .*{reason}.*save\(\)")

    def test_excluded_field_is_kept_and_stays_hidden(self):
        self.assert_kept(Table(pot=5, deck=[7, 8]))
        self.assertEqual(self.ann.read(), {"pot": 5})

    def test_required_excluded_field_with_models(self):
        class Hall(BaseModel):
            tables: deque[Table] = Field(exclude=True)

        self.assert_kept(Hall(tables=[Table(deck=[7])]))

    def test_models_in_a_struct(self):
        class Hall(msgspec.Struct, rename="camel"):
            all_tables: dict[int, list[Table]]

        self.assert_kept(Hall({2: [Table(deck=[7])], 1: [Table(deck=[8])]}))

    def test_aliases_and_computed_fields(self):
        class Score(BaseModel, extra="forbid"):
            home: int = Field(0, serialization_alias="left")
            away: int = Field(0, validation_alias="guests")

            @pydantic.computed_field
            def total(self) -> int:
                return self.home + self.away

        self.assert_kept(Score(home=1, guests=2))

    def test_field_that_a_serializer_hides(self):
        class Hand(BaseModel):
            cards: Annotated[list[int], pydantic.PlainSerializer(len)]

        self.assert_kept(Hand(cards=[7, 8]))

    def test_serializer_that_a_validator_reverses(self):
        class Hand(BaseModel):
            card: int
            write = pydantic.field_serializer("card")(lambda card: -card)
            read = pydantic.field_validator("card")(lambda card: -card)

        self.assert_kept(Hand(card=7))

    def test_field_that_cannot_be_encoded_is_skipped(self):
        self.assert_skipped(random.Random, random.Random(), "cannot be encoded")

    def test_field_that_would_change_its_type_is_skipped(self):
        self.assert_skipped(Any, {1}, "from set to list")

    def test_excluded_secret_is_kept(self):
        vault = pydantic.create_model("Vault", code=(SecretStr, Field(exclude=True)))
        self.assert_kept(vault(code=SECRET_TEXT))
        self.assertEqual(self.ann.read(), {})

    def test_secrets_are_kept_and_stay_masked(self):
        class Vault(BaseModel):
            code: SecretStr
            keys: list[pydantic.SecretBytes]
            pin: pydantic.Secret[int] | None

        self.assert_kept(Vault(code=SECRET_TEXT, keys=[b"key"], pin=1234))
        self.assertEqual(self.ann.read(), {"code": MASK, "keys": [MASK], "pin": MASK})

    def test_secret_outside_a_model_is_kept(self):
        self.assert_kept({"code": SecretStr(SECRET_TEXT)}, dict[str, SecretStr])

    def test_secret_that_would_return_as_text_is_not_carried(self):
        class Vault(Table):
            code: str | SecretStr

        state = self.carry_state(room_with(Vault(deck=[7], code=SecretStr(SECRET_TEXT))))
        self.assertEqual(state, Vault(deck=[7], code=MASK))

    def assert_only_odd_secret_is_lost(self, annotation, odd, **options):
        class Vault(BaseModel):
            code: SecretStr
            spare: SecretStr = Field(exclude=True)
            odd: annotation = Field(None, **options)

        state = self.carry_state(room_with(Vault(code=SECRET_TEXT, spare="spare", odd=odd)))
        self.assertEqual((state.code, state.spare), (SecretStr(SECRET_TEXT), SecretStr("spare")))
        self.assertEqual(set(self.ann.read().values()), {MASK})
        [warning] = self.warnings
        self.assertIn(".odd ", warning)

    def test_ambiguous_secret_does_not_hold_back_the_others(self):
        self.assert_only_odd_secret_is_lost(str | SecretStr, SecretStr(SECRET_TEXT))

    def test_excluded_ambiguous_secret_does_not_hold_back_the_others(self):
        self.assert_only_odd_secret_is_lost(str | SecretStr, SecretStr(SECRET_TEXT), exclude=True)

    def test_secret_without_a_json_form_does_not_hold_back_the_others(self):
        self.assert_only_odd_secret_is_lost(pydantic.SecretBytes, b"\xff")

    def test_secret_that_a_validator_refuses_does_not_hold_back_the_others(self):
        class Vault(BaseModel):
            code: SecretStr
            odd: SecretStr = Field(SecretStr("x"), min_length=2)

        state = self.carry_state(room_with(Vault(code=SECRET_TEXT)))
        self.assertEqual(state, Vault(code=SECRET_TEXT, odd=MASK))

    def test_several_refused_secrets_do_not_hold_back_the_others(self):
        class Vault(BaseModel):
            code: SecretStr
            odd: SecretStr = Field(SecretStr("x"), min_length=2)
            ambiguous: str | SecretStr = SecretStr(SECRET_TEXT)
            odder: SecretStr = Field(SecretStr("y"), min_length=2)
            spare: SecretStr | None = Field(None, exclude=True)

        state = self.carry_state(room_with(Vault(code=SECRET_TEXT, spare="spare")))
        self.assertEqual(state, Vault(code=SECRET_TEXT, spare="spare", odd=MASK, ambiguous=MASK, odder=MASK))

    def test_masked_field_of_a_model_that_returns_as_a_dictionary_is_not_carried(self):
        vault = pydantic.create_model("Vault", code=(SecretStr, SecretStr(SECRET_TEXT)))
        for model in (vault, Password):
            self.carry_state(room_with(model(), Annotated[dict | model, Field(union_mode="left_to_right")]))
            self.assertEqual(self.ann.read(), {"code": MASK})

    def test_serializer_that_its_validator_does_not_reverse(self):
        self.assert_kept(Password())
        self.assertEqual(self.ann.read(), {"code": MASK})

    def test_serializer_whose_output_is_invalid_beside_a_model_validator(self):
        class Hand(BaseModel):
            cards: Annotated[list[int], pydantic.PlainSerializer(len)]
            check = pydantic.model_validator(mode="after")(lambda hand: hand)

        self.assert_kept(Hand(cards=[7, 8]))

    def test_model_serializer(self):
        class Rounded(Table):
            write = pydantic.model_serializer(lambda self: {"hundreds": self.pot // 100})

        self.assert_kept(Rounded(pot=250, deck=[7]))
        self.assertEqual(self.ann.read(), {"hundreds": 2})

    def test_restore_that_uses_the_field_gets_the_serializers_output(self):
        class Repairing(room_with(Password())):
            def restore(self, saved):
                self.state.code += "!"

        self.assertEqual(self.migrate(Repairing).code, MASK + "!")

    def test_iterator_is_not_used_up(self):
        numbers = iter(range(3))
        self.assert_skipped(Any, [numbers], "iterator")
        self.assertEqual(list(numbers), [0, 1, 2])

    def test_reference_to_the_parent_is_skipped(self):
        class Seat(Table):
            hall: Any = Field(None, exclude=True)

        hall = {"first": Seat(deck=[7])}
        hall["first"].hall = hall
        self.assertEqual(self.migrate(room_with(hall, dict[str, Seat])), {"first": Seat(deck=[7])})
        self.assertIn("refers back", self.warnings[0])

    def test_secret_that_no_check_has_sampled_is_named_by_the_migration(self):
        class Vault(BaseModel):
            code: Any = None

        state = Vault()
        self.open(room_with(state))
        state.code = SecretStr(SECRET_TEXT)
        with capturedLogs() as events:
            self.assertRaises(Unsupported, migration.serialize_room, self.runner())
        self.assertIn("self.state.code becomes asterisks", formatEvent(events[0]))

    def test_private_attributes_are_kept_and_stay_hidden(self):
        state = {"north": [Noted(deck=[7]), Noted()]}
        state["north"][1]._note = "marked"
        state["north"][1]._seen = {3, 4}
        self.assert_kept(state, dict[str, list[Noted]])
        self.assertEqual(self.ann.read(), {"north": [{"pot": 0}] * 2})

    def test_private_attribute_that_json_would_change_is_named(self):
        state = Noted()
        state._other = {1}
        self.migrate(room_with(state))
        self.assertRegex(self.warnings[0], r"^self.state._other changes from set .*save\(\)")

    def test_private_reference_into_the_state_is_not_copied(self):
        state = Noted(deck=[7])
        state._other = state.deck
        self.assertIsNone(self.migrate(room_with(state))._other)
        self.assertIn("self.state._other changes", self.warnings[0])

    def test_room_that_carries_a_private_attribute_itself_finds_it_empty(self):
        state = Noted()
        state._note = "marked"

        class Saving(room_with(state)):
            def save(self):
                return self.state._note

            def restore(self, saved):
                self.state._note += saved

        self.assertEqual(self.migrate(Saving)._note, "marked")

    def test_model_that_returns_as_a_dictionary_reveals_nothing(self):
        ambiguous = Annotated[dict | Table, Field(union_mode="left_to_right")]
        hall = pydantic.create_model("Hall", table=(ambiguous, ...))
        self.migrate(room_with(hall(table=Table(deck=[7]))))
        self.assertEqual(self.ann.read(), {"table": {"pot": 0}})

    def test_room_that_carries_the_field_itself_finds_it_empty(self):
        class Saving(room_with(Table(deck=[7]))):
            def save(self):
                return self.state.deck

            def restore(self, saved):
                self.state.deck += saved

        self.assertEqual(self.migrate(Saving).deck, [7])
        self.assertEqual(self.warnings, [])

    def test_room_whose_required_hidden_fields_do_not_fit_keeps_running_where_it_is(self):
        with capturedLogs() as events:
            self.open(room_with(Table(pot=5, deck=[7] * 5000)), move_bytes_max=5000)
            [home] = self.homes()
            self.nodes[home - 1].draining = True
            self.wait(2)
        self.assertEqual((self.homes(), self.runner().room.state.deck), ([home], [7] * 5000))
        logged = "\n".join(map(formatEvent, events))
        self.assertIn("raise rooms.move_bytes_max", logged)
        self.assertIn("cannot move to another node: with its hidden fields", logged)

    def test_later_version_cannot_take_a_room_without_its_required_field(self):
        self.open(room_with(Table(pot=5, deck=[7])))
        transfer = migration.serialize_room(self.runner())
        later = pydantic.create_model("Later", pot=(int, 0), deck=(str, Field("", exclude=True)))
        self.open(room_with(later()))
        self.assertRaises(RelayError, migration.restore_room, self.runner(), transfer)
        self.assertEqual(len(self.flushLoggedErrors()), 1)


class InputTests(ModelCase):
    def test_keys_of_a_dictionary_are_converted_from_json(self):
        inputs = []

        class Orders(room_with(Table())):
            def input(self, player, value: dict[int, str]):
                inputs.append(value)

        self.open(Orders)
        self.ann.send(seq=1, value={"7": "north"})
        self.wait(0.2)
        self.assertEqual(inputs, [{7: "north"}])


class Safe(BaseModel):
    code: SecretStr | None = None
    ambiguous: str | SecretStr = ""
    excluded: Any = Field(None, exclude=True)


class RequiredSecretTests(ModelCase):
    count = 2
    secret = SecretStr(SECRET_TEXT)

    def assert_stays(self, state, annotation=None):
        with capturedLogs() as events:
            self.open(room_with(state, annotation), warnings=False)
            [home] = self.homes()
            self.nodes[home - 1].draining = True
            self.wait(2)
        self.assertEqual(self.homes(), [home])
        logged = "\n".join(map(formatEvent, events))
        self.assertIn("cannot move to another node: it would lose a secret", logged)
        self.assertNotIn(SECRET_TEXT, logged)

    def test_room_stays_if_a_secret_would_return_as_text(self):
        self.assert_stays(Safe(code=self.secret, ambiguous=self.secret))

    def test_room_stays_if_an_excluded_secret_would_be_skipped(self):
        self.assert_stays(Safe(excluded=[self.secret]))

    def test_room_stays_if_the_secrets_model_is_not_declared(self):
        self.assert_stays({"safe": Safe(code=self.secret)}, dict)

    def test_room_migrates_if_it_skips_only_a_field_without_secrets(self):
        self.open(room_with(Safe(code=self.secret, excluded=random.Random())))
        self.migrate_room()
        self.assertEqual(self.runner().room.state, Safe(code=self.secret))

    def test_room_migrates_if_it_restores_the_secret_itself(self):
        class Restoring(room_with(Safe(ambiguous=self.secret))):
            def restore(self, saved):
                self.state.ambiguous = SecretStr("restored")

        self.open(Restoring)
        self.migrate_room()
        self.assertEqual(self.runner().room.state.ambiguous, SecretStr("restored"))

    def test_no_checkpoint_is_made_without_the_secret(self):
        self.open(room_with(Safe(code=self.secret, ambiguous=self.secret)))
        error = self.assertRaises(Unsupported, migration.serialize_room, self.runner(), is_checkpoint=True)
        self.assertIn("would lose a secret in `ambiguous`", str(error))


class GeneratedTypeTests(ModelCase):
    def reload(self, state, annotation):
        """Return whether the state came back equal, and the warnings."""
        with capturedLogs() as events:
            name = self.open(room_with(state, annotation))
            try:
                checkpoint = migration.serialize_room(self.runner(), is_checkpoint=True)
            except Unsupported as refusal:
                return False, [str(refusal)]
            self.assertNotIn(SECRET_TEXT, repr(checkpoint))
            self.nodes[0].rooms.host.reload("default", name)
        self.flushLoggedErrors(msgspec.ValidationError)
        restored = self.runner().room.state
        self.assertNotIn(SECRET_TEXT.encode(), encode_json(restored))
        return restored is not state and restored == state, [each["problem"] for each in events if "problem" in each]

    @settings(max_examples=100, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
    @given(typed_values(without=["mixed union"]))
    def test_state_comes_back_equal_or_warns(self, example):
        module = example.load()
        is_equal, warnings = self.reload({"value": module.value}, dict[str, module.Annotation])
        self.assertTrue(is_equal or warnings)
        self.assertNotRegex(str(warnings), f"{SECRET_TEXT}|{HIDDEN_TEXT}")

    @settings(max_examples=100, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
    @given(typed_values(["model"], without=["subclass", "smart union", "ordered union"]))
    def test_model_with_unambiguous_types_comes_back_equal(self, example):
        module = example.load()
        self.assertEqual(self.reload(module.value, module.Annotation), (True, []))
