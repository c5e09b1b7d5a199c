"""Tests that a key-value command which cannot be decoded neither stops a cluster nor makes its replicas differ.

``test_slot_repair`` damages the histories and queues of a replica, and ``test_shared_tables`` the shared rows.
"""

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import InternalError
from relay.keys.kv.commands import Put, Txn, UnreadableCommand
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.test.support.clusters.group_cluster import GroupCluster, others

GROUPS = (1, 2)
MARK = b"tobedamaged"


class UndecodableCommandTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = GroupCluster(numbers=GROUPS, machine=KeyValueMachine)
        self.writer = self.cluster.elect()
        clock = self.cluster.clock_of(self.writer)
        self.keys = {
            group: KeyValueClient(self.writer.machines[group], self.writer.group(group), clock) for group in GROUPS
        }

    def put(self, key, value=b"", group=1):
        results = []
        Deferred.fromCoroutine(self.keys[group].execute(Txn((Put(key, value),)))).addBoth(results.append)
        (result,) = self.cluster.until(lambda: results)
        if isinstance(result, Failure):
            result.raiseException()

    def has_key(self, member, key, group=1):
        return member.machines[group].state.keys.get(key) is not None

    def damage_on_arrival(self, member):
        """Damage the mark before ``member`` computes the checksum of its log, which therefore cannot reveal that."""
        carry = self.cluster.carry

        def carry_damaged(source, node, lane, frame):
            return carry(source, node, lane, frame.replace(MARK, b"\xc1" * len(MARK)) if node == member.node else frame)

        self.patch(self.cluster, "carry", carry_damaged)

    def test_command_that_no_node_could_decode_fails_by_itself(self):
        error = self.assertRaises(InternalError, self.put, "bad", "text instead of bytes")
        self.assertEqual(error.outcome, "not_done")
        self.put("later")
        self.cluster.until(lambda: all(self.has_key(member, "later") for member in self.cluster.running()))

    def stop_one_replica(self):
        victim, _ = others(self.cluster, self.writer)
        self.damage_on_arrival(victim)
        self.put(MARK.decode())
        self.cluster.until(lambda: victim.fatal)
        return victim

    def test_replica_with_an_undecodable_copy_stops_instead_of_skipping_it(self):
        victim = self.stop_one_replica()
        self.put("later")
        self.cluster.run(0.1)
        self.assertIsInstance(victim.fatal[0], UnreadableCommand)
        self.assertFalse(self.has_key(victim, "later"))

    def test_other_replicas_go_on_in_every_group(self):
        self.cluster.kill(self.stop_one_replica().node)
        for group in GROUPS:
            self.put("later", group=group)
        survivors = self.cluster.running()
        self.cluster.until(lambda: all(self.has_key(each, "later", group) for each in survivors for group in GROUPS))
        self.assertEqual([self.has_key(member, MARK.decode()) for member in survivors], [True, True])
