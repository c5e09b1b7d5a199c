"""Tests key groups on a single node, through the Python client."""

from contextlib import closing
from pathlib import Path

import jwt
import msgspec
from click.testing import CliRunner
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.store import store
from relay.client import Put
from relay.config import Config
from relay.errors import BadName, ConfigError, Conflict, Denied, Full, Gone, NoProvider, NotFound, Unavailable
from relay.node.checks.config import problems
from relay.store.key_log import KeyLogFile
from relay.test.support.fixtures.in_process import InProcessCase

GROUPS = [{"name": "orders"}, {"name": "tiny-one", "keys_max": 2, "bytes_max": 100}]
SECRET = "the secret that signs the tokens of the tests"


class KeyGroupTests(InProcessCase):
    def setUp(self):
        self.start(key_groups=GROUPS)
        self.client = self.connect()
        self.orders = self.client.key_group("orders")
        self.tiny = self.client.key_group("tiny-one")

    def hold(self, lock):
        """Enter the block of a lock or lease, and stay in it until the test ends."""
        entered = []
        leave = Deferred()

        async def run():
            async with lock:
                entered.append(True)
                await leave

        block = Deferred.fromCoroutine(run())
        self.wait_until(lambda: entered or block.called)
        self.addCleanup(self.wait, block)
        self.addCleanup(leave.callback, None)
        return lock

    def test_groups_have_separate_keys_and_revisions(self):
        groups = {"a": self.client.keys, "b": self.orders, "c": self.tiny}
        first = [self.wait(keys.put("key", "")) for keys in groups.values()]
        second = [self.wait(keys.put("key", value)) for value, keys in groups.items()]
        self.assertEqual(second, [revision + 1 for revision in first])
        self.assertEqual([self.wait(keys.get("key")).value for keys in groups.values()], list(groups))

    def test_default_names_the_ordinary_keys(self):
        self.wait(self.client.keys.put("key", "value"))
        self.assertEqual(self.wait(self.client.key_group("default").get("key")).value, "value")

    def test_full_group_stops_no_other(self):
        self.wait(self.tiny.put("a", ""))
        self.wait(self.tiny.put("b", ""))
        self.assertRaises(Full, self.wait, self.tiny.put("c", ""))
        self.wait(self.orders.put("c", ""))
        self.wait(self.client.keys.put("c", ""))

    def test_quota_applies_to_the_first_write(self):
        self.assertRaises(Full, self.wait, self.tiny.put("a", "x" * 100))

    def test_lock_excludes_others_in_its_group(self):
        self.hold(self.orders.lock("report"))

        async def try_lock():
            async with self.orders.lock("report", wait_s=0.5):
                pass

        self.assertRaises(Conflict, self.wait, try_lock())

    def test_lock_that_finds_no_room_in_time_says_so(self):
        self.wait(self.tiny.put("a", ""))
        self.wait(self.tiny.put("b", ""))

        async def try_lock():
            async with self.tiny.lock("report", wait_s=0.1):
                pass

        self.assertRaises(Full, self.wait, try_lock())

    def test_same_name_is_another_lock_in_another_group(self):
        self.hold(self.orders.lock("report"))
        self.assertTrue(self.hold(self.client.lock("report", wait_s=0.5)).held)

    def test_election_is_seen_only_in_its_group(self):
        self.hold(self.orders.election("scheduler").campaign("me"))
        self.assertEqual(self.wait(self.orders.election("scheduler").leader()).value, "me")
        self.assertIsNone(self.wait(self.client.election("scheduler").leader()))

    def test_watch_sees_only_its_group(self):
        watch = self.orders.watch("", revision=1)
        self.addCleanup(watch.stop)
        self.wait(self.client.keys.put("elsewhere", ""))
        self.wait(self.orders.put("here", ""))
        self.assertEqual(self.wait(anext(aiter(watch))).key, "here")

    def test_lease_expires(self):
        lease = self.wait(self.client.call("$keys.orders.lease_grant", {"ttl_s": 1})).value["lease"]
        self.wait(self.orders.put("key", "", lease=lease))
        self.pass_time(2)
        self.assertRaises(NotFound, self.wait, self.orders.get("key"))

    def test_lease_of_another_group_is_refused(self):
        lease = self.hold(self.client.keys.lease())
        self.assertRaisesRegex(ConfigError, "key group default", self.wait, self.orders.put("key", "", lease=lease))

    def test_lease_of_another_group_is_refused_in_a_transaction(self):
        lease = self.hold(self.client.keys.lease())
        self.assertRaises(ConfigError, self.wait, self.orders.transaction(then=[Put("key", "", lease)]))

    def test_unknown_group_is_an_error(self):
        request = self.client.key_group("typo").get("key")
        self.assertRaisesRegex(NoProvider, "no key group 'typo'; add it to key_groups", self.wait, request)

    def test_lock_in_an_unknown_group_does_not_wait(self):
        async def lock():
            async with self.client.key_group("typo").lock("report"):
                pass

        self.assertRaises(NoProvider, self.wait, lock())

    def test_name_cannot_select_another_procedure(self):
        self.assertRaises(BadName, self.client.key_group, "orders.put")

    def test_group_has_no_membership_of_its_own(self):
        self.assertRaises(NoProvider, self.wait, self.client.call("$keys.orders.member_add", {"node": 2}))


class AccessTests(InProcessCase):
    def setUp(self):
        self.start(key_groups=GROUPS, auth={"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]})

    def log_in(self, *patterns):
        claims = {"sub": "ann", "exp": 4_000_000_000, "permissions": {"call": patterns}}
        client = self.connect_outside(token=jwt.encode(claims, jwt.Key.load(SECRET, "HS256")))
        self.addCleanup(lambda: self.wait(client.close()))
        return client

    def test_permission_for_the_default_keys_opens_no_group(self):
        client = self.log_in("**", "$raft.**")
        self.assertRaises(Denied, self.wait, client.key_group("orders").range(""))

    def test_refusal_suggests_a_permission_for_only_that_group(self):
        error = self.assertRaises(Denied, self.wait, self.log_in("**").key_group("orders").range(""))
        self.assertIn("for example as $keys.orders.**", str(error))

    def test_permission_for_a_group_opens_it(self):
        self.assertGreater(self.wait(self.log_in("$keys.orders.**").key_group("orders").put("key", "")), 0)

    def test_permission_for_a_group_opens_no_other_keys(self):
        client = self.log_in("$keys.orders.**")
        for group in ("tiny-one", "default"):
            self.assertRaises(Denied, self.wait, client.key_group(group).range(""))

    def test_stranger_cannot_tell_which_groups_exist(self):
        self.assertRaises(Denied, self.wait, self.log_in("**").key_group("typo").range(""))


class RestoredRevisionTests(InProcessCase):
    """A node is restored from a backup, which lacks the write that had the revision ``lost``."""

    def setUp(self):
        self.data = self.mktemp()
        backup = self.mktemp()
        self.start_node()
        self.kept = self.wait(self.orders.put("key", "kept"))
        self.stop()
        self.run_store_command("backup", self.data, backup)
        self.start_node()
        self.lost = self.wait(self.orders.put("key", "lost"))
        self.lost_default = self.wait(self.client.keys.put("key", "lost"))
        self.stop()
        self.run_store_command("restore", backup, self.data)
        self.start_node()

    def start_node(self):
        self.start(data=self.data, store={}, key_groups=GROUPS)
        self.client = self.connect()
        self.orders = self.client.key_group("orders")

    def run_store_command(self, *arguments):
        self.assertEqual(CliRunner().invoke(store, arguments, catch_exceptions=False).exit_code, 0)

    def first_change(self, revision):
        watch = self.orders.watch("", revision=revision)
        self.addCleanup(watch.stop)
        return self.wait(anext(aiter(watch)))

    def test_write_at_a_lost_revision_is_refused(self):
        self.wait(self.orders.put("key", "new"))
        self.assertRaises(Conflict, self.wait, self.orders.put("key", "stale", revision=self.lost))

    def test_watch_from_a_lost_revision_is_gone(self):
        for value in ("skipped", "seen"):
            self.wait(self.orders.put("key", value))
        self.assertRaises(Gone, self.first_change, self.lost + 1)

    def test_group_that_the_backup_lacks_starts_empty_at_a_higher_revision(self):
        self.assertEqual(self.wait(self.client.keys.range("")), [])
        self.assertGreater(self.wait(self.client.keys.put("key", "new")), self.lost_default)

    def test_restored_key_keeps_its_revision(self):
        self.assertEqual(self.wait(self.orders.get("key")).revision, self.kept)

    def test_watch_from_a_new_range_survives_a_restart(self):
        revision = self.wait(self.orders.range("")).revision
        self.wait(self.orders.put("key", "new"))
        self.stop()
        self.start_node()
        self.assertEqual(self.first_change(revision + 1).value, "new")

    def test_quota_applies_to_the_first_write_of_a_new_group(self):
        self.assertRaises(Full, self.wait, self.client.key_group("tiny-one").put("a", "x" * 100))


class StorageTests(InProcessCase):
    def setUp(self):
        self.data = self.mktemp()
        self.file = Path(self.data, "key-group.tiny-one.db")
        self.start_node(GROUPS)
        self.wait(self.tiny.put("key", "the first value"))
        self.stop()

    def start_node(self, groups):
        self.start(data=self.data, store={}, key_groups=groups)
        self.client = self.connect()
        self.tiny = self.client.key_group("tiny-one")

    def run_store_command(self, *arguments):
        return CliRunner().invoke(store, arguments, catch_exceptions=False)

    def damage_file(self):
        self.file.write_bytes(self.file.read_bytes().replace(b"the first value", b"the wrong value"))

    def test_keys_return_when_a_group_is_configured_again(self):
        self.start_node([])
        self.assertRaises(NoProvider, self.wait, self.tiny.get("key"))
        self.stop()
        self.start_node(GROUPS)
        self.assertEqual(self.wait(self.tiny.get("key")).value, "the first value")

    def test_backup_restores_the_group(self):
        backup = self.mktemp()
        self.assertEqual(self.run_store_command("backup", self.data, backup).exit_code, 0)
        self.data = self.mktemp()
        Path(self.data).mkdir()
        self.assertEqual(self.run_store_command("restore", backup, self.data).exit_code, 0)

        self.start_node(GROUPS)
        self.assertEqual(self.wait(self.tiny.get("key")).value, "the first value")
        self.assertEqual(self.wait(self.client.keys.range("")), [])

    def test_check_finds_damage(self):
        self.damage_file()
        self.assertIn("key-group.tiny-one.db: write", self.run_store_command("check", self.data).output)

    def test_repair_makes_a_damaged_group_usable(self):
        self.damage_file()
        self.run_store_command("repair", self.data)
        self.start_node(GROUPS)
        self.assertEqual(self.wait(self.tiny.range("")), [])

    def test_damaged_group_stops_no_other(self):
        self.damage_file()
        self.start_node(GROUPS)
        self.assertRaisesRegex(Unavailable, "key-group.tiny-one.db is damaged", self.wait, self.tiny.get("key"))
        self.wait(self.client.key_group("orders").put("key", ""))

    def assert_only_its_group_stops(self, commands, snapshot):
        with closing(KeyLogFile(str(self.file))) as file:
            file.append(commands, snapshot)
        self.start_node(GROUPS)
        self.assertRaisesRegex(Unavailable, "tiny-one.db cannot be decoded", self.wait, self.tiny.get("key"))
        self.wait(self.client.key_group("orders").put("key", ""))

    def test_undecodable_command_with_a_right_checksum_stops_no_other_group(self):
        with closing(KeyLogFile(str(self.file))) as file:
            _, commands = file.read()
        self.assert_only_its_group_stops([(commands[-1][0] + 1, b"\x01\xc1")], None)

    def test_undecodable_snapshot_with_a_right_checksum_stops_no_other_group(self):
        self.assert_only_its_group_stops([], (1, b"\xc1"))


class SettingsTests(SynchronousTestCase):
    def problem_with(self, *names, **settings):
        (problem,) = problems(msgspec.convert({"key_groups": [{"name": name} for name in names], **settings}, Config))
        return problem

    def test_name_must_suit_a_file_and_a_procedure(self):
        for name in ("Orders", "a.b", "../a", "a\n", "*"):
            self.assertIn("is not a valid name", self.problem_with(name))

    def test_names_must_differ(self):
        self.assertIn("key_groups[1].name: a is the name of key_groups[0] too", self.problem_with("a", "a"))

    def test_default_is_reserved(self):
        self.assertIn("always exists", self.problem_with("default"))

    def test_mesh_has_no_groups(self):
        self.assertIn("share no key-value store", self.problem_with("a", mesh={"secret": SECRET}))
