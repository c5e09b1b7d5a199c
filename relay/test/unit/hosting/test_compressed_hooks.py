"""Tests for what the hooks that inspect messages get of a compressed body."""

import msgspec
from twisted.internet.task import deferLater
from zope.interface import implementer

from relay.client.options import ClientOptions
from relay.errors import FilterError
from relay.interfaces import IRelayPlugin
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire import filters, kinds
from relay.wire.message import Message

GZIP = (filters.known()["gzip"],)


@implementer(IRelayPlugin)
class Censor:
    name = "censor"
    message_names = ("chat",)

    def __init__(self):
        self.seen = []

    def before_publish(self, session, message):
        self.seen.append(message.body)
        return msgspec.structs.replace(message, body=b"****") if message.body == b"darn" else None


class SlowCensor(Censor):
    async def before_publish(self, session, message):
        await deferLater(self.clock, 0.1)
        return super().before_publish(session, message)


class CompressedBodyTests(InProcessCase):
    def start_with(self, censor):
        self.censor = censor
        self.start(censor, handlers={"discover": False})
        censor.clock = self.clock
        self.client = self.connect_outside(ClientOptions(resume=False))

    def inspect(self, body, name="chat"):
        """Return a publication that claims to be compressed, and what the hooks make of it."""
        message = Message(kinds.PUBLISH, name, body, kinds.TEXT, fields={kinds.FILTERS: GZIP})
        result = self.hub.hooks.before_publish(self.session_of(self.client), message)
        return message, result if isinstance(result, Message) else self.wait(result)

    def test_subscriber_gets_the_replacement(self):
        self.start_with(Censor())
        events = aiter(self.wait(self.connect().subscribe("chat")))
        self.wait(self.client.publish("chat", "darn", filters=("gzip",)))
        self.assertEqual(self.wait(anext(events)).value, "****")

    def test_kept_message_stays_compressed(self):
        self.start_with(Censor())
        self.assertIs(*self.inspect(filters.wrap(b"hello", GZIP)))
        self.assertEqual(self.censor.seen, [b"hello"])

    def test_message_that_a_coroutine_keeps_stays_compressed(self):
        self.start_with(SlowCensor())
        self.assertIs(*self.inspect(filters.wrap(b"hello", GZIP)))
        self.assertEqual(self.censor.seen, [b"hello"])

    def test_damaged_body_is_refused(self):
        self.start_with(Censor())
        self.assertRaises(FilterError, self.inspect, b"not gzip")

    def test_body_that_no_hook_inspects_is_not_decompressed(self):
        self.start_with(Censor())
        self.assertIs(*self.inspect(b"not gzip", name="other"))
