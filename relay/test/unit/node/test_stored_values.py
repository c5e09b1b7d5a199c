"""Tests that a value comes back equal from a key, a job or a history, or else that its writer is warned."""

import dataclasses
import logging
from logging.handlers import BufferingHandler
from typing import Annotated, Generic, TypeVar

import attrs
import msgspec
import pydantic
from hypothesis import HealthCheck, given, settings
from pydantic import BaseModel, Field, SecretStr
from zope.interface import implementer

from relay.app import Context
from relay.backend import Backend, outbox
from relay.errors import BadBody, LimitExceeded
from relay.interfaces import IRelayPlugin
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.generated_types import HIDDEN_TEXT, SECRET_TEXT, SPECIAL_MODELS, typed_values
from relay.wire.job_tracking import PROGRESS_DEPTH_MAX
from relay.wire.typed import stored_values

T = TypeVar("T")


class Login(BaseModel):
    token: SecretStr


class Paging(BaseModel):
    size: int = Field(10, serialization_alias="pageSize")
    cursor: str = Field("", exclude=True)


LOGIN = Login(token=SECRET_TEXT)
MASKED_LOGIN = "Login.token becomes asterisks; relay never reveals a secret"


class Logins:
    async def announce(self, channel: str, ctx: Context) -> None:
        await ctx.publish(channel, LOGIN)


@implementer(IRelayPlugin)
class LoginPlugin:
    name = "logins"

    def routes(self):
        return [Logins()]


class StoredValueCase(InProcessCase):
    def setUp(self):
        self.start(LoginPlugin(), queues=[{"pattern": "**"}], channels=[{"pattern": "kept", "history": {}}])
        self.client = self.wait(self.node.connect())
        self.handler = BufferingHandler(capacity=1000)
        stored_values.log.addHandler(self.handler)
        self.addCleanup(stored_values.log.removeHandler, self.handler)
        self.forget_warnings()

    def forget_warnings(self):
        stored_values._record_for.cache_clear()
        self.handler.flush()

    def warnings(self):
        return [record.getMessage() for record in self.handler.buffer]

    def assert_warned(self, *texts):
        self.assertEqual(len(self.warnings()), len(texts), self.warnings())
        for text, warning in zip(texts, self.warnings(), strict=True):
            self.assertIn(text, warning)

    def put(self, value):
        self.wait(self.client.keys.put("key", value))


class PlaceTests(StoredValueCase):
    def test_configuration(self):
        self.wait(self.client.config.put("login", LOGIN))
        self.assert_warned(MASKED_LOGIN)

    def test_inbox(self):
        self.wait(self.client.push("login", LOGIN, user="ann", level=1))
        self.assert_warned(MASKED_LOGIN)

    def test_retained_message(self):
        self.wait(self.client.publish("live", LOGIN, flags=["retained"]))
        self.assert_warned(MASKED_LOGIN)

    def test_publication_without_acknowledgement(self):
        self.wait(self.client.publish("kept", LOGIN, ack=False))
        self.assert_warned(MASKED_LOGIN)

    def test_secret_in_a_calls_argument(self):
        self.wait(self.client.register("log_in", lambda call: None))
        for _ in range(2):
            self.wait(self.client.call("log_in", LOGIN))
        self.assert_warned(MASKED_LOGIN)

    def test_plugins_publication(self):
        self.wait(self.node.publish("kept", LOGIN))
        self.assert_warned(MASKED_LOGIN)

    def test_handlers_publication(self):
        self.wait(self.client.call("logins.announce", "kept"))
        self.assert_warned(MASKED_LOGIN)

    def test_publication_that_is_not_stored_gets_no_warning(self):
        self.wait(self.client.publish("live", LOGIN))
        self.wait(self.node.publish("live", LOGIN))
        self.wait(self.client.call("logins.announce", "live"))
        self.assert_warned()

    def test_handler_learns_that_its_progress_is_too_deep(self):
        refusals = []
        progress = [msgspec.Raw(b"[" * PROGRESS_DEPTH_MAX + b"]" * PROGRESS_DEPTH_MAX)]

        def report(job):
            refusals.append(self.assertRaises(LimitExceeded, job.progress, progress))

        self.wait(self.client.consume("jobs", report, track=True))
        self.wait(self.client.enqueue("jobs", track=True))
        self.pass_time(0.1)
        self.assertIn("levels deep", str(refusals[0]))

    def test_back_end(self):
        self.patch(Backend, "request", lambda *arguments, **fields: {"offset": 1})
        backend = Backend("http://relay.invalid")
        for store in (backend.publish, backend.push, backend.enqueue):
            self.forget_warnings()
            store("logins", LOGIN)
            self.assert_warned(MASKED_LOGIN)

    def test_outbox(self):
        self.patch(outbox, "execute", lambda *arguments, **values: None)
        outbox.Outbox(None).enqueue("logins", LOGIN)
        self.assert_warned(MASKED_LOGIN)


class WarningTests(StoredValueCase):
    def test_secret_stays_masked(self):
        self.put(LOGIN)
        self.assertEqual(self.wait(self.client.keys.get("key")).value, '{"token":"**********"}')

    def test_secret_that_the_model_reveals_gets_no_warning(self):
        class Revealed(Login):
            reveal = pydantic.field_serializer("token")(lambda token: token.get_secret_value())

        self.put(Revealed(token=SECRET_TEXT))
        self.assert_warned()

    def test_serializer_runs_once_for_each_write(self):
        numbers = []

        class Ticket(BaseModel):
            number: int
            record = pydantic.field_serializer("number")(lambda number: numbers.append(number) or number)

        self.put(Ticket(number=1))
        self.put([Ticket(number=2)])
        self.assertEqual(numbers, [1, 2])

    def test_computed_field_runs_once_for_each_write(self):
        tickets = []

        class Ticket(BaseModel):
            @pydantic.computed_field
            def number(self) -> int:
                tickets.append(self)
                return len(tickets)

        self.put([Ticket()])
        self.assertEqual(len(tickets), 1)

    def test_each_field_is_named_once_when_it_first_loses_something(self):
        for value in (Paging(), Paging(size=50), Paging(size=60), Paging(cursor="next")):
            self.put(value)
        self.assert_warned("Paging.size is written as 'pageSize'", "Paging.cursor is excluded")

    def test_reader_does_not_begin_to_accept_the_alias_for_output(self):
        self.put({"pageSize": 50})
        self.assertEqual(self.wait(self.client.keys.get("key", Paging)).value.size, 10)

    def test_field_that_makes_the_value_unreadable_is_named(self):
        class Price(BaseModel, extra="forbid"):
            @pydantic.computed_field
            def gross(self) -> int:
                return 2

        self.put(Price())
        self.assert_warned("gross: Extra inputs are not permitted")

    def test_member_of_a_union_that_is_read_as_another(self):
        """The declarations do not show this loss, so the check must read the value back."""

        class Search(BaseModel):
            words: str

        class Request(BaseModel):
            step: Paging | Search = Field(union_mode="left_to_right")

        self.put(Request(step=Search(words="tea")))
        self.assert_warned("Request.step changes from Search to Paging")

    def test_model_inside_containers(self):
        self.put({"ann": [(1, LOGIN)]})
        self.assert_warned(MASKED_LOGIN)

    def test_bytes_beside_a_model(self):
        self.put((b"data", Paging()))
        self.assert_warned("a stored bytes does not come back equal")

    def test_generic_struct_is_checked_by_its_contents(self):
        class Box(msgspec.Struct, Generic[T]):
            content: T

        self.put(Box(LOGIN))
        self.assert_warned(MASKED_LOGIN)

    def test_plain_class_is_not_initialized_again(self):
        created = []

        @dataclasses.dataclass
        class Ticket:
            login: Login

            def __post_init__(self):
                created.append(self)

        self.put(Ticket(LOGIN))
        self.assertEqual(len(created), 1)

    def test_failing_check_does_not_fail_the_write(self):
        @dataclasses.dataclass
        class Fragile:
            size: "int('many')"

        self.put(Fragile(1))
        self.assert_warned("cannot be checked: inspecting it raises ValueError")

    def test_large_object_is_not_read_back(self):
        self.patch(stored_values, "READ_BACK_BYTES_MAX", 10)
        self.put(LOGIN)
        self.assert_warned(f"may not come back equal: {MASKED_LOGIN}")

    def test_only_the_first_instances_are_checked(self):
        self.put([Paging()] * stored_values.INSTANCES_MAX + [Paging(size=50)])
        self.assert_warned()

    def test_only_the_first_parts_are_searched(self):
        self.put([0] * stored_values.PARTS_MAX + [LOGIN])
        self.assert_warned()

    def test_silenced_logger_turns_the_check_off(self):
        stored_values.log.setLevel(logging.ERROR)
        self.addCleanup(stored_values.log.setLevel, logging.NOTSET)
        self.patch(stored_values, "_find_objects", self.fail)
        self.put(LOGIN)


class ApplicationCodeTests(StoredValueCase):
    """The writer is warned of a secret, although none of the code that creates an instance runs again."""

    calls = 0

    def count(self, value=0, *ignored):
        self.calls += 1
        return value

    def assert_not_created_again(self, cls):
        value = cls(token=LOGIN.token)
        model = pydantic.create_model("Outer", metadata=(list[cls], ...), __config__={"arbitrary_types_allowed": True})
        holders = [value, msgspec.defstruct("Outer", [("inner", cls)])(value)]
        if isinstance(value, BaseModel):
            holders.append(model(metadata=[value]))
        self.calls = 0
        for holder in holders:
            self.put(holder)
        self.assertEqual(self.calls, 0)
        self.assertEqual(str(self.warnings()).count("Account.token becomes asterisks"), len(holders))

    def test_validator(self):
        class Account(BaseModel):
            token: Annotated[SecretStr, pydantic.AfterValidator(lambda token: self.count(token))]

        self.assert_not_created_again(Account)

    def test_model_post_init(self):
        count = self.count

        class Account(Login):
            _cache: int = 0

            def model_post_init(self, context):
                count()

        self.assert_not_created_again(Account)

    def test_own_init(self):
        count = self.count

        class Account(Login):
            def __init__(self, **fields):
                super().__init__(**count(fields))

        self.assert_not_created_again(Account)

    def test_finalizer(self):
        count = self.count

        class Account(Login):
            def __del__(self):
                count()

        self.assert_not_created_again(Account)

    def test_factory_of_private_attribute(self):
        class Account(Login):
            _number: int = pydantic.PrivateAttr(default_factory=lambda: self.count())

        self.assert_not_created_again(Account)

    def test_factory_of_excluded_field(self):
        class Account(Login):
            number: int = Field(default_factory=lambda: self.count(), exclude=True)

        self.assert_not_created_again(Account)

    def test_pydantic_dataclass(self):
        count = self.count

        @pydantic.dataclasses.dataclass
        class Account:
            token: SecretStr

            def __post_init__(self):
                count()

        self.assert_not_created_again(Account)

    def test_attrs_validator(self):
        @attrs.define
        class Account:
            token: SecretStr = attrs.field(validator=self.count)

        self.assert_not_created_again(Account)

    def test_fields_with_their_defaults_get_no_warning(self):
        class Checked(Paging):
            check = pydantic.field_validator("size")(lambda size: size)

        self.put(Checked())
        self.assert_warned()


class GeneratedTypeTests(StoredValueCase):
    def setUp(self):
        super().setUp()
        self.jobs = []
        self.wait(self.client.consume("jobs", self.jobs.append))

    def through_key(self, value):
        self.put(value)
        return lambda annotation: self.wait(self.client.keys.get("key", annotation)).value

    def through_job(self, value):
        self.wait(self.client.enqueue("jobs", value, codec="msgpack"))
        self.pass_time(0.1)
        return self.jobs.pop().decode

    def through_history(self, value):
        published = self.wait(self.client.publish("kept", value))
        [event] = self.wait(self.client.history("kept", after=published.offset - 1)).events
        return event.decode

    @settings(max_examples=100, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
    @given(typed_values(roots=("model", "struct", "dataclass", "pydantic dataclass", *SPECIAL_MODELS)))
    def test_writer_is_warned_exactly_if_the_value_changes(self, example):
        value = example.load().value
        for store in (self.through_key, self.through_job, self.through_history):
            self.forget_warnings()
            read = store(value)
            try:
                is_equal = read(type(value)) == value
            except BadBody:
                is_equal = False
            self.assertEqual(is_equal, not self.warnings(), (store.__name__, self.warnings()))
            self.assertNotRegex(str(self.warnings()), f"{SECRET_TEXT}|{HIDDEN_TEXT}")

    @settings(max_examples=100, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
    @given(typed_values(roots=("model", "struct"), without=("mixed union",)))
    def test_declarations_predict_each_change(self, example):
        self.patch(stored_values, "has_decoding_hooks", lambda cls: True)
        self.forget_warnings()
        value = example.load().value
        read = self.through_key(value)
        if not self.warnings():
            self.assertEqual(read(type(value)), value)
        self.assertNotRegex(str(self.warnings()), f"{SECRET_TEXT}|{HIDDEN_TEXT}")
