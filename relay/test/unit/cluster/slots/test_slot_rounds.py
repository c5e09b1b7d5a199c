"""Tests for the rounds of slot groups: the log writes that each causes, and their pacing."""

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.multiraft.pacing import HELD_BYTES_MAX, PERIOD_S_MAX
from relay.keys.kv.commands import Put, Txn
from relay.test.support.clusters.group_cluster import STEP_S
from relay.test.support.clusters.slot_cluster import SlotCluster


class CommitIndexTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = SlotCluster(self.mktemp())
        self.addCleanup(self.cluster.close)
        self.cluster.publish(1, "a", b"first")
        self.cluster.groups.run(0.2)
        self.number = self.cluster.slot(1, "a").number

    def record_writes(self, node):
        """Return a list that collects the writes which ``node`` submits for the channel's group."""
        log = self.cluster.groups[node].log
        submit = log.submit
        recorded = []

        def record(writes, *arguments, **keywords):
            recorded.extend(write for write in writes if write.group == self.number)
            submit(writes, *arguments, **keywords)

        self.patch(log, "submit", record)
        return recorded

    def test_busy_group_writes_commit_index_with_entries(self):
        writes = {node: self.record_writes(node) for node in self.cluster.nodes}
        batcher = self.cluster.groups[1].groups.batcher
        ticks_before = batcher.ticks
        for _ in range(40):
            self.cluster.publish(1, "a", b"next")

        ticks = batcher.ticks - ticks_before
        self.assertLess(ticks, 20)
        for recorded in writes.values():
            with_entries = [write for write in recorded if write.entries]
            self.assertLessEqual(len(recorded) - len(with_entries), ticks + 1)
            self.assertGreater(sum(write.hard_state is not None for write in with_entries), 20)

    def test_last_commit_index_is_written_at_the_next_tick(self):
        writes = {node: self.record_writes(node) for node in self.cluster.nodes}
        self.cluster.publish(1, "a", b"last")
        self.cluster.groups.run(0.1)

        for node, recorded in writes.items():
            committed = self.cluster.slot(node, "a").group.status().committed
            self.assertEqual(recorded[-1].hard_state.commit, committed)

    def test_publication_survives_the_loss_of_its_commit_index(self):
        self.cluster.publish(1, "a", b"acknowledged")
        for node in (1, 2, 3):
            self.cluster.kill(node)
        for node in (1, 2, 3):
            self.cluster.start(node)
        self.cluster.until(lambda: all(self.cluster.ready(node) for node in (1, 2, 3)))

        for node in (1, 2, 3):
            frames = [publication.frame for publication in self.cluster.read(node, "a").publications]
            self.assertEqual(frames, [b"first", b"acknowledged"])


class PacingTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = SlotCluster(self.mktemp())
        self.addCleanup(self.cluster.close)
        self.cluster.publish(1, "a", b"first")
        self.leader = self.cluster.leader("a")
        self.follower = self.leader % 3 + 1
        self.cluster.groups.is_busy = True
        self.cluster.groups.run(0.2)

    def last_index(self):
        return self.cluster.slot(self.leader, "a").group.status().last

    def run_load(self, steps=200):
        """Publish from two nodes in each step. Return the publications, and the number of rounds that they took."""
        appends = []
        rounds = 0
        for _ in range(steps):
            for node in (self.leader, self.follower):
                appends += self.cluster.begin(node, "a", b"x")
            last_before = self.last_index()
            self.cluster.groups.run(STEP_S)
            rounds += self.last_index() > last_before
        return appends, rounds

    def wait_for(self, appends):
        self.cluster.until(lambda: all(append.context for append in appends))

    def start_period(self):
        """Run a load until the leader has just started a round, after which it holds commands."""
        self.run_load()
        while self.run_load(steps=1)[1] == 0:
            pass

    def test_commands_share_rounds_on_a_busy_node(self):
        appends, rounds = self.run_load()
        self.assertLess(rounds, 70)

        self.wait_for(appends)
        for own_appends in (appends[0::2], appends[1::2]):
            offsets = [append.offset for append in own_appends]
            self.assertEqual(offsets, sorted(set(offsets)))
        self.assertEqual({append.error for append in appends}, {None})

    def test_node_with_time_to_spare_holds_nothing(self):
        self.cluster.groups.is_busy = False
        self.cluster.groups.run(0.1)
        self.assertEqual(self.run_load()[1], 200)

    def test_single_writer_is_not_held(self):
        for _ in range(30):
            last_before = self.last_index()
            appends = self.cluster.begin(self.leader, "a", b"x")
            self.cluster.groups.run(STEP_S)
            self.assertGreater(self.last_index(), last_before)
            self.wait_for(appends)

    def test_held_command_is_appended_without_further_traffic(self):
        self.start_period()
        last_before = self.last_index()
        self.cluster.begin(self.leader, "a", b"held")
        self.cluster.groups.run(STEP_S)
        self.assertEqual(self.last_index(), last_before)

        self.cluster.groups.run(PERIOD_S_MAX)
        self.assertGreater(self.last_index(), last_before)

    def test_large_command_is_not_held(self):
        self.start_period()
        last_before = self.last_index()
        self.cluster.begin(self.leader, "a", b"x" * HELD_BYTES_MAX)
        self.cluster.groups.run(STEP_S)
        self.assertGreater(self.last_index(), last_before)

    def test_key_value_command_is_not_held(self):
        keys_group = self.cluster.groups[self.leader].group()
        if not keys_group.leading:
            self.cluster.groups.call(self.cluster.groups.leader().group().transfer, self.leader)
            self.cluster.until(lambda: keys_group.leading)
        self.start_period()
        last_before = self.last_index()
        last_key_command = keys_group.status().last
        self.cluster.begin(self.leader, "a", b"held")
        self.cluster.nodes[self.leader].keys.propose_unnumbered(Txn((Put("key", b"value"),)), lambda *_: None)
        self.cluster.groups.run(STEP_S)

        self.assertEqual(self.last_index(), last_before)
        self.assertGreater(keys_group.status().last, last_key_command)

    def test_held_commands_survive_their_leader(self):
        self.start_period()
        appends = self.cluster.begin(self.follower, "a", b"held")
        self.cluster.groups.run(2 * STEP_S)
        self.cluster.kill(self.leader)

        self.wait_for(appends)
        frames = [publication.frame for publication in self.cluster.read(self.follower, "a").publications]
        self.assertEqual(frames.count(b"held"), 1)
