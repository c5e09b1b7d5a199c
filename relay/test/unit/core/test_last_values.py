"""Tests for last values (retained messages): lookup by name and pattern, limits and restarts."""

from __future__ import annotations

import sqlite3

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay import errors
from relay.config import HistoryLimits
from relay.config.auth import Permit
from relay.core.last_values import table as last_values
from relay.core.last_values.writes import WRITE_S, ValueWriter
from relay.interfaces import ILastValues
from relay.interfaces.records import LastValue
from relay.store.sqlite.store import SqliteStore
from relay.test.support.faults.sqlite_faults import FileCase
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.earlier_schemas import TO_VERSION
from relay.test.support.fixtures.history import outcome, settle, subscribe
from relay.test.support.fixtures.last_values import (
    FakeLastValueStore,
    config_with_rules,
    core_with_last_values,
    publish_retained,
    request_last_values,
)
from relay.wire import kinds, name_table
from relay.wire.audience import USER, Audience, AudienceList
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message
from relay.wire.name_table import NameTable
from relay.wire.names import matches


def retained_bodies(messages: list[Message]) -> dict[str, bytes]:
    """Assert that all messages are last values, and return their bodies by channel."""
    bodies = {message.name: message.body for message in messages if message.flags & kinds.RETAINED}
    assert len(bodies) == len(messages), messages
    return bodies


class SubscribingTests(SynchronousTestCase):
    def test_last_value_precedes_live_events(self) -> None:
        core = core_with_last_values()
        ann, bob = core.connect("ann"), core.connect("bob")
        for name in ("plain", "mem.1", "disk.1"):
            at_ms = int(core.hub.unix_time() * 1000)
            publish_retained(ann, name, b"old")
            publish_retained(ann, name, b"new", metadata={"a": "b"})
            ann.send(kinds.PUBLISH, name, b"another")
            core.store()

            _, (event,) = subscribe(core, bob, name, retained=True)
            self.assertEqual((event.name, event.body, event.flags), (name, b"new", kinds.RETAINED))
            self.assertEqual((event.get(kinds.FROM_USER), event.get(kinds.METADATA)), ("ann", {"a": "b"}))
            self.assertEqual(event.get(kinds.ACCEPTED_AT), at_ms)
            _, events = subscribe(core, core.connect("eve"), name)
            self.assertEqual(events, [])

        _, events = subscribe(core, core.connect("eve"), "**", retained=True)
        self.assertEqual(retained_bodies(events), {"plain": b"new", "mem.1": b"new", "disk.1": b"new"})

        bob.receive()
        ann.send(kinds.PUBLISH, "plain", b"live")
        self.assertEqual([(message.body, message.flags) for message in bob.receive()], [(b"live", 0)])

    def test_retained_rule_needs_no_flag(self) -> None:
        core = core_with_last_values()
        ann = core.connect("ann")
        for number in range(3):
            ann.send(kinds.PUBLISH, f"pos.{number}", b"here")
            ann.send(kinds.PUBLISH, f"other.{number}", b"here")
        ann.receive()
        _, events = subscribe(core, ann, "**", retained=True)
        self.assertEqual(retained_bodies(events), {f"pos.{number}": b"here" for number in range(3)})

    def test_empty_value_clears_last_value(self) -> None:
        core = core_with_last_values()
        ann, bob = core.connect("ann"), core.connect("bob")
        for name in ("plain", "mem.1", "disk.1"):
            publish_retained(ann, name, b"x")
            core.store()
            subscribe(core, bob, name)
            publish_retained(ann, name, b"")
            core.store()
            self.assertEqual([(message.body, message.flags) for message in bob.receive()], [(b"", 0)])
            for pattern in (name, "**"):
                self.assertEqual(subscribe(core, core.connect(), pattern, retained=True)[1], [], pattern)
        self.assertEqual((core.router.last_values.count, core.router.last_values.bytes), (0, 0))

    def test_changes_during_slow_read_arrive_once(self) -> None:
        core = core_with_last_values(history=HistoryLimits(page_bytes_max=500))
        ann, bob = core.connect("ann"), core.connect("bob")
        for number in range(20):
            publish_retained(ann, f"a.{number}", b"old")
        bob.send(kinds.SUBSCRIBE, "a.*", {"retained": True})
        first = retained_bodies(bob.receive()[1:])
        self.assertGreater(20, len(first))

        late = next(name for name in (f"a.{number}" for number in range(20)) if name not in first)
        publish_retained(ann, late, b"new")
        publish_retained(ann, "a.20", b"new")
        settle(core)
        events = bob.receive()
        self.assertEqual([(message.name, message.flags) for message in events[:2]], [(late, 0), ("a.20", 0)])
        self.assertEqual({*first, *retained_bodies(events[2:])}, {f"a.{number}" for number in range(20)} - {late})
        self.assertEqual(len(first) + len(events), 21)

    def test_tags_filter_last_values(self) -> None:
        core = core_with_last_values(history=HistoryLimits(page_bytes_max=1))
        ann, bob = core.connect("ann"), core.connect("bob")
        for number in range(4):
            publish_retained(ann, f"a.{number}", b"x", tags={"even": str(number % 2 == 0)})
        _, events = subscribe(core, bob, "a.*", retained=True, tags={"even": "True"})
        self.assertEqual(set(retained_bodies(events)), {"a.0", "a.2"})

        bob.send(kinds.SUBSCRIBE, "a.*", {"retained": True})
        bob.send(kinds.UNSUBSCRIBE, "a.*")
        settle(core)
        self.assertEqual([message.kind for message in bob.receive()], [kinds.REPLY, kinds.EVENT, kinds.REPLY])

    def test_expired_value_is_dropped_and_frees_space(self) -> None:
        core = core_with_last_values(values_max=1)
        ann = core.connect("ann")
        publish_retained(ann, "a", b"x", ttl_ms=2000)
        core.pass_time(0.5)
        ann.receive()
        _, (event,) = subscribe(core, ann, "a", retained=True)
        self.assertTrue(0 < event.get(kinds.TTL_MS) <= 1500)

        core.pass_time(2)
        self.assertEqual(subscribe(core, core.connect(), "a", retained=True)[1], [])
        self.assertEqual(ann.reply_to(publish_retained(ann, "b", b"x")).kind, kinds.REPLY)

    def test_replaced_expiry_times_do_not_accumulate(self) -> None:
        core = core_with_last_values()
        ann = core.connect("ann")
        for _ in range(3 * last_values.STALE_EXPIRIES_MAX):
            publish_retained(ann, "a", b"x", ttl_ms=10**6, seq=0)
        self.assertLessEqual(len(core.router.last_values._expiries), last_values.STALE_EXPIRIES_MAX + 2)
        core.pass_time(1001)
        core.router.last_values.sweep()
        self.assertEqual((core.router.last_values.count, core.router.last_values._expiries), (0, []))


class LimitTests(SynchronousTestCase):
    def test_value_over_channel_limit_is_refused(self) -> None:
        core = core_with_last_values(values_max=2)
        ann, bob = core.connect("ann"), core.connect("bob")
        subscribe(core, bob, "**")
        for name in ("a", "b"):
            publish_retained(ann, name, b"x")
        bob.receive()

        refused = ann.reply_to(publish_retained(ann, "c", b"x"))
        self.assertEqual((outcome(refused)[0], refused.body.count(b"last_values.values_max")), (errors.Full.code, 1))
        self.assertEqual(bob.receive(), [])

        self.assertEqual(ann.reply_to(publish_retained(ann, "b", b"y")).kind, kinds.REPLY)
        publish_retained(ann, "a", b"")
        self.assertEqual(ann.reply_to(publish_retained(ann, "c", b"x")).kind, kinds.REPLY)

    def test_value_over_byte_limit_is_refused(self) -> None:
        core = core_with_last_values(bytes_max=5000)
        ann = core.connect("ann")
        publish_retained(ann, "a", b"x")
        refused = ann.reply_to(publish_retained(ann, "a", bytes(5000)))
        self.assertEqual((outcome(refused)[0], refused.body.count(b"last_values.bytes_max")), (errors.Full.code, 1))
        self.assertEqual(request_last_values(core, ann, "a"), ({"a": b"x"}, ""))

    def test_channel_with_a_history_refuses_the_value_too(self) -> None:
        core = core_with_last_values(bytes_max=5000)
        ann = core.connect("ann")
        publish_retained(ann, "mem.1", b"x")
        self.assertEqual(outcome(ann.reply_to(publish_retained(ann, "mem.1", bytes(5000))))[0], errors.Full.code)
        self.assertEqual(request_last_values(core, ann, "mem.*"), ({"mem.1": b"x"}, ""))
        self.assertEqual([event.body for event in subscribe(core, ann, "mem.1", last=5)[1]], [b"x"])

    def test_stored_values_beyond_the_limits_are_found_and_can_be_replaced(self) -> None:
        disk = FakeLastValueStore()
        for name in ("a", "b"):
            disk.values["default", name] = LastValue(
                "default", name, encode_frame(Message(kinds.EVENT, name, bytes(5000))), 1
            )
        core = core_with_last_values(disk, values_max=1, bytes_max=5000)
        ann = core.connect("ann")
        publish_retained(ann, "a", b"x", seq=0)
        self.assertEqual(request_last_values(core, ann, "*"), ({"a": b"x", "b": bytes(5000)}, ""))

    def test_reading_needs_subscribe_permission(self) -> None:
        core = core_with_last_values()
        core.permit = Permit(publish=("**",), subscribe=("a.*",))
        ann = core.connect("ann")
        wrong = {"b": errors.Denied, "**": errors.Denied, "$x": errors.Denied, "a.**.b": errors.BadName}
        for name, error in wrong.items():
            answer = ann.reply_to(ann.send(kinds.LAST_VALUES, name))
            self.assertEqual(outcome(answer)[0], error.code, name)
        self.assertEqual(request_last_values(core, ann, "a.*"), ({}, ""))


class QueryTests(SynchronousTestCase):
    def test_last_values_are_paged_by_name(self) -> None:
        core = core_with_last_values(history=HistoryLimits(page_messages_max=4))
        ann = core.connect("ann")
        names = sorted(f"a.{number}" for number in range(11))
        for name in names:
            publish_retained(ann, name, name.encode())

        listed: list[str] = []
        after = ""
        pages = 0
        while pages == 0 or after:
            page, after = request_last_values(core, ann, "a.*", after=after)
            listed += page
            pages += 1
        self.assertEqual((listed, pages), (names, 3))
        self.assertEqual(request_last_values(core, ann, "a.*", limit=2), ({"a.0": b"a.0", "a.1": b"a.1"}, "a.1"))
        self.assertEqual(request_last_values(core, ann, "a.3"), ({"a.3": b"a.3"}, ""))

    def test_pages_of_two_readers_examine_each_name_about_once(self) -> None:
        core = core_with_last_values()
        ann = core.connect("ann")
        for number in range(100, 200):
            publish_retained(ann, f"a.{number}", b"1")
            publish_retained(ann, f"b.{number}", b"1")
        examined: list[str] = []
        self.patch(last_values, "pattern_reaches", lambda pattern, name: examined.append(name) or True)

        cursors = {"a.*": "", "b.*": ""}
        for _ in range(10):
            for pattern, after in cursors.items():
                values, cursors[pattern] = request_last_values(core, ann, pattern, after=after, limit=10)
                self.assertEqual(len(values), 10)
        self.assertEqual(cursors, {"a.*": "", "b.*": ""})
        self.assertLessEqual(len(examined), 220)

    def test_later_page_has_the_changes_since_the_first(self) -> None:
        core = core_with_last_values()
        ann = core.connect("ann")
        for number in range(10, 15):
            publish_retained(ann, f"a.{number}", b"old")
        _, after = request_last_values(core, ann, "a.*", limit=2)
        for name, body in (("a.12", b"new"), ("a.13", b""), ("a.15", b"added")):
            publish_retained(ann, name, body)
        expected = {"a.12": b"new", "a.14": b"old", "a.15": b"added"}
        self.assertEqual(request_last_values(core, ann, "a.*", after=after), (expected, ""))

    def test_search_with_few_matches_lets_the_reactor_run(self) -> None:
        self.patch(last_values, "EXAMINED_PER_ITERATION", 10)
        core = core_with_last_values()
        ann = core.connect("ann")
        for number in range(10, 40):
            publish_retained(ann, f"a.{number}.{'rare' if number in (19, 20, 39) else 'usual'}", b"1")
        search = Deferred.fromCoroutine(core.router.last_values.find_names("default", "a.*.rare", bool, "", 5))
        self.assertNoResult(search)
        publish_retained(ann, "a.20.rare", b"")
        core.pass_time(0.1)
        self.assertEqual(self.successResultOf(search), (["a.19.rare", "a.39.rare"], ""))

    def test_publisher_is_acknowledged_after_storing(self) -> None:
        disk = FakeLastValueStore()
        verifyObject(ILastValues, disk)
        core = core_with_last_values(disk)
        ann, bob = core.connect("ann"), core.connect("bob")
        subscribe(core, bob, "a")
        first = publish_retained(ann, "a", b"1")
        second = ann.send(kinds.PUBLISH, "b", b"2")
        self.assertEqual([message.body for message in bob.receive()], [b"1"])
        core.clock.advance(0)
        self.assertEqual(ann.receive(), [])

        self.assertEqual(disk.complete_writes(), 1)
        self.assertEqual(
            [(message.seq, message.get(kinds.REACHED)) for message in ann.receive()], [(first, 1), (second, 0)]
        )

    def test_full_disk_is_reported_to_publisher(self) -> None:
        disk = FakeLastValueStore()
        core = core_with_last_values(disk)
        ann = core.connect("ann")
        publish_retained(ann, "a", b"1")
        core.clock.advance(0)
        disk.complete_writes(errors.Full("no room"))
        (answer,) = ann.receive()
        self.assertEqual(outcome(answer), (errors.Full.code, True, "unknown"))

    def test_unacknowledged_values_are_written_within_a_second(self) -> None:
        disk = FakeLastValueStore()
        core = core_with_last_values(disk)
        ann = core.connect("ann")
        for number in range(100):
            publish_retained(ann, f"a.{number % 2}", b"%d" % number, seq=0)
        core.pass_time(WRITE_S + 0.1)
        self.assertEqual(disk.complete_writes(), 2)

        publish_retained(ann, "a.0", b"", seq=0)
        core.router.last_values.submit()
        disk.complete_writes()
        self.assertEqual([value.channel for value in disk.values.values()], ["a.1"])

    def store_value_for_bob(self):
        disk = FakeLastValueStore()
        core = core_with_last_values(disk)
        fields = {kinds.AUDIENCE: Audience((AudienceList(USER, True, frozenset(["bob"])),))}
        core.connect("ann").connection.receive(Message(kinds.PUBLISH, "a", b"1", flags=kinds.RETAINED, fields=fields))
        core.router.last_values.submit()
        disk.complete_writes()
        return disk

    def test_value_keeps_its_receivers_across_a_restart(self):
        restarted = core_with_last_values(self.store_value_for_bob())
        for user, expected in (("bob", [b"1"]), ("eve", [])):
            _, events = subscribe(restarted, restarted.connect(user), "**", retained=True)
            self.assertEqual([event.body for event in events], expected)

    def test_restricted_value_cannot_be_decoded_as_a_public_one(self):
        (value,) = self.store_value_for_bob().values.values()
        self.assertRaises(errors.RemoteProtocolError, decode_frame, value.frame)

    def test_unexpired_values_survive_restart(self) -> None:
        disk = FakeLastValueStore()
        core = core_with_last_values(disk)
        ann = core.connect("ann")
        publish_retained(ann, "a", b"1", metadata={"k": "v"})
        publish_retained(ann, "short", b"2", ttl_ms=1)
        chosen = Message(kinds.PUBLISH, "chosen", b"3", 0, kinds.RETAINED, 0, {kinds.AUDIENCE: lambda session: True})
        ann.connection.receive(chosen)
        core.router.last_values.submit()
        disk.complete_writes()

        restarted = Core(
            config_with_rules(),
            last_values=lambda hub: last_values.LastValueTable(hub, ValueWriter(hub, disk.keep), disk.take),
        )
        restarted.clock.advance(1)
        restarted.router.last_values.start()
        _, (event,) = subscribe(restarted, restarted.connect("bob"), "**", retained=True)
        self.assertEqual((event.name, event.body, event.get(kinds.FROM_USER)), ("a", b"1", "ann"))
        self.assertEqual((event.get(kinds.METADATA), event.get(kinds.ACCEPTED_AT)), ({"k": "v"}, 10**12))

        restarted.router.last_values.submit()
        disk.complete_writes()
        self.assertEqual(len(disk.values), 1)


class OnSqliteTests(FileCase):
    async def store_values(self, store: SqliteStore, *values: LastValue) -> None:
        self.assertIsNone(await self.ask(store, store.last_values.keep, values))

    async def test_last_values_survive_restart(self) -> None:
        store = self.store()
        verifyObject(ILastValues, store.last_values)
        values = [LastValue("r", f"c{number}", b"%d" % number, 1, 2) for number in range(100)]
        await self.store_values(store, *values)
        changes = (("r", "c1", b"new"), ("r", "c2", b""), ("s", "x", b""))
        await self.store_values(store, *(LastValue(*change, 3) for change in changes))
        await self.append(store, self.publication(b"of a history", "h", retained=True))

        store = self.restarted(store)
        loaded = {value.channel: value for value in store.last_values.take()}
        self.assertEqual(len(loaded), 100)
        self.assertEqual((loaded["c1"], loaded["c99"]), (LastValue("r", "c1", b"new", 3), values[99]))
        self.assertEqual(
            (loaded["h"].frame, loaded["h"].offset, len(loaded["h"].epoch) > 0), (b"of a history", 1, True)
        )
        self.assertEqual(store.last_values.take(), ())

    async def test_version_3_file_is_upgraded(self) -> None:
        store = self.store()
        await self.append(store, self.publication(b"x", "h", retained=True))
        store.stop()
        connection = sqlite3.connect(self.path)
        connection.executescript(f"{TO_VERSION[4]} DROP TABLE last_values; PRAGMA user_version = 3;")
        connection.close()

        store = self.opened()
        await self.store_values(store, LastValue("r", "c", b"1", 1))
        store = self.restarted(store)
        self.assertEqual({value.channel for value in store.last_values.take()}, {"h", "c"})

    async def test_full_store_refuses_publication(self) -> None:
        store = self.store(file_bytes_max=1_048_576)
        large = LastValue("default", "a", bytes(700_000), 1)
        await self.store_values(store, large)
        error = await self.ask(store, store.last_values.keep, [LastValue("default", "b", bytes(700_000), 1)])
        self.assertIsInstance(error, errors.Full)
        await self.store_values(store, LastValue("default", "a", b"", 1))
        await self.store_values(store, LastValue("default", "b", bytes(700_000), 1))


names = st.lists(st.sampled_from(["a", "b", "", "*a"]), min_size=1, max_size=7).map(".".join).filter(bool)
patterns = st.tuples(
    st.lists(st.sampled_from(["a", "b", "", "*"]), min_size=1, max_size=7), st.sampled_from(["", ".**"])
).map(lambda parts: ".".join(parts[0]) + parts[1])


class TableTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(name_table, "_BUCKET_NAMES_MAX", 2)

    def test_deep_lookup_examines_only_its_branch(self) -> None:
        table: NameTable[int] = NameTable()
        for number in range(100):
            table.put(f"acme.eu.plant.hall.devices.{number}.state", number)
        examined = []
        self.patch(name_table, "_matches", lambda segments, name: examined.append(name))
        table.find("acme.eu.plant.hall.devices.7.*")
        self.assertEqual(examined, ["state"])

    @given(st.lists(st.tuples(names, st.booleans()), max_size=25), patterns)
    @settings(max_examples=300)
    def test_lookup_matches_brute_force(self, changes: list[tuple[str, bool]], pattern: str) -> None:
        table: NameTable[str] = NameTable()
        held: set[str] = set()
        for name, added in changes:
            if added:
                table.put(name, name)
                held.add(name)
            else:
                self.assertEqual(table.remove(name) is not None, name in held)
                held.discard(name)

        for asked_for in (pattern, "**") if pattern else ("**",):
            self.assertEqual(
                sorted(table.find(asked_for)), sorted(candidate for candidate in held if matches(asked_for, candidate))
            )
        for name in held:
            table.remove(name)
        self.assertEqual((len(table), table._root.children, table._root.values), (0, {}, {}))
