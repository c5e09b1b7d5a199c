"""Tests for ``client.keys`` and ``client.config``, on both event loops."""

import gc

import msgspec

from relay.client import Client, Delete, Get, Key, Put
from relay.client.coordination.watch import CALL_S, SILENT_S_MAX
from relay.config.auth import Permit
from relay.errors import BadBody, ConfigError, Conflict, Denied, Gone, NotFound, Unavailable
from relay.keys import procedures
from relay.keys.kv import commands
from relay.keys.kv.commands import Limits
from relay.test.support.fakes_raft import FakeCluster
from relay.test.support.fixtures.coordination import CoordinationCase, OnAsyncio


class Speed(msgspec.Struct):
    limit: int


class KeyTests(CoordinationCase):
    def setUp(self):
        super().setUp()
        self.keys = self.client.keys

    def test_struct_is_read_back_on_another_node(self):
        revision = self.wait(self.keys.put("speed", Speed(80)))
        entry = self.wait(self.other.keys.get("speed", Speed))
        self.assertEqual((entry.value, entry.revision, entry.version), (Speed(80), revision, 1))

    def test_text_is_stored_without_quotes(self):
        self.wait(self.keys.put("colour", "blü"))
        self.assertEqual(self.wait(self.keys.get("colour", bytes)).value, "blü".encode())

    def test_binary_value(self):
        self.wait(self.keys.put("blob", b"\xff\x00"))
        self.assertEqual(self.wait(self.keys.get("blob", bytes)).value, b"\xff\x00")

    def test_empty_value(self):
        self.wait(self.keys.put("empty", ""))
        self.assertEqual(self.wait(self.keys.get("empty")).value, "")

    def test_wrong_type_names_the_key(self):
        self.wait(self.keys.put("speed", {"limit": "high"}))
        error = self.assertRaises(BadBody, self.wait, self.keys.get("speed", Speed))
        self.assertIn("the key speed cannot be read as Speed", str(error))

    def test_missing_key(self):
        self.assertRaises(NotFound, self.wait, self.keys.get("nothing"))

    def test_absent_refuses_an_existing_key(self):
        self.wait(self.keys.put("a", 1, absent=True))
        self.assertRaises(Conflict, self.wait, self.keys.put("a", 2, absent=True))

    def test_outdated_revision_is_refused(self):
        revision = self.wait(self.keys.put("a", 1))
        self.wait(self.keys.put("a", 2, revision=revision))
        self.assertRaises(Conflict, self.wait, self.keys.put("a", 3, revision=revision))
        self.assertRaises(Conflict, self.wait, self.keys.delete("a", revision=revision))

    def test_equals_compares_typed_values(self):
        self.wait(self.keys.put("a", Speed(1)))
        self.wait(self.keys.put("a", Speed(2), equals=Speed(1)))
        self.assertRaises(Conflict, self.wait, self.keys.put("a", Speed(3), equals=Speed(1)))

    def test_delete_says_whether_the_key_existed(self):
        self.wait(self.keys.put("a", 1))
        self.assertEqual([self.wait(self.keys.delete("a")) for _ in range(2)], [True, False])

    def test_range_reads_all_pages(self):
        self.patch(procedures, "ANSWER_BYTES_MAX", 1)
        for key in ("n/1", "n/2", "n/3", "other"):
            revision = self.wait(self.keys.put(key, 7))
        entries = self.wait(self.keys.range("n/", int))
        self.assertEqual([(entry.key, entry.value) for entry in entries], [("n/1", 7), ("n/2", 7), ("n/3", 7)])
        self.assertEqual(entries.revision, revision)

    def test_delete_prefix_counts(self):
        for key in ("n/1", "n/2", "other"):
            self.wait(self.keys.put(key, 7))
        self.assertEqual(self.wait(self.keys.delete_prefix("n/")), 2)

    def test_transaction_applies_its_steps(self):
        revision = self.wait(self.keys.put("a", 1))
        when = [Key("a").revision == revision, Key("a").value == 1, Key("a").version < 2, Key("b").absent]
        result = self.wait(self.keys.transaction(when=when, then=[Delete("a"), Put("b", Speed(2)), Get("a", int)]))
        self.assertEqual((result.succeeded, result.entries["a"].value), (True, 1))
        self.assertEqual([entry.key for entry in self.wait(self.keys.range(""))], ["b"])

    def test_failed_transaction_runs_otherwise(self):
        self.wait(self.keys.put("a", 1))
        otherwise = [Get("a", int), Get("b")]
        result = self.wait(self.keys.transaction(when=[Key("b").exists], then=[Put("a", 2)], otherwise=otherwise))
        self.assertFalse(result.succeeded)
        self.assertEqual({key: entry.value for key, entry in result.entries.items()}, {"a": 1})

    def test_conditions_cannot_be_joined_with_and(self):
        self.assertRaises(TypeError, lambda: Key("a").absent and Key("b").absent)

    def test_lease_that_is_not_held_is_refused(self):
        self.assertRaises(ConfigError, self.wait, self.keys.put("a", 1, lease=self.keys.lease()))

    def test_subclass_may_use_the_names_for_its_own_attributes(self):
        class Own(Client):
            def __init__(self, driver):
                super().__init__(driver)
                self.keys = self.config = self.election = self.call = "mine"

        async def use_lock():
            async with Own(self.client._driver).lock("job") as lock:
                return lock.held

        self.assertTrue(self.wait(use_lock()))


class AsyncioKeyTests(OnAsyncio, KeyTests):
    pass


class WatchTests(CoordinationCase):
    limits = Limits(history_events_max=8)

    def follow(self, watch):
        """Collect the changed keys in ``self.seen``, once the watch has started."""
        self.seen = []

        async def collect():
            async for change in watch:
                self.seen.append(change.key)

        following = self.start(collect())
        self.pass_time(0.1)
        return following

    def put(self, *keys):
        for key in keys:
            self.wait(self.other.keys.put(key, 1))

    def test_typed_changes_and_deletions(self):
        watch = self.wait(self.client.keys.watch("s", Speed).__aenter__())
        self.wait(self.other.keys.put("s", Speed(3)))
        self.wait(self.other.keys.delete("s"))
        changes = [self.wait(anext(watch)) for _ in range(2)]
        self.assertEqual([(change.value, change.deleted) for change in changes], [(Speed(3), False), (None, True)])

    def test_continues_after_a_value_of_the_wrong_type(self):
        self.wait(self.other.keys.put("s", "fast"))
        self.wait(self.other.keys.put("s", Speed(3)))
        watch = self.client.keys.watch("s", Speed, revision=1)
        self.assertRaises(BadBody, self.wait, anext(watch))
        self.assertEqual(self.wait(anext(watch)).value, Speed(3))

    def test_continues_after_a_reconnection(self):
        self.follow(self.client.keys.watch("w/"))
        self.put("w/1")
        self.pass_time(0.1)
        self.connection.frozen = True
        self.put("w/2")
        self.connection.abort()
        self.put("w/3")
        self.pass_time(1)
        self.assertEqual(self.seen, ["w/1", "w/2", "w/3"])

    def test_continues_after_a_change_of_leader_and_the_end_of_a_call(self):
        self.follow(self.client.keys.watch("w/"))
        self.put("w/1")
        self.cluster.lead(3)
        self.pass_time(CALL_S + 1)
        self.put("w/2")
        self.pass_time(0.1)
        self.assertEqual(self.seen, ["w/1", "w/2"])

    def test_revision_that_was_cut_in_the_middle_is_not_repeated(self):
        self.patch(procedures, "EVENTS_MAX", 1)
        self.follow(self.client.keys.watch("w/"))
        self.connection.frozen = True
        self.wait(self.other.keys.transaction(then=[Put(f"w/{number}", 1) for number in range(4)]))
        self.pass_time(0.1)
        self.connection.frozen = False
        self.connection.pump(frames_max=2)
        self.connection.abort()
        self.pass_time(1)
        self.assertEqual(self.seen, ["w/0", "w/1", "w/2", "w/3"])

    def test_raises_gone_if_changes_are_no_longer_kept(self):
        following = self.follow(self.client.keys.watch("w/"))
        self.connection.frozen = True
        self.put(*["w/1"] * 10)
        self.connection.abort()
        self.assertRaises(Gone, self.result_of, following)

    def test_raises_gone_if_the_store_has_started_again(self):
        self.put("w/1", "w/2")
        following = self.follow(self.client.keys.watch("w/"))
        self.serve(2, FakeCluster(self.clock).keys[2])
        self.connection.abort()
        self.assertRaises(Gone, self.result_of, following)

    def serve_epoch(self, keys, epoch):
        async def read_epoch():
            return epoch

        keys.read_epoch = read_epoch

    def test_raises_gone_if_a_new_store_has_passed_its_revision(self):
        self.serve_epoch(self.cluster.keys[2], "old")
        following = self.follow(self.client.keys.watch("w/"))
        keys = FakeCluster(self.clock).keys[2]
        self.serve_epoch(keys, "new")
        keys.propose_unnumbered(commands.Txn((commands.Put("w/1", b"1"),)), lambda result, error: None)
        self.pass_time(0.1)
        self.assertEqual(keys.state.keys.revision, 1)
        self.serve(2, keys)
        self.connection.abort()
        self.assertRaises(Gone, self.result_of, following)
        self.assertEqual(self.seen, [])

    def test_continues_on_a_node_that_names_no_epoch(self):
        self.serve_epoch(self.cluster.keys[2], "old")
        self.follow(self.client.keys.watch("w/"))
        self.serve_epoch(self.cluster.keys[2], "")
        self.pass_time(CALL_S + 1)
        self.put("w/1")
        self.pass_time(0.1)
        self.assertEqual(self.seen, ["w/1"])

    def test_raises_gone_if_the_call_has_ended_during_the_outage(self):
        self.put("w/1", "w/2")
        following = self.follow(self.client.keys.watch("w/"))
        self.pass_time(CALL_S - 0.2)
        self.serve(2, FakeCluster(self.clock).keys[2])
        self.connection.abort()
        for _ in range(10):
            self.clock.advance(0.1)  # No frames are carried, so the client cannot reconnect yet.
        self.assertRaises(Gone, self.result_of, following, within_s=1)

    def test_retry_for_s_limits_the_last_call(self):
        following = self.follow(self.client.keys.watch("w/", retry_for_s=1))
        self.connection.frozen = True
        self.assertRaises(Unavailable, self.result_of, following, within_s=SILENT_S_MAX + 3)

    def test_other_keys_do_not_push_a_live_watch_out_of_the_history(self):
        self.follow(self.client.keys.watch("w/"))
        self.put(*["other"] * 10, "w/1")
        self.pass_time(0.1)
        self.assertEqual(self.seen, ["w/1"])

    def test_other_keys_do_not_push_a_quiet_watch_out_of_the_history(self):
        self.follow(self.client.keys.watch("w/"))
        for _ in range(2):
            self.put(*["other"] * 6)
            self.pass_time(CALL_S)
        self.put("w/1")
        self.pass_time(0.1)
        self.assertEqual(self.seen, ["w/1"])

    def test_moves_away_from_a_node_without_a_majority(self):
        self.follow(self.connect(2, 1).keys.watch("w/"))
        self.cluster.cut.add(2)
        self.put("w/1")
        self.until(lambda: self.seen == ["w/1"], within_s=SILENT_S_MAX)

    def test_moves_away_from_a_silent_node_within_ten_seconds(self):
        self.follow(self.connect(2, 1).keys.watch("w/"))
        self.connections[-1].frozen = True
        self.put("w/1")
        self.until(lambda: self.seen == ["w/1"], within_s=11)  # It also has to connect to the next node.

    def test_says_that_it_cannot_continue(self):
        following = self.follow(self.client.keys.watch("w/", retry_for_s=1))
        self.cluster.cut.add(2)
        error = self.assertRaises(Unavailable, self.result_of, following, within_s=SILENT_S_MAX)
        self.assertIn("retry_for_s", str(error))

    def test_outlasts_a_long_outage_by_default(self):
        self.follow(self.client.keys.watch("w/"))
        self.cluster.cut.add(2)
        self.pass_time(SILENT_S_MAX + 35)
        self.cluster.cut.remove(2)
        self.put("w/1")
        self.until(lambda: self.seen == ["w/1"], within_s=SILENT_S_MAX)

    def test_future_revision_is_awaited(self):
        self.follow(self.client.keys.watch("w/", revision=2))
        self.put("w/1", "w/2")
        self.pass_time(0.1)
        self.assertEqual(self.seen, ["w/2"])

    def test_denial_is_not_retried(self):
        self.cores[1].permit = Permit(call=("**",))
        self.assertRaises(Denied, self.wait, anext(self.connect(1).keys.watch("w/")))

    def test_closing_the_client_ends_the_watch_at_once(self):
        following = self.follow(self.client.keys.watch("w/"))
        self.wait(self.client.close(), within_s=1)
        self.assertIsNone(self.result_of(following))

    def test_break_ends_the_call(self):
        async def first():
            async for change in self.client.keys.watch("w/", revision=1):
                self.assertEqual(change.key, "w/1")
                break

        self.put("w/1")
        self.wait(first())
        gc.collect()
        self.pass_time(0.1)
        self.assertEqual(self.cluster.keys[2]._listeners, {})


class AsyncioWatchTests(OnAsyncio, WatchTests):
    pass


class ConfigTests(CoordinationCase):
    def test_struct_is_read_back(self):
        revision = self.wait(self.client.config.put("speed", Speed(80)))
        entry = self.wait(self.other.config.get("speed", Speed))
        self.assertEqual((entry.value, entry.revision, entry.format), (Speed(80), revision, "json"))

    def test_text_in_another_format(self):
        self.wait(self.client.config.put("speed", "limit: 80", format="yaml"))
        entry = self.wait(self.client.config.get("speed", Speed))
        self.assertEqual((entry.value, entry.text), (Speed(80), "limit: 80"))

    def test_xml_text_may_stand_for_a_number(self):
        self.wait(self.client.config.put("speed", "<car><limit>80</limit></car>", format="xml"))
        self.assertEqual(self.wait(self.client.config.get("speed", dict[str, Speed])).value, {"car": Speed(80)})

    def test_wrong_type_is_refused(self):
        self.wait(self.client.config.put("speed", {"limit": "80"}))
        self.assertRaises(BadBody, self.wait, self.client.config.get("speed", Speed))

    def test_outdated_revision_is_refused(self):
        self.wait(self.client.config.put("speed", 1, revision=0))
        self.assertRaises(Conflict, self.wait, self.client.config.put("speed", 2, revision=0))

    def test_watch_yields_each_version_once_across_a_reconnection(self):
        seen = []

        async def collect():
            async for entry in self.client.config.watch("speed", Speed):
                value = None if entry is None else entry.value
                seen.append(value)

        self.start(collect())
        self.until(lambda: seen)
        self.wait(self.other.config.put("speed", Speed(1)))
        self.until(lambda: len(seen) == 2)
        self.connection.abort()
        self.pass_time(1)
        self.assertTrue(self.wait(self.other.config.delete("speed")))
        self.pass_time(0.1)
        self.assertEqual(seen, [None, Speed(1), None])


class AsyncioConfigTests(OnAsyncio, ConfigTests):
    pass
