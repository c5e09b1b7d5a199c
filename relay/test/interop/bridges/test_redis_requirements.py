"""Tests for the check of what a configuration needs of Redis."""

import json
import re
from importlib.resources import files
from urllib.request import urlopen

import msgspec
from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.errors import Unavailable
from relay.node.redis.checks import NO_INFO, RedisCheck
from relay.redis import requirements
from relay.test.support.deployment import run_relay
from relay.test.support.faults.rewriting_proxy import RewritingProxy
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.servers.node_process import NodeProcess, merged
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.test.support.servers.redis_process import RedisProcess

MESSAGES = {}
HISTORIES = {"channels": [{"pattern": "room.*", "history": {"kind": "redis"}}]}
STORE = {"store": {"kind": "redis"}}


def set_user(server, rules):
    server.call("ACL", "SETUSER", *rules.split())


def commands_of(trials):
    return {trial.split()[0] for trial in trials}


def commands_in_scripts(*folders):
    """Return the commands whose failure the scripts in ``folders`` do not handle. INFO is checked separately."""
    scripts = [script for folder in folders for script in folder.iterdir() if script.is_file()]
    commands = re.findall(r"redis\.call\('([A-Z]+)'", "".join(script.read_text() for script in scripts))
    return set(commands) - {"INFO"}


class CommandListTests(SynchronousTestCase):
    lua = files("relay.redis").joinpath("lua")

    def test_every_command_of_the_history_scripts_is_tried(self):
        tried = commands_of(requirements.HISTORIES + requirements.LAST_SEEN)
        # Only the Redis store has journals, which use PUBSUB.
        self.assertEqual(commands_in_scripts(self.lua / "history") - tried, {"PUBSUB"})

    def test_every_command_of_the_other_scripts_is_tried(self):
        folders = [self.lua, *(folder for folder in self.lua.iterdir() if folder.is_dir())]
        tried = commands_of(requirements.HISTORIES + requirements.LAST_SEEN + requirements.STORE + requirements.PUBSUB)
        self.assertEqual(commands_in_scripts(*folders) - tried, set())


class CheckTests(RedisTestCase):
    def setUp(self):
        self.addCleanup(deferLater, reactor, 0.05)  # The check does not wait for its connections to close.

    async def check(self, address, settings, **redis):
        config = merged({"redis": {"address": address, "silent_s": 60.0, **redis}}, settings)
        return await RedisCheck(msgspec.convert(config, Config), reactor).run()

    async def check_user(self, rules, settings, **redis):
        self.redis = self.server("--appendonly", "yes")
        set_user(self.redis, rules)
        return await self.check(self.redis.address, settings, **LOGIN, **redis)

    async def test_histories_need_scan(self):
        (error,) = (await self.check_user(f"{ACL} -scan", HISTORIES)).errors
        self.assertIn("add `+scan`", error)

    async def test_documented_acl_is_enough_for_the_store(self):
        findings = await self.check_user(ACL, STORE)
        self.assertEqual(findings.errors + findings.warnings, [])

    async def test_check_leaves_no_key(self):
        await self.check_user(ACL, STORE)
        self.assertEqual(self.redis.call("DBSIZE"), 0)

    async def test_suggested_rules_correct_the_acl(self):
        (error,) = (await self.check_user(f"{ACL} -time -@set", STORE)).errors
        self.assertIn("does not permit TIME, ", error)
        set_user(self.redis, "relay " + re.search("`(.*)`", error)[1])
        self.assertEqual((await self.check(self.redis.address, STORE, **LOGIN)).errors, [])

    async def test_each_forbidden_command_is_named(self):
        """Redis would not look at the ACL if a trial had the wrong number of arguments."""
        server = self.server(valkey=True)
        trials = [
            *requirements.LAST_SEEN,
            *requirements.HISTORIES,
            *requirements.WAIT_REPLICAS,
            *requirements.WAIT_AOF,
            *requirements.STORE,
            *requirements.PUBSUB,
            *requirements.PUBSUB_IN_CLUSTER,
        ]
        set_user(server, "relay on >PASSWORD ~* &* -@all")
        client = await self.connected(server.address, **LOGIN)
        refusals = await requirements.find_refusals(client.entry, requirements.Access("relay:", trials))
        denied = {command for command, text in refusals.items() if text.startswith("NOPERM")}
        self.assertEqual(denied, commands_of(trials))

    async def test_command_that_the_configuration_does_not_need_may_be_forbidden(self):
        findings = await self.check_user(f"{ACL} -@stream -eval -scan", MESSAGES)
        self.assertEqual(findings.errors + findings.warnings, [])

    async def test_histories_need_evalsha_and_unlink(self):
        (error,) = (await self.check_user(f"{ACL} -evalsha -unlink", HISTORIES)).errors
        self.assertIn("add `+evalsha +unlink`", error)

    async def test_memberships_need_evalsha(self):
        (error,) = (await self.check_user(f"{ACL} ~cable-user-* -evalsha", MESSAGES, users={})).errors
        self.assertIn("add `+evalsha`", error)

    async def test_forbidden_subscription_is_an_error(self):
        (error,) = (await self.check_user(f"{ACL} -subscribe", MESSAGES)).errors
        self.assertIn("add `+subscribe`", error)

    async def test_other_prefix_than_in_the_acl(self):
        keys, channels = (await self.check_user(ACL, HISTORIES, prefix="shop")).errors
        self.assertIn("add `~shop:0:*`", keys)
        self.assertIn("add `&shop:0:*`", channels)

    async def test_forbidden_keys_of_users(self):
        (error,) = (await self.check_user(ACL, MESSAGES, users={})).errors
        self.assertIn("add `~cable-user-join::*`", error)

    async def test_forbidden_info_is_a_warning(self):
        findings = await self.check_user("relay on >PASSWORD ~* &* +@all -@dangerous", STORE)
        self.assertEqual(findings.errors, [])
        self.assertEqual(findings.warnings, [NO_INFO])

    async def test_disabled_command(self):
        server = self.server("--rename-command", "XTRIM", "")
        (error,) = (await self.check(server.address, HISTORIES)).errors
        self.assertIn("does not have XTRIM", error)

    async def test_old_version(self):
        proxy = RewritingProxy(self.server().port, rb"redis_version:\d\.\d", b"redis_version:6.0")
        self.addCleanup(proxy.close)
        (error,) = (await self.check(f"tcp:127.0.0.1:{proxy.port}", MESSAGES)).errors
        self.assertRegex(error, r"Redis 6\.0\.\d+ is too old; upgrade it to 6\.2")

    async def test_missing_replica(self):
        (error,) = (await self.check(self.server().address, STORE, wait_replicas=1)).errors
        self.assertIn("redis.wait_replicas", error)

    async def test_unsafe_persistence_is_a_warning(self):
        (warning,) = (await self.check(self.server().address, STORE)).warnings
        self.assertIn("appendonly yes", warning)

    async def test_append_only_file_must_be_synced_for_each_write(self):
        server = self.server("--appendonly", "yes")
        (warning,) = (await self.check(server.address, HISTORIES)).warnings
        self.assertIn("`appendfsync everysec`", warning)
        server.call("CONFIG", "SET", "appendfsync", "always")
        self.assertEqual((await self.check(server.address, HISTORIES)).warnings, [])

    async def test_missing_sync_can_be_accepted(self):
        self.assertEqual((await self.check(self.server().address, STORE, expect_sync=False)).warnings, [])

    async def test_wrong_password_is_not_shown(self):
        server = self.server()
        set_user(server, ACL)
        with self.assertRaisesRegex(Unavailable, "WRONGPASS") as caught:
            await self.check(server.address, STORE, username="relay", password="not-this-one")
        self.assertNotIn("not-this-one", str(caught.exception))

    def start_cluster(self, rules):
        cluster = RedisClusterProcesses("--appendonly", "yes", replicas=False, node_timeout_ms=60_000)
        self.addCleanup(cluster.close)
        cluster.start()
        for server in cluster.primaries:
            set_user(server, rules)
        return cluster.primaries

    async def test_every_primary_of_a_cluster_is_checked(self):
        first, _, last = self.start_cluster(ACL)
        self.assertEqual((await self.check(first.address, STORE, **LOGIN)).errors, [])

        set_user(last, "relay -ssubscribe")
        (error,) = (await self.check(first.address, STORE, **LOGIN)).errors
        self.assertIn("add `+ssubscribe`", error)

    async def test_cluster_that_cannot_be_detected(self):
        primaries = self.start_cluster(f"{ACL} -info")
        for server in primaries:
            (error,) = (await self.check(server.address, STORE, **LOGIN)).errors
            self.assertIn("this is a Redis Cluster", error)


class NodeTests(SynchronousTestCase):
    def setUp(self):
        self.redis = RedisProcess()
        self.addCleanup(self.redis.close)
        self.redis.start()
        set_user(self.redis, f"{ACL} -xadd")
        self.node = NodeProcess({"redis": {"address": self.redis.address, "silent_s": 60.0, **LOGIN}, **HISTORIES})
        self.addCleanup(self.node.close)

    def readiness(self):
        with urlopen(self.node.page + "readyz", timeout=60) as response:
            return response.read().decode()

    def test_problem_lasts_until_the_acl_is_corrected(self):
        self.node.start()
        self.node.wait_until(lambda: "add `+xadd`" in self.node.log)
        self.assertIn("add `+xadd`", self.readiness())

        set_user(self.redis, "relay +xadd")
        self.node.wait_until(lambda: "xadd" not in self.readiness())

    def test_missing_sync_is_a_problem(self):
        self.node.start()
        self.node.wait_until(lambda: "appendonly yes" in self.readiness())
        self.assertEqual(self.node.metrics()['relay_problems{kind="durability"}'], 1)

    def test_eviction_is_a_problem(self):
        self.redis.call("CONFIG", "SET", "maxmemory", "1gb", "maxmemory-policy", "volatile-lru")
        set_user(self.redis, "relay +xadd")
        self.node.config |= STORE
        self.node.config["redis"]["expect_sync"] = False
        self.node.start()
        self.node.wait_until(lambda: "maxmemory-policy noeviction" in self.node.log)
        self.assertIn("maxmemory-policy noeviction", self.readiness())
        self.node.wait_until(lambda: self.node.metrics().get('relay_problems{kind="durability"}') == 1)

    def check_config(self, *options):
        self.node.write_config()
        completed = run_relay("config", "check", "--json", *options, str(self.node.file))
        return completed.returncode, json.loads(completed.stdout)

    def test_config_check_connects_only_on_request(self):
        status, _ = self.check_config()
        self.assertEqual(status, 0)

    def test_config_check_names_the_missing_command(self):
        status, report = self.check_config("--connect")
        self.assertEqual(status, 2)
        self.assertIn("redis: Redis does not permit XADD", report["problems"][0])

    def test_config_check_reports_a_server_that_is_down(self):
        self.redis.kill()
        status, report = self.check_config("--connect")
        self.assertEqual(status, 2)
        self.assertIn("cannot use Redis", report["problems"][0])
