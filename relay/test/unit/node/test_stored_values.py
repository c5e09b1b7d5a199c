"""Tests that a secret is refused where its reader would need it, and masked where it is shown."""

import msgspec
import pydantic
from pydantic import BaseModel, Field, Secret, SecretBytes, SecretStr
from zope.interface import implementer

from relay.app import Context
from relay.backend import Backend, outbox
from relay.errors import BadBody, LimitExceeded, NotFound
from relay.interfaces import IRelayPlugin
from relay.rooms import Room
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire.job_tracking import PROGRESS_DEPTH_MAX

MASK = "**********"


class Login(BaseModel):
    token: SecretStr


class Pin(Secret[int]):
    pass


LOGIN = Login(token="sesame")


class Logins:
    async def ask_back(self, ctx: Context) -> None:
        await ctx.call("log_in", LOGIN)


@implementer(IRelayPlugin)
class LoginPlugin:
    name = "logins"

    def routes(self):
        return [Logins()]


class Lobby(Room):
    pattern = "lobby.*"


class StoredValueCase(InProcessCase):
    def setUp(self):
        self.start(
            LoginPlugin(),
            queues=[{"pattern": "**"}],
            channels=[{"pattern": "kept", "history": {}}],
            rooms={"classes": [f"{__name__}:Lobby"]},
        )
        self.client = self.wait(self.node.connect(user="ann"))

    def assert_refused(self, function, *arguments, **options):
        with self.assertRaisesRegex(BadBody, "would arrive as asterisks; send it as plain text"):
            self.wait(function(*arguments, **options))

    def store(self, value):
        self.wait(self.client.keys.put("key", value))
        return self.wait(self.client.keys.get("key", type(value))).value


class PlaceTests(StoredValueCase):
    def test_job(self):
        for options in ({}, {"codec": "msgpack"}, {"filters": ["gzip"]}):
            self.assert_refused(self.client.enqueue, "jobs", LOGIN, **options)

    def test_key(self):
        self.assert_refused(self.client.keys.put, "key", LOGIN)
        self.assertRaises(NotFound, self.wait, self.client.keys.get("key"))

    def test_configuration(self):
        self.assert_refused(self.client.config.put, "login", LOGIN)

    def test_argument_of_a_call(self):
        self.assert_refused(self.client.call, "log_in", LOGIN)

    def test_argument_of_a_handlers_call(self):
        self.assert_refused(self.client.call, "logins.ask_back")

    def test_request_to_a_room(self):
        room = self.wait(self.client.rooms.join_or_create("lobby.*"))
        self.assert_refused(room.ask, "log_in", LOGIN)

    def test_back_end(self):
        self.patch(Backend, "request", lambda *arguments, **fields: self.fail("the request was sent"))
        backend = Backend("http://relay.invalid")
        self.assert_refused(backend.enqueue, "jobs", LOGIN)
        self.assert_refused(backend.call_room, "lobby.1", "log_in", login=LOGIN)

    def test_outbox(self):
        self.patch(outbox, "execute", lambda *arguments, **values: self.fail("the row was inserted"))
        self.assert_refused(outbox.Outbox(None).enqueue, "jobs", LOGIN)

    def test_publication_is_masked(self):
        self.wait(self.client.publish("kept", LOGIN))
        [event] = self.wait(self.client.history("kept")).events
        self.assertEqual(event.value, {"token": MASK})

    def test_handler_learns_that_its_progress_is_too_deep(self):
        refusals = []
        progress = [msgspec.Raw(b"[" * PROGRESS_DEPTH_MAX + b"]" * PROGRESS_DEPTH_MAX)]

        def report(job):
            refusals.append(self.assertRaises(LimitExceeded, job.progress, progress))

        self.wait(self.client.consume("jobs", report, track=True))
        self.wait(self.client.enqueue("jobs", track=True))
        self.pass_time(0.1)
        self.assertIn("levels deep", str(refusals[0]))


class ValueTests(StoredValueCase):
    def test_kinds_of_secret(self):
        for secret in (SecretStr("sesame"), SecretBytes(b"sesame"), Pin(7)):
            self.assert_refused(self.client.keys.put, "key", [secret])

    def test_secret_behind_many_other_values(self):
        holder = msgspec.defstruct("Holder", ["login"])
        self.assert_refused(self.client.keys.put, "key", {"all": [*range(1000), holder(LOGIN)]})

    def test_secret_that_its_model_reveals_comes_back(self):
        class Revealed(Login):
            note: str = "**** important ****"
            reveal = pydantic.field_serializer("token", when_used="json")(lambda token: token.get_secret_value())

        self.assertEqual(self.store(Revealed(token="sesame")).token.get_secret_value(), "sesame")

    def test_excluded_secret_is_accepted(self):
        class Account(BaseModel):
            token: SecretStr | None = Field(None, exclude=True)

        self.assertIsNone(self.store(Account(token="sesame")).token)

    def test_empty_secret_is_accepted(self):
        self.wait(self.client.keys.put("key", [Login(token=""), MASK]))

    def test_asterisks_in_plain_text_are_accepted(self):
        self.assertEqual(self.store({"rule": MASK}), {"rule": MASK})

    def test_reader_does_not_accept_the_alias_for_output(self):
        class Paging(BaseModel):
            size: int = Field(10, serialization_alias="pageSize")

        self.assertEqual(self.store(Paging(size=50)).size, 10)
