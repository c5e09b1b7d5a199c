"""Tests on a real Redis for sending scripts by their digests, and for the order of commands when that fails."""

import contextlib

from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater
from txredisapi import RedisError, ResponseError

from relay.interfaces.records import HistoryAppend, Retention
from relay.redis import client as client_module
from relay.redis import script_sender
from relay.redis.connection import NotSent
from relay.test.support.fixtures.redis import RedisTestCase, now_ms
from relay.test.support.repetitions.census import Census

KEY = "relay:log"
APPEND = "return redis.call('APPEND', KEYS[1], ARGV[1])"
APPEND_TOO = f"{APPEND} -- another digest"
APPEND_AND_FAIL = "redis.call('APPEND', KEYS[1], ARGV[1]) return redis.error_reply(ARGV[2])"


class ScriptTestCase(RedisTestCase):
    def count(self, command):
        statistics = self.redis.info("INFO", "commandstats").get(f"cmdstat_{command}", "calls=0,rejected_calls=0")
        fields = dict(field.split("=") for field in statistics.split(","))
        return int(fields["calls"]) + int(fields["rejected_calls"])

    def run_script(self, script, *arguments):
        return self.client.execute(KEY, "EVAL", script, 1, KEY, *arguments)


class DigestTests(ScriptTestCase):
    async def setUp(self):
        self.redis = self.server()
        self.client = await self.connected(self.redis.address)
        await self.run_script(APPEND, "")
        self.redis.call("CONFIG", "RESETSTAT")
        self.addCleanup(deferLater, reactor, 0)  # Twisted cannot stop a client again within its first stop's callback.

    async def test_text_is_sent_only_once(self):
        await self.run_script(APPEND, "a")
        self.assertEqual((self.count("eval"), self.count("evalsha")), (0, 1))

    async def test_error_reply_leaves_no_cycle(self):
        with Census(caches=()) as census:
            with contextlib.suppress(ResponseError):
                await self.client.execute(KEY, "INCR", KEY)
                self.fail("an empty text is not a number")
            await deferLater(reactor, 0)  # Until then, the frames that have delivered the reply are still running.
            self.assertEqual([cycle for cycle in census.collect_cycles() if "ResponseError" in cycle], [])

    async def test_nothing_overtakes_a_forgotten_script(self):
        self.redis.call("SCRIPT", "FLUSH")
        replies = [
            self.run_script(APPEND, "a"),
            self.client.execute(KEY, "APPEND", KEY, "b"),
            self.run_script(APPEND_TOO, "c"),
            self.run_script(APPEND, "d"),
        ]
        self.assertEqual(await gatherResults(replies), [1, 2, 3, 4])
        self.assertEqual(self.redis.call("GET", KEY), b"abcd")

    async def test_script_that_another_node_has_reloaded_does_not_overtake(self):
        await self.run_script(APPEND_TOO, "")
        self.redis.call("SCRIPT", "FLUSH")
        self.redis.call("SCRIPT", "LOAD", APPEND_TOO)
        scripts = APPEND_TOO, APPEND, APPEND_TOO
        await gatherResults([self.run_script(script, letter) for script, letter in zip(scripts, "abc", strict=True)])
        self.assertEqual(self.redis.call("GET", KEY), b"abc")

    async def test_scripts_work_after_a_restart(self):
        await self.crash(self.redis, self.client)
        self.assertEqual(await gatherResults([self.run_script(APPEND, letter) for letter in "ab"]), [1, 2])

    async def test_script_that_fails_midway_is_not_repeated(self):
        for error in ("ERR first use", "ERR a fault", "NOPERM no permissions to run the 'time' command"):
            await self.assertFailure(self.run_script(APPEND_AND_FAIL, "a", error), ResponseError)
        self.assertEqual(self.redis.call("GET", KEY), b"aaa")

    async def test_commands_behind_a_lost_call_are_not_sent(self):
        first, second = self.run_script(APPEND, "a"), self.run_script(APPEND, "b")
        self.client.entry.abort()
        self.assertNotIsInstance(await self.assertFailure(first, RedisError), NotSent)
        await self.assertFailure(second, NotSent)

    async def test_waiting_commands_are_limited(self):
        self.patch(script_sender, "WAITING_MAX", 1)
        *accepted, extra = [self.run_script(APPEND, letter) for letter in "abc"]
        self.failureResultOf(extra, NotSent)
        self.assertEqual(await gatherResults(accepted), [1, 2])

    async def test_stopping_sends_the_waiting_commands(self):
        self.redis.call("SCRIPT", "FLUSH")
        replies = [self.run_script(APPEND, letter) for letter in "ab"]
        await self.client.stop()
        self.assertEqual(await gatherResults(replies), [1, 2])

    async def test_stopping_does_not_wait_for_a_server_that_hangs(self):
        self.patch(client_module, "DRAIN_S", 0.01)
        self.redis.call("CLIENT", "PAUSE", 60_000)
        first, second = self.run_script(APPEND, "a"), self.run_script(APPEND, "b")
        await self.client.stop()
        error = await self.assertFailure(first, RedisError)
        self.assertNotIn("Not received", str(error))
        await self.assertFailure(second, NotSent)


class MergedAppendTests(ScriptTestCase):
    async def setUp(self):
        self.redis = self.server()
        self.log = self.history(await self.connected(self.redis.address))
        await self.publish(self.log, "first")
        await deferLater(reactor, 0)  # Until its callback has returned, that call counts as unanswered.
        self.redis.call("CONFIG", "RESETSTAT")

    async def test_batches_behind_a_call_share_the_next(self):
        records = await gatherResults([self.publish(self.log, "c") for _ in range(10)])
        self.assertEqual([record.offset for record in records], list(range(1, 11)))
        self.assertEqual((self.count("eval"), self.count("evalsha")), (0, 2))

    async def test_read_sees_the_batches_that_were_waiting(self):
        for _ in range(3):
            self.publish(self.log, "c")
        self.assertEqual((await self.read(self.log, "c")).last, 3)

    async def test_failing_callback_does_not_block_later_batches(self):
        reported = Deferred()
        for done in (len, lambda batch: 1 / 0, reported.callback):
            self.log.append([HistoryAppend("r", "c", b"x", now_ms(), Retention())], done)
        (record,) = await reported
        self.assertEqual((record.offset, len(self.flushLoggedErrors(ZeroDivisionError))), (3, 1))
