"""Tests for browsing and deleting last values through the HTTP API."""

from __future__ import annotations

import msgspec

from relay.admin.handlers import _retained
from relay.admin.handlers._retained import RetainedOperations
from relay.config import Config
from relay.config.api import Api as ApiConfig
from relay.core.authorization import RESPONSE_CHANNEL_PREFIX
from relay.core.last_values.reader import LastValuePage, LastValueReader
from relay.test.support.fixtures.api import RULES, ApiCase, key
from relay.test.support.fixtures.core import Core
from relay.wire import kinds
from relay.wire.message import Message


class RetainedCase(ApiCase):
    def setUp(self):
        super().setUp()
        RetainedOperations(self.dispatcher, self.core.hub, self.core.router, self.requester)
        self.use_key()

    def use_key(self, **options):
        self.use(ApiConfig(keys=(key("operator", role="operate", **options),)))

    def execute(self, path, **fields):
        self.send(path, msgspec.json.encode(fields), Authorization="Bearer operator")
        self.core.pass_time(0.3)
        answer = self.answer()
        self.assertEqual(answer.status, 200, answer.body)
        return msgspec.json.decode(answer.body)

    def retain(self, *channels, **fields):
        for channel in channels:
            self.execute("publish", channel=channel, retained=True, **{"text": "on", **fields})

    def listed(self, **fields):
        return [value["channel"] for value in self.execute("retained.list", **fields)["values"]]


class BrowsingTests:
    """The tests that apply wherever the values are stored."""

    def test_pages_follow_each_other(self):
        self.retain("c", "a", "d", "b")
        first = self.execute("retained.list", limit=2)
        second = self.execute("retained.list", limit=2, after=first["next"])
        channels = [value["channel"] for value in first["values"] + second["values"]]
        self.assertEqual((channels, second["next"]), (["a", "b", "c", "d"], ""))

    def test_pattern_and_search_select_channels(self):
        self.retain("lamp.hall", "lamp.attic", "door.hall")
        self.assertEqual(self.listed(pattern="lamp.*", search="HALL"), ["lamp.hall"])
        self.assertEqual(self.listed(pattern="door.hall"), ["door.hall"])
        self.assertEqual(self.listed(pattern="door.attic"), [])

    def test_page_is_limited_in_bytes(self):
        self.patch(_retained, "PAGE_BYTES", 4)
        self.retain("a", "b", "c")
        self.assertEqual(self.execute("retained.list")["next"], "b")

    def test_expired_value_is_not_listed(self):
        self.retain("a", ttl_ms=100)
        self.assertEqual(self.listed(), [])

    def test_key_sees_only_its_names(self):
        self.retain("mine.1", "theirs.1")
        self.use_key(names=("mine.*",))
        self.assertEqual(self.listed(), ["mine.1"])

    def test_key_sees_only_its_realm(self):
        self.retain("a")
        self.use_key(realm="other")
        self.assertEqual(
            (self.listed(), self.execute("retained.delete", channel="a")), ([], {"realm": "other", "deleted": False})
        )

    def test_private_response_topic_is_not_listed(self):
        self.retain(f"{RESPONSE_CHANNEL_PREFIX}secret.reply")
        self.assertEqual(self.listed(), [])

    def test_channel_with_only_a_last_value_is_listed(self):
        self.retain("lamp.hall")
        for selection in ({}, {"search": "hall"}, {"pattern": "lamp.*"}, {"pattern": "lamp.hall"}):
            page = self.execute("channel.list", stored=True, **selection)
            self.assertEqual([row["channel"] for row in page["channels"]], ["lamp.hall"], selection)

    def test_details_show_the_value(self):
        self.retain("lamp.hall")
        (value,) = self.execute("channel.show", channel="lamp.hall")["retained"]
        self.assertEqual((value["text"], value["size"]), ("on", 2))

    def test_only_the_named_value_is_deleted(self):
        self.retain("a", "b")
        self.assertEqual(
            (self.execute("retained.delete", channel="a"), self.listed()),
            ({"realm": "default", "deleted": True}, ["b"]),
        )


class MemoryTests(BrowsingTests, RetainedCase):
    def test_content_for_certain_receivers_is_omitted(self):
        event = Message(kinds.EVENT, "a", b"private", kinds.TEXT, fields={kinds.AUDIENCE: lambda session: False})
        self.core.router.last_values.cache("default", event, at_ms=1, expires_ms=0)
        (value,) = self.execute("retained.list")["values"]
        self.assertEqual(value, {"channel": "a", "at_ms": 1, "size": 7, "restricted": True})

    def test_nothing_is_published_if_there_is_no_value(self):
        subscriber = self.core.connect("ann")
        subscriber.send(kinds.SUBSCRIBE, "a")
        self.execute("retained.delete", channel="a")
        self.assertEqual(subscriber.receive(kinds.EVENT), [])


class SharedStore:
    """A store and source of last values, whose pages have two names."""

    def __init__(self):
        self._values = {}

    def keep(self, batch, done):
        self._values |= {(value.realm, value.channel): value for value in batch}
        self._values = {name: value for name, value in self._values.items() if value.frame}
        done(None)

    async def read_page(self, realm, pattern, after):
        value = self._values.get((realm, pattern))
        return LastValuePage([value] if value else [], "")

    async def read_names(self, realm, prefix, after):
        names = sorted(name for own, name in self._values if own == realm and name.startswith(prefix) and name > after)
        return names[:2], names[1] if len(names) > 2 else ""


class SharedStoreTests(BrowsingTests, RetainedCase):
    def make_core(self):
        store = SharedStore()
        return Core(Config(channels=RULES), last_values=lambda hub: LastValueReader(hub, lambda: store))

    def setUp(self):
        super().setUp()
        self.patch(_retained, "NAME_READS_MAX", 2)

    def test_search_is_bounded_and_can_continue(self):
        self.retain("a", "b", "c", "d", "needle")
        page = self.execute("retained.list", search="needle")
        self.assertEqual((page["values"], self.listed(search="needle", after=page["next"])), ([], ["needle"]))

    def test_channel_list_searches_all_names(self):
        self.retain("a", "b", "c", "d", "needle")
        self.assertEqual(len(self.execute("channel.list", stored=True, search="needle")["channels"]), 1)

    def test_cursor_reveals_no_hidden_name(self):
        self.retain("a", "b", "c", "d", "e")
        self.use_key(names=("a", "e"))
        self.assertEqual(self.execute("retained.list")["next"], "a")

    def test_search_that_finds_only_hidden_names_says_so(self):
        self.retain("a", "b", "c", "d", "e")
        self.use_key(names=("e",))
        answer = self.ask("retained.list", Authorization="Bearer operator")
        self.assertIn(b"give a pattern", answer.body)
