"""Tests that a Raft log at its size limit frees itself."""

from __future__ import annotations

import attrs
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.raft.types import HardState
from relay.store.wal.writer import GroupWrite
from relay.test.support.clusters.group_cluster import LOG_OPTIONS, GroupCluster

IDLE = 1
BUSY = 2
COMMAND_BYTES = 4000
LIMITED = attrs.evolve(
    LOG_OPTIONS,
    segment_bytes=64 << 10,
    segments_max=4,
    record_bytes_max=8 << 10,
    batch_bytes_max=16 << 10,
    submission_bytes_max=16 << 10,
    groups_max=4,
    copy_bytes_max=1000,
)
LOG_COMMANDS = LIMITED.segments_max * LIMITED.segment_bytes // COMMAND_BYTES


class FullLogTests(SynchronousTestCase):
    """The groups never grow enough to take a snapshot of their own accord, as if their data dwarfed the log."""

    def start(self, nodes: int) -> None:
        self.cluster = GroupCluster(nodes, (IDLE, BUSY), log_options=LIMITED)
        self.written: dict[int, list[bytes]] = {IDLE: [], BUSY: []}
        self.write(IDLE, 3)

    def write(self, number: int, count: int) -> None:
        for _ in range(count):
            command = str(len(self.written[number])).encode().ljust(COMMAND_BYTES)
            self.cluster.call(self.cluster.elect(number).group(number).propose, command)
            self.written[number].append(command)

    def fill_until_stuck(self) -> None:
        """Fill the log of a single node that does nothing to free it. The last command stays unwritten."""
        patch = self.patch(MultiRaft, "_free_log_space", lambda groups: None)
        member = self.cluster[1]
        while not member.groups.batcher.blocked:
            self.written[BUSY].append(bytes(COMMAND_BYTES))
            self.cluster.elect(BUSY)
            self.cluster.propose(member, bytes(COMMAND_BYTES), BUSY)
            self.cluster.run(0.01)
        self.written[BUSY].pop()
        patch.restore()

    def assert_nothing_is_lost(self) -> None:
        for member in self.cluster.running():
            for number, commands in self.written.items():
                self.cluster.call(member.group(number).read_index)
                self.assertEqual(self.cluster.commands(member.node, number), commands)
            self.assertEqual(member.fatal, [])

    def damage_newest_snapshot(self, number: int) -> None:
        member = self.cluster[1]
        member.disk.damage(f"snapshots/{member.stores.snapshots.kept(number)[0].file_name}", b"garbage")

    def test_writes_continue_beside_an_idle_group(self):
        self.start(3)
        self.write(BUSY, 2 * LOG_COMMANDS)
        self.assert_nothing_is_lost()

    def test_recent_entries_are_kept_for_lagging_members(self):
        self.start(1)
        self.write(BUSY, LOG_COMMANDS)
        status = self.cluster[1].group(BUSY).status()
        self.assertGreater(status.first, 2)
        self.assertGreater(status.last - status.first, LOG_COMMANDS // 4)

    def test_log_that_was_left_full_is_freed_after_a_restart(self):
        self.start(1)
        self.fill_until_stuck()
        self.cluster.kill(1)
        self.cluster.restart(1)
        self.write(BUSY, 20)
        self.assert_nothing_is_lost()

    def test_node_starts_although_the_snapshot_that_replaced_the_log_is_damaged(self):
        self.start(1)
        self.write(BUSY, LOG_COMMANDS)
        self.cluster.kill(1)
        self.damage_newest_snapshot(IDLE)
        self.cluster.restart(1)
        self.assert_nothing_is_lost()

    def test_damaged_snapshot_is_replaced_before_the_log_is_dropped(self):
        self.start(1)
        self.cluster.call(self.cluster[1].group(IDLE).take_snapshot)
        self.damage_newest_snapshot(IDLE)
        self.write(BUSY, LOG_COMMANDS)
        self.cluster.kill(1)
        self.cluster.restart(1)
        self.assert_nothing_is_lost()

    def test_log_is_freed_although_the_disk_has_no_room_for_a_spare_snapshot(self):
        self.start(1)
        member = self.cluster[1]
        self.cluster.call(member.group(IDLE).take_snapshot)
        self.fill_until_stuck()
        member.disk.capacity_bytes = 0
        self.cluster.until(lambda: IDLE not in member.log.holding_oldest())

    def test_node_starts_although_its_commit_index_is_behind_the_compaction(self):
        self.start(1)
        self.write(BUSY, LOG_COMMANDS)
        log = self.cluster[1].log
        term, vote = log.group(IDLE).hard_state.term, log.group(IDLE).hard_state.vote
        log.submit([GroupWrite(IDLE, hard_state=HardState(term, vote, 1))])
        log.run_once()
        self.cluster.kill(1)
        self.cluster.restart(1)
        self.assert_nothing_is_lost()
