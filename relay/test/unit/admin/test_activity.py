"""Tests for per-channel publication rates, and for listing the channels that have a stored history."""

from __future__ import annotations

import os

import msgspec

from relay.admin.dispatcher import AdminDispatcher
from relay.admin.handlers.channels import ChannelOperations
from relay.admin.monitoring.activity import WATCH_S, ChannelActivity
from relay.admin.schema.base import SAMPLES_MAX, STEP_S
from relay.config.api import Api
from relay.config.store import Store
from relay.core.publication_counter import CHANNELS_MAX
from relay.interfaces.records import HistoryAppend, Retention
from relay.store.memory.store import MemoryStore
from relay.store.sqlite import reader
from relay.store.sqlite.store import SqliteStore
from relay.test.support.fixtures.api import ApiCase, key
from relay.test.support.fixtures.twins import PUSH, SAFE, TwinsCase
from relay.wire import kinds
from relay.wire.message import Message


class RunRateTests(TwinsCase):
    def test_publications_count_the_same_singly_and_in_runs(self):
        """Runs count towards their own channels, and other frames count towards none."""
        cores = [side.core for side in self.twins.sides]
        activities = [ChannelActivity(core.hub) for core in cores]
        for tracker in activities:
            tracker.watch()

        room, other, invalid = (Message(kinds.PUBLISH, name, b"x") for name in ("room", "other", "$no"))
        self.assertEqual(self.ann.send(room, room, room, PUSH, other, other, *self.calls(1), room), [3, 1, 2, 1, 1])
        self.ann.send(room, Message(kinds.PUBLISH, "other", b"x", flags=kinds.NO_ECHO), room, invalid, invalid)
        self.ann.send(room, SAFE, SAFE, SAFE)

        for core, activity in zip(cores, activities, strict=True):
            activity.tick(core.clock.seconds() + STEP_S)
            rates = {name: activity.rates("default", name, 9) for name in activity.names("default")}
            self.assertEqual(rates, {"room": (7 / STEP_S,), "other": (3 / STEP_S,), "safe": (3 / STEP_S,)})


class ChannelListTests(ApiCase):
    """``channel.list`` on a node with an in-memory store and a SQLite store."""

    def setUp(self):
        super().setUp()
        self.memory = MemoryStore(Store(), lambda: 1, os.urandom)
        self.sqlite = SqliteStore(os.path.join(self.mktemp(), "relay.db"), Store(), lambda: 1, os.urandom)
        self.sqlite.open()
        self.addCleanup(self.sqlite.stop)
        core = self.core
        self.dispatcher = AdminDispatcher(self.core.clock)
        self.activity = ChannelOperations(
            self.dispatcher,
            core.hub,
            core.router,
            core.sessions.memberships,
            self.requester,
            lambda: (self.memory.history, self.sqlite.history),
        ).activity
        self.use(Api(this_machine="read"))
        self.guest = core.connect("ann")

    def store(self, store, *names, realm="default"):
        store.history.append([HistoryAppend(realm, name, b"x", 1, Retention()) for name in names], lambda _: None)
        self.sqlite.run_once()

    def page(self, headers=None, **request):
        self.send("channel.list", msgspec.json.encode(request), **(headers or {}))
        for _ in range(20):
            self.sqlite.run_once()
            self.core.clock.advance(0)
        return msgspec.json.decode(self.answer().body)

    def rows(self, *fields, **request):
        """Return the names and the given fields of the rows on all pages."""
        rows = []
        after = ""
        while True:
            page = self.page(after=after, **request)
            rows += [tuple(row[name] for name in ("channel", *fields)) for row in page["channels"]]
            after = page["next"]
            if not after:
                return rows

    def sample(self, *names):
        for name in names:
            self.guest.send(kinds.PUBLISH, name, b"x")
        self.core.clock.advance(STEP_S)
        self.activity.tick(self.core.clock.seconds())

    def test_stored_channels_are_listed_once_in_every_order(self):
        self.patch(reader, "NAMES_MAX", 2)
        self.store(self.sqlite, "a", "c", "c", "e", "f", "é")
        self.store(self.sqlite, "secret", realm="other")
        self.store(self.memory, "d", "d", "d")
        for name in ("e", "b"):
            self.guest.send(kinds.SUBSCRIBE, name)

        rows = [("a", 0, 1), ("b", 1, 0), ("c", 0, 2), ("d", 0, 3), ("e", 1, 1), ("f", 0, 1), ("é", 0, 1)]
        for limit in (1, 2, 100):
            self.assertEqual(self.rows("members", "stored", stored=True, limit=limit), rows)
            by_members = self.rows("members", "stored", stored=True, limit=limit, order="members")
            self.assertEqual(by_members, sorted(rows, key=lambda row: -row[1]))
        self.assertEqual(self.rows(stored=True, search="É"), [("é",)])
        self.assertEqual(self.rows("stored", stored=True, pattern="c"), [("c", 2)])
        self.assertEqual(self.rows(stored=True, pattern="unknown"), [])
        self.assertEqual(self.rows(), [("b",), ("e",)])

    def test_key_sees_only_its_channels(self):
        self.store(self.sqlite, "mine.1", "yours.1")
        self.use(Api(keys=(key("k", role="read", names=("mine.*",)),)))
        self.assertEqual(self.rows(stored=True, headers={"Authorization": "Bearer k"}), [("mine.1",)])

    def test_publications_are_counted_only_on_demand(self):
        self.sample("a")
        self.assertEqual(self.rows(stored=True, samples=3), [])
        self.sample(*"aaaaa")
        self.sample(*"abbbbb")
        rows = self.rows("rates", "per_minute", stored=True, samples=3, order="rate")
        self.assertEqual(rows, [("b", [0, 1], 60), ("a", [1, 0.2], 12)])
        for _ in range(WATCH_S // STEP_S + 1):
            self.sample()
        self.assertIsNone(self.core.hub.metrics.publications)

    def test_many_channels_do_not_displace_a_busy_one(self):
        self.activity.watch()
        self.sample(*["busy"] * 5)
        for step in range(2):
            self.sample(*(f"once.{step}.{number}" for number in range(CHANNELS_MAX + 1)), *["busy"] * 5)
        self.assertEqual(len(self.activity.names("default")), CHANNELS_MAX)
        self.assertEqual(self.activity.rates("default", "busy", SAMPLES_MAX), (1, 1, 1))
