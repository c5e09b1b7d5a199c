"""Tests for the roster, keys, last values, sessions and outboxes in a real Redis, mostly when it loses writes."""

from functools import partial
from types import SimpleNamespace

from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import Clock, deferLater
from txredisapi import ResponseError

from relay.config import LastValues
from relay.config.store import Store
from relay.core.last_values.reader import RestrictedLastValue
from relay.errors import Full, Gone, Unavailable, Unsupported
from relay.interfaces.records import (
    ACKED,
    HistoryAppend,
    LastValue,
    QueuePut,
    QueueSettlement,
    Retention,
    SessionChange,
    StoredSession,
)
from relay.keys import majority_check
from relay.keys.kv.commands import AdvanceTime, Campaign, Compare, Grant, Limits, Put, Txn
from relay.keys.kv.elections import leader_of
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.lease_clock import LeaseClock
from relay.redis.state import command_log, keyspace, last_values
from relay.redis.state.outboxes import RedisOutboxes
from relay.redis.state.queues import RedisQueues
from relay.redis.state.retaining_history import RetainingHistory
from relay.redis.state.roster import FORMAT, Roster, read_format
from relay.redis.state.session_partition import SessionPartition
from relay.redis.state.sessions import RedisSessions
from relay.test.support.fixtures.redis import RedisTestCase, now_ms
from relay.util.coroutines import defer_outcome
from relay.wire import kinds
from relay.wire.audience import USER, Audience, AudienceList
from relay.wire.binary import encode_frame
from relay.wire.message import Message
from relay.wire.names import matches

NAMES = "relay:0"
OWNER = ("mqtt", "r", "ann", "phone")


class StateTestCase(RedisTestCase):
    async def setUp(self):
        self.redis = self.server()
        self.client = await self.connected(self.redis.address, silent_s=60)

    async def join(self, node, client=None):
        roster = Roster(client or self.client, NAMES, f"holder{node}", node, reactor)
        roster.accepts_work = True
        await roster.refresh()
        return roster

    def start(self, *pollers):
        for poller in pollers:
            poller.start()
            self.addCleanup(poller.stop)


class RosterTests(StateTestCase):
    async def test_only_the_work_of_a_leaving_process_moves(self):
        first, second, third = [await self.join(node) for node in (1, 2, 3)]
        before = {tag: third.assignee(tag) for tag in map(str, range(64))}
        self.assertEqual(set(before.values()), {1, 2, 3})

        await second.leave()
        await first.refresh()
        for tag, node in before.items():
            self.assertIn(first.assignee(tag), (1, 3) if node == 2 else (node,))

    async def test_entries_expire_only_while_others_send_heartbeats(self):
        client = await self.connected(self.redis.address, silent_s=1)
        await self.join(1, client)
        await deferLater(reactor, 1.1)
        survivor = await self.join(2, client)
        self.assertEqual(survivor.nodes, {1, 2})

        self.start(survivor.poller)
        await self.until(lambda: survivor.nodes == {2})

    async def test_resigning_gives_up_the_work_at_once(self):
        roster = await self.join(1)
        in_flight = Deferred.fromCoroutine(roster.refresh())
        roster.resign()
        self.assertFalse(roster.is_assigned_here("q0"))
        await in_flight
        self.assertFalse(roster.is_assigned_here("q0"))

    async def test_heartbeat_of_an_earlier_generation_gets_no_work(self):
        roster = await self.join(1)
        roster.resign()
        await roster.refresh()
        await self.join(1)
        self.assertEqual((await self.join(2)).nodes, {2})

    async def test_lost_entry_ends_the_generation(self):
        roster = await self.join(1)
        self.redis.call("HDEL", "relay:0:{roster}:processes", roster.holder)
        await roster.refresh()
        self.assertEqual(roster.generation, 2)
        self.assertEqual((await self.join(2)).nodes, {2})

    async def test_failed_heartbeat_ends_the_generation(self):
        roster = await self.join(1)
        self.redis.kill()
        with self.assertRaises(Unavailable):
            await roster.refresh()
        self.assertFalse(roster.is_assigned_here("q0"))

    async def test_closed_store_is_not_used_before_the_first_heartbeat(self):
        roster = Roster(self.client, NAMES, "holder", 1, reactor)
        roster.close_store()
        history = self.history(self.client)
        self.assertIsInstance((await self.publish(history, "c")).error, Unavailable)
        await roster.refresh()
        self.assertEqual((await self.publish(history, "c")).offset, 1)

    async def test_process_stops_writing_when_the_format_has_been_raised(self):
        roster = await self.join(1)
        self.redis.call("HSET", "relay:0:{roster}:state", "format", FORMAT + 1)
        with self.assertRaises(Unsupported):
            await roster.refresh()
        self.assertIsInstance((await self.publish(self.history(self.client), "c")).error, Unavailable)

    async def test_newer_format_is_refused(self):
        self.redis.call("HSET", "relay:0:{roster}:state", "format", FORMAT + 1)
        with self.assertRaises(Unsupported):
            await self.join(1)
        self.assertEqual(self.redis.call("DBSIZE"), 1)


class FormatTests(StateTestCase):
    """The roster has an earlier format, and one entry whose lease lasts a minute."""

    async def setUp(self):
        await super().setUp()
        await self.join(1)
        self.redis.call("HSET", "relay:0:{roster}:state", "format", FORMAT - 1)
        self.clock = Clock()
        self.roster = Roster(self.client, NAMES, "newer", 2, self.clock)

    def stored(self):
        return {key: self.redis.call("DUMP", key) for key in self.redis.call("KEYS", "*")}

    async def assert_waits(self, roster=None):
        before = self.stored()
        with self.assertRaisesRegex(Unavailable, "older release"):
            await (roster or self.roster).refresh()
        self.assertEqual(self.stored(), before)

    async def test_format_of_an_empty_roster_is_raised_at_once(self):
        self.redis.call("DEL", "relay:0:{roster}:processes", "relay:0:{roster}:deadlines")
        await self.roster.refresh()
        self.assertEqual(await read_format(self.client, NAMES), FORMAT)

    async def test_format_is_raised_when_the_entry_would_have_expired(self):
        for elapsed_s in (59, 1):
            await self.assert_waits()
            self.clock.advance(elapsed_s)
        await self.roster.refresh()
        self.assertEqual(await read_format(self.client, NAMES), FORMAT)
        self.assertEqual(self.roster.holders, {"newer"})

    async def test_heartbeat_at_the_last_moment_restarts_the_wait(self):
        await self.assert_waits()
        self.clock.advance(60)
        self.redis.call("HINCRBY", "relay:0:{roster}:state", "time", 1)
        for _ in range(2):
            await self.assert_waits()

    async def test_outage_of_redis_restarts_the_wait(self):
        await self.assert_waits()
        self.redis.call("SAVE")
        self.redis.kill()
        await self.until(lambda: not self.client.up)
        with self.assertRaises(Unavailable):
            await self.roster.refresh()
        self.clock.advance(60)
        self.redis.start()
        await self.until(lambda: self.client.up)
        await self.assert_waits()

    async def test_second_process_keeps_the_entry_of_the_first(self):
        second = Roster(self.client, NAMES, "second", 3, self.clock)
        for roster in (self.roster, second):
            await self.assert_waits(roster)
        self.clock.advance(60)
        for roster in (self.roster, second):
            await roster.refresh()
        self.assertEqual(second.holders, {"newer", "second"})


class CommandLogTests(StateTestCase):
    async def replica(self, node):
        machine = KeyValueMachine()
        log = command_log.RedisCommandLog(self.client, NAMES, machine, await self.join(node), reactor)
        self.start(log.poller)
        keys = KeyValueClient(machine, log, reactor)
        await keys.read_barrier()
        return keys

    async def elect(self, keys, candidate):
        (lease,) = (await keys.execute(Grant(60_000))).ids
        await keys.execute(Campaign("e", candidate, lease))
        return leader_of(keys.state.keys, "e")

    def propose_time(self, keys, now_ms):
        """Return a Deferred that fires with the error, or None."""
        finished = Deferred()
        keys.propose_unnumbered(AdvanceTime(now_ms, command_log.TERM), lambda result, error: finished.callback(error))
        return finished

    async def test_refused_command_marks_redis_as_full(self):
        keys = await self.replica(1)
        self.redis.call("CONFIG", "SET", "maxmemory", 1)
        finished = Deferred()
        keys.propose_unnumbered(Grant(60_000), lambda result, error: finished.callback(type(error)))
        self.assertIs(await finished, Full)
        self.assertTrue(self.client.is_full)

    async def test_time_of_a_replaced_leader_expires_no_lease(self):
        paused = await self.replica(1)
        successor = await self.replica(2)
        paused.group.poller.stop()
        late = self.propose_time(paused, 3_600_000)
        await self.elect(successor, "ann")
        self.assertIsNone(await self.propose_time(successor, 100))

        paused.group.poller.start()
        self.assertIsInstance(await late, Unavailable)
        await successor.read_barrier()
        self.assertEqual(leader_of(successor.state.keys, "e").candidate, "ann")

    async def test_leader_counts_afresh_after_the_time_of_another(self):
        leader = await self.replica(1)
        await leader.execute(Grant(60_000))
        other = await self.replica(2)
        terms = []
        leader._machine.on_leadership = terms.append
        await self.propose_time(leader, 100)
        self.assertEqual(terms, [])

        await other.read_barrier()
        await self.propose_time(other, 200)
        await leader.read_barrier()
        self.assertEqual(terms, [command_log.TERM])

    async def test_leader_counts_afresh_after_a_grant_has_overtaken_its_time(self):
        leader = await self.replica(1)
        await leader.execute(Grant(60_000))
        other = await self.replica(2)
        terms = []
        leader._machine.on_leadership = terms.append
        leader.group.poller.stop()
        delayed = self.propose_time(leader, 100)
        await other.execute(Grant(60_000))

        leader.group.poller.start()
        self.assertIsNone(await delayed)
        self.assertEqual(terms, [command_log.TERM])

    async def test_watch_that_requires_a_leader_ends_when_redis_is_lost(self):
        self.patch(majority_check, "INTERVAL_S", 0.05)
        keys = await self.replica(1)
        watch = keys.watch("", 0)
        self.addCleanup(watch.close)
        self.redis.kill()
        with self.assertRaises(Unavailable):
            await watch.read(1)

    async def test_successor_continues_the_time_of_a_lease(self):
        """The nodes' lease clocks are fake, and have different origins."""
        clocks = {1: Clock(), 2: Clock()}
        clocks[2].advance(1000)
        replicas = {node: await self.replica(node) for node in clocks}
        for node, keys in replicas.items():
            LeaseClock(keys._machine, keys, clocks[node], Limits())

        async def advance(seconds):
            for clock in clocks.values():
                clock.advance(seconds)
            for keys in replicas.values():
                await keys.read_barrier()

        def make_leader(node):
            for keys in replicas.values():
                keys.group._roster.assignee = lambda tag: node
                keys.group._set_leader(0)
                keys.group._set_leader(node)

        make_leader(1)
        (lease,) = (await replicas[1].execute(Grant(3000))).ids
        leases = replicas[2].state.leases
        for _ in range(20):
            await advance(0.1)
        make_leader(2)
        for _ in range(9):
            await advance(0.1)
        self.assertIsNotNone(leases.get(lease))
        for _ in range(6):
            await advance(0.1)
        self.assertIsNone(leases.get(lease))

    async def test_compare_and_swap_counts_exactly_across_snapshots(self):
        self.patch(command_log, "SNAPSHOT_LOG_BYTES", 1000)
        replicas = [await self.replica(node) for node in (1, 2, 3)]
        await replicas[0].execute(Txn((Put("n", b"0"),)))

        async def count_to_twenty(keys):
            increments = 0
            while increments < 20:
                await keys.read_barrier()
                old = keys.state.keys.get("n").value
                result = await keys.execute(
                    Txn((Put("n", b"%d" % (int(old) + 1)),), (Compare("n", "value", "=", old),))
                )
                increments += result.succeeded

        await gatherResults([Deferred.fromCoroutine(count_to_twenty(keys)) for keys in replicas])
        oldest = self.redis.call("XRANGE", "relay:0:{keys}:log", "-", "+", "COUNT", 1)[0][1]
        self.assertNotEqual(oldest[:2], [b"previous", b"0"], "the log was never trimmed")
        latecomer = await self.replica(4)
        self.assertEqual(latecomer.state.keys.get("n").value, b"60")

    async def erase_after_some_writes(self):
        """Return a paused replica that has seen the erased writes."""
        witness = await self.replica(1)
        for _ in range(5):
            await witness.execute(Txn((Put("lost", b""),)))
        await self.elect(witness, "former")
        witness.group.poller.stop()
        self.redis.call("FLUSHALL")
        return witness

    async def assert_revision_jumps(self, witness):
        former_revision = witness.state.keys.revision
        witness.group.poller.start()
        await witness.read_barrier()
        self.assertGreater(witness.state.keys.revision, former_revision)

    async def test_running_node_raises_the_revision_after_an_erasure(self):
        await self.assert_revision_jumps(await self.erase_after_some_writes())

    async def test_running_node_raises_the_revision_of_a_log_that_a_new_node_has_begun(self):
        witness = await self.erase_after_some_writes()
        await (await self.replica(2)).execute(Txn((Put("new", b""),)))
        await self.assert_revision_jumps(witness)

    async def test_token_increases_after_an_erasure_that_no_node_has_outlived(self):
        witness = await self.erase_after_some_writes()
        current = await self.elect(await self.replica(2), "current")
        self.assertGreater(current.token, leader_of(witness.state.keys, "e").token)

    async def test_revision_increases_after_an_erasure_that_no_node_has_outlived(self):
        witness = await self.erase_after_some_writes()
        newcomer = await self.replica(2)
        await newcomer.execute(Txn((Put("new", b""),)))
        self.assertGreater(newcomer.state.keys.get("new").mod_revision, witness.state.keys.revision)

    async def test_watch_of_an_empty_store_gets_its_first_key(self):
        keys = await self.replica(1)
        watch = keys.watch("", 0)
        self.addCleanup(watch.close)
        await keys.execute(Txn((Put("first", b""),)))
        self.assertIn("first", str(await watch.read(1)))

    async def test_tokens_and_revisions_do_not_go_back(self):
        """That holds even if the next writer has never seen the lost entries."""
        witness = await self.replica(1)
        await witness.execute(Txn((Put("kept", b""),)))
        self.redis.call("SAVE")
        for _ in range(5):
            await witness.execute(Txn((Put("lost", b""),)))
        former = await self.elect(witness, "former")
        watch = witness.watch("", 0)
        self.addCleanup(watch.close)
        witness.group.poller.stop()
        await self.crash(self.redis, self.client)

        newcomer = await self.replica(2)
        current = await self.elect(newcomer, "current")
        self.assertEqual(current.candidate, "current")
        self.assertGreater(current.token, former.token)
        self.assertGreater(newcomer.state.keys.revision, witness.state.keys.revision)

        witness.group.poller.start()
        await witness.read_barrier()
        self.assertEqual(witness.state.keys.pairs(), newcomer.state.keys.pairs())
        self.assertIsNotNone(witness.state.keys.get("kept"))
        with self.assertRaises(Gone):
            await watch.read(1)


class LastValueTests(StateTestCase):
    async def setUp(self):
        await super().setUp()
        self.limits = LastValues()
        self.store = last_values.RedisLastValues(self.client, NAMES, lambda: self.limits, lambda: 1000)

    async def write(self, **frames):
        await self.store.write([LastValue("r", channel, frame, 1) for channel, frame in frames.items()])

    async def stored(self, pattern="**"):
        values, after = await self.store.read_page("r", pattern)
        while after:
            page, after = await self.store.read_page("r", pattern, after)
            values += page
        channels = [value.channel for value in values]
        self.assertEqual(channels, sorted(set(channels)))
        return {value.channel: value.frame for value in values}

    async def lose_a_change(self):
        """Write a value and evict its list of changes. Return the partition, and a reader's earlier position."""
        partition = keyspace.partition_of("r\0a", last_values.PARTITIONS)
        start = await self.store.read_changes(partition, last_values.ChangePosition(b"", 0))
        await self.write(a=b"1")
        (key,) = self.redis.call("KEYS", "*:changes")
        self.redis.call("DEL", key)
        return partition, start.position

    async def test_reader_notices_a_lost_list_of_changes(self):
        partition, position = await self.lose_a_change()
        self.assertIsNone((await self.store.read_changes(partition, position)).values)

    async def test_later_write_does_not_hide_a_lost_list_of_changes(self):
        partition, position = await self.lose_a_change()
        await self.write(a=b"2")
        self.assertIsNone((await self.store.read_changes(partition, position)).values)

    async def test_changes_are_listed_again_after_their_list_was_lost(self):
        partition, position = await self.lose_a_change()
        restart = await self.store.read_changes(partition, position)
        await self.write(a=b"2")
        changes = await self.store.read_changes(partition, restart.position)
        self.assertEqual([value.frame for value in changes.values], [b"2"])

    async def test_damaged_value_is_skipped(self):
        await self.write(a=b"1")
        (key,) = self.redis.call("KEYS", "*:values")
        self.redis.call("HSET", key, "r\0a", "damaged")
        await self.write(b=b"2")
        self.assertEqual(await self.stored(), {"b": b"2"})

    async def test_damaged_value_of_a_history_can_be_replaced(self):
        await self.write(a=b"1")
        (key,) = self.redis.call("KEYS", "*:values")
        self.redis.call("HSET", key, "r\0a", b"\xc1")
        await self.store.write([LastValue("r", "a", b"2", 1, offset=2, epoch="e")])
        self.assertEqual(await self.stored(), {"a": b"2"})

    async def test_pages_have_each_match_once(self):
        self.patch(last_values, "SCANNED_MAX", 5)
        self.patch(last_values, "MATCHES_MAX", 2)
        doors = {f"car.{number}.door": b"open" for number in range(100)}
        await self.write(**doors, **{f"car.{number}.lamp": b"on" for number in range(100)})
        self.assertEqual(await self.stored("car.*.door"), doors)

    async def test_page_first_fetches_only_the_names_that_it_can_hold(self):
        self.patch(last_values, "MATCHES_MAX", 2)
        await self.write(**{f"car.{number}": b"on" for number in range(100)})
        self.redis.call("CONFIG", "SET", "slowlog-log-slower-than", 0)
        self.addCleanup(self.redis.call, "CONFIG", "SET", "slowlog-log-slower-than", 10_000)
        self.redis.call("SLOWLOG", "RESET")
        await self.stored("car.*")
        commands = [entry[3] for entry in self.redis.call("SLOWLOG", "GET", 128)]
        self.assertIn(b"2", {words[-1] for words in commands if words[0] == b"ZRANGEBYLEX"})

    async def test_pages_of_names_have_each_name_once(self):
        self.patch(last_values, "NAMES_MAX", 3)
        cars = sorted(f"car.{number}" for number in range(200))
        await self.write(**dict.fromkeys([*cars, "bus.1", "van.1"], b"on"))
        await self.store.write([LastValue("s", "car.other", b"on", 1)])
        names, after = await self.store.read_names("r", "car.", "")
        self.assertLess(len(names), len(cars))
        while after:
            page, after = await self.store.read_names("r", "car.", after)
            names += page
        self.assertEqual(names, cars)

    async def test_patterns_match_as_in_subscriptions(self):
        channels = ["a", "a.b", "a.b.c", "ab.c", "a-%2E.[é]", "x.b"]
        await self.write(**dict.fromkeys(channels, b"1"))
        await self.store.write([LastValue("r2", "a.other", b"1", 1)])
        for pattern in ("a", "*", "a.*", "a.**", "*.b", "a-%2E.*", "*.[é]", "absent"):
            expected = {channel for channel in channels if matches(pattern, channel)}
            self.assertEqual(set(await self.stored(pattern)), expected, pattern)

    async def test_audience_is_stored(self):
        audience = Audience((AudienceList(USER, wanted=True, values=frozenset(["ann"])),))
        value = RestrictedLastValue("r", "a", b"1", 1, audience=audience)
        await self.store.write([value])
        self.assertEqual((await self.store.read_page("r", "a")).values, [value])

    async def test_sweep_deletes_only_expired_values(self):
        await self.store.write([LastValue("r", channel, b"old", 1, expires_ms=999) for channel in "ab"])
        await self.write(a=b"new")
        await self.store.sweep()
        self.assertEqual(await self.stored(), {"a": b"new"})

    async def test_deletion_frees_the_space(self):
        for frame in (b"long", b"1", b"", b""):
            await self.write(a=frame)
        await self.store.sweep()
        self.assertEqual(self.store.usage, (0, 0))

    async def test_number_of_values_is_limited(self):
        self.limits = LastValues(values_max=32)
        with self.assertRaises(Full):
            await self.write(**{f"car.{number}": b"1" for number in range(200)})
        self.assertEqual(len(await self.stored()), 32)

    async def test_oversized_value_leaves_its_predecessor(self):
        self.limits = LastValues(bytes_max=1600)
        await self.write(a=b"1")
        with self.assertRaises(Full):
            await self.write(a=b"x" * 100)
        self.assertEqual(await self.stored(), {"a": b"1"})

    async def test_only_the_oversized_value_of_a_batch_is_refused(self):
        self.limits = LastValues(bytes_max=1600)
        with self.assertRaises(Full) as caught:
            await self.write(a=b"x" * 100, b=b"1")
        self.assertIsInstance(caught.exception.error_for("r", "a"), Full)
        self.assertIsNone(caught.exception.error_for("r", "b"))
        self.assertEqual(await self.stored(), {"b": b"1"})

    async def test_oversized_copy_of_a_history_fails_its_publication_and_leaves_no_stale_value(self):
        self.limits = LastValues(bytes_max=1600)
        await self.store.write([LastValue("r", "a", b"1", 1, 0, 1, "e")])
        history = RetainingHistory(SimpleNamespace(append=lambda batch, done: done(batch)), self.store)
        frames = {name: encode_frame(Message(kinds.EVENT, name, bytes(size))) for name, size in (("a", 100), ("b", 1))}
        batch = [
            HistoryAppend("r", name, frame, 1, Retention(), retained=True, offset=2, epoch="e")
            for name, frame in frames.items()
        ]

        refused, accepted = await defer_outcome(partial(history.append, batch))

        self.assertIsInstance(refused.error, Full)
        self.assertEqual((refused.error.outcome, accepted.error), ("unknown", None))
        self.assertEqual(await self.stored(), {"b": frames["b"]})

    async def test_highest_offset_of_a_history_wins(self):
        await self.store.write([LastValue("r", "a", b"%d" % offset, 1, 0, offset, "e") for offset in (2, 1)])
        self.assertEqual(await self.stored(), {"a": b"2"})

    async def test_full_redis_accepts_only_deletions(self):
        await self.write(a=b"1")
        self.redis.call("CONFIG", "SET", "maxmemory", 1)
        with self.assertRaises(Full):
            await self.write(a=b"", b=b"2")
        self.assertEqual(await self.stored(), {})
        self.assertTrue(self.client.is_full)


class Holder:
    def __init__(self, client, name):
        self.adopted = []
        self.lost = []
        self.outdated = []
        core = SimpleNamespace(adopt=self.adopted.append, lost=self.lost.append, rewrite=self.outdated.append)
        self.partition = SessionPartition(client, NAMES, 0, name, lambda: core)

    async def write(self, number, *arguments, **fields):
        self.partition.held.add(number)
        await self.partition.write([SessionChange(number, *arguments, **fields)])


class SessionTests(StateTestCase):
    async def setUp(self):
        await super().setUp()
        self.first = Holder(self.client, "first")
        self.second = Holder(self.client, "second")

    async def test_damaged_session_is_skipped(self):
        await self.first.write(1, OWNER)
        await self.first.write(2, ("mqtt", "r", "bob", "phone"))
        (key,) = self.redis.call("KEYS", "*:session:1")
        self.redis.call("HSET", key, "owner", "damaged")
        await self.second.partition.adopt_some("first")
        self.assertEqual([session.number for session in self.second.adopted], [2])
        self.assertIsNone(await self.second.partition.find(OWNER[1:]))

    async def test_device_of_an_evicted_session_has_none(self):
        await self.first.write(1, OWNER)
        self.redis.call("DEL", "relay:0:{s0}:session:1")
        self.assertIsNone(await self.second.partition.find(OWNER[1:]))

    async def test_sessions_with_many_messages_are_adopted_separately(self):
        messages = [(position, b"x") for position in range(1, 2001)]
        await self.first.write(1, OWNER, messages=messages)
        await self.first.write(2, ("mqtt", "r", "bob", "phone"), messages=messages)
        for count in (1, 2):
            await self.second.partition.adopt_some("first")
            self.assertEqual(len(self.second.adopted), count)

    async def test_session_that_cannot_be_restored_is_deleted(self):
        await self.first.write(1, OWNER)
        core = SimpleNamespace(adopt=lambda session: 1 / 0)
        partition = SessionPartition(self.client, NAMES, 0, "third", lambda: core)
        await partition.adopt_some("first")
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertIsNone(await partition.find(OWNER[1:]))

    async def test_adopted_session_has_all_changes(self):
        number = 2**62 + 1
        await self.first.write(number, OWNER, {"a": b"\xff", "b": b"2"}, [(1, b"x y"), (2, b"x y")])
        await self.first.write(number, parts={"b": b""}, messages=[(10, b"\0")], done=1, ends_ms=99)
        await self.second.partition.adopt_some("first")
        expected = StoredSession(number, *OWNER, 99, {"a": b"\xff"}, [(2, b"x y"), (10, b"\0")])
        self.assertEqual(self.second.adopted, [expected])

    async def test_former_holder_cannot_overwrite_an_adopted_session(self):
        await self.first.write(1, OWNER)
        await self.second.partition.adopt("first", [1])
        await self.first.write(1, OWNER)
        self.assertEqual(self.first.lost, [1])
        self.assertEqual((await self.first.partition.find(OWNER[1:])).holder, "second")

    async def test_only_the_first_of_two_adopters_gets_the_session(self):
        third = Holder(self.client, "third")
        await self.first.write(1, OWNER)
        await self.second.partition.adopt("first", [1])
        await third.partition.adopt("first", [1])
        self.assertEqual(third.adopted, [])
        self.assertEqual((await third.partition.find(OWNER[1:])).holder, "second")

    async def test_late_write_of_a_migration_does_not_replace_a_later_generation(self):
        await self.first.write(1, OWNER, {"generation": b"1000"})
        await self.second.write(2, OWNER, {"generation": b"2"})
        self.assertEqual(self.second.lost, [2])
        self.assertEqual((await self.first.partition.find(OWNER[1:])).number, 1)

        await self.second.write(3, OWNER, {"generation": b"1001"})
        self.assertEqual((await self.first.partition.find(OWNER[1:])).number, 3)

    async def test_new_session_replaces_that_of_the_same_device(self):
        await self.first.write(1, OWNER, {"a": b"1"}, [(1, b"x")])
        await self.second.write(2, OWNER)
        await self.first.partition.poll()
        self.assertEqual(self.first.lost, [1])

        await self.second.write(2, ended=True)
        self.assertEqual(sorted(self.redis.call("KEYS", "*")), [b"relay:0:{s0}:holders", b"relay:0:{s0}:state"])

    async def test_holder_is_told_to_rewrite_after_lost_writes(self):
        await self.first.write(1, OWNER)
        self.redis.call("SAVE")
        await self.first.write(1, messages=[(1, b"lost")])
        await self.crash(self.redis, self.client)
        await self.first.partition.poll()
        await self.first.partition.poll()
        self.assertEqual((self.first.outdated, self.first.lost), ([1], []))


class ClaimTests(StateTestCase):
    """A device logs in at a process that has no link to its session's holder."""

    async def setUp(self):
        await super().setUp()
        self.holder = await self.join(1)
        await RedisSessions(self.client, NAMES, self.holder, bool, reactor).write([SessionChange(1, OWNER)])
        self.adopted = []
        self.roster = await self.join(2)
        self.store = RedisSessions(self.client, NAMES, self.roster, lambda holder: False, reactor)
        self.store.serve(SimpleNamespace(adopt=self.adopted.append))
        self.start(*self.store.pollers)
        await self.until(lambda: all(poller.has_succeeded for poller in self.store.pollers))
        for poller in self.store.pollers:
            poller.stop()
        self.redis.call("SAVE")

    async def is_adopted(self):
        await self.roster.refresh()
        claimed = Deferred()
        self.store.claim(OWNER[1:], claimed.callback)
        await claimed
        return bool(self.adopted)

    async def test_current_copy_is_adopted_at_once(self):
        self.assertTrue(await self.is_adopted())

    async def test_copy_that_may_be_outdated_is_left_to_its_holder(self):
        await self.crash(self.redis, self.client)
        self.assertFalse(await self.is_adopted())

    async def test_such_a_copy_is_adopted_once_its_holder_has_gone(self):
        await self.crash(self.redis, self.client)
        await self.holder.leave()
        self.assertTrue(await self.is_adopted())


class FullRedisTests(StateTestCase):
    """Each kind of write marks Redis as full by itself, because heartbeats reach only one shard of a cluster."""

    async def setUp(self):
        await super().setUp()
        self.roster = await self.join(1)
        self.redis.call("CONFIG", "SET", "maxmemory", 1)
        self.assertFalse(self.client.is_full)

    async def test_heartbeat(self):
        await self.roster.refresh()
        self.assertTrue(self.client.is_full)

    async def test_job(self):
        queues = RedisQueues(self.client, NAMES, Store(), now_ms, partitions=1)
        await queues.partitions[0].acquire()
        finished = Deferred()
        queues.put([QueuePut("r", "q", b"x", now_ms())], finished.callback)
        await finished
        self.assertTrue(self.client.is_full)

    async def test_session(self):
        with self.assertRaises(Full):
            await Holder(self.client, "first").write(1, OWNER)
        self.assertTrue(self.client.is_full)

    async def test_outbox(self):
        outboxes = RedisOutboxes(self.client, NAMES, self.roster, reactor, now_ms)
        outboxes.put([QueuePut("r", "w", b"x", 1, expires_ms=now_ms() + 600_000)], list)
        with self.assertRaises(Full):
            await outboxes.flush()
        self.assertTrue(self.client.is_full)

    async def test_plain_command(self):
        with self.assertRaises(ResponseError):
            await self.client.execute("key", "ZADD", "key", 1, "ann")
        self.assertTrue(self.client.is_full)

    async def test_other_error_does_not_count(self):
        with self.assertRaises(ResponseError):
            await self.client.execute("key", "ZADD", "key")
        self.assertFalse(self.client.is_full)


class OutboxTests(StateTestCase):
    async def test_damaged_event_holds_up_no_other(self):
        roster = await self.join(1)
        leaving = RedisOutboxes(self.client, NAMES, roster, reactor, now_ms)
        leaving.put([QueuePut("r", "w", b"intact", 1, expires_ms=now_ms() + 600_000)], list)
        await leaving.flush()
        await roster.leave()
        key = "relay:0:{outbox}:events:holder1\0r\0w"
        self.redis.call("ZADD", key, 0, "damaged")

        adopted = []
        successor = RedisOutboxes(self.client, NAMES, await self.join(2), reactor, now_ms)
        successor.offer_orphans("r", "w", lambda event: adopted.append(event.frame) or True)
        self.start(*successor.pollers)
        await self.until(lambda: not self.redis.call("EXISTS", key))
        self.assertEqual(adopted, [b"intact"])

    async def test_undelivered_events_are_adopted_once_and_in_order(self):
        roster = await self.join(1)
        leaving = RedisOutboxes(self.client, NAMES, roster, reactor, now_ms)
        frames = [b"%d" % number for number in range(450)]
        leaving.put([QueuePut("r", "w", frame, 1, expires_ms=now_ms() + 600_000) for frame in frames], list)
        await leaving.flush()
        leaving.settle([QueueSettlement("r", "w", 1, ACKED)], None)
        await leaving.flush()
        await roster.leave()

        adopted = []
        capacity = 300

        def adopt(event):
            if len(adopted) == capacity:
                return False
            adopted.append(event.frame)
            return True

        successor = RedisOutboxes(self.client, NAMES, await self.join(2), reactor, now_ms)
        successor.offer_orphans("r", "w", adopt)
        self.start(*successor.pollers)
        await self.until(lambda: len(adopted) == capacity)
        capacity = 1000
        await self.until(lambda: self.redis.call("ZRANGE", "relay:0:{outbox}:outboxes", 0, -1) == [b"holder2\0r\0w"])
        self.assertEqual(adopted, frames[1:])
        self.assertEqual(self.redis.call("ZCARD", "relay:0:{outbox}:events:holder2\0r\0w"), 449)
