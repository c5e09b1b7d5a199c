"""Tests key groups on in-process Raft nodes with in-memory disks and links."""

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.coordination import raft_key_groups
from relay.cluster.coordination.raft_key_groups import RaftKeyGroups, registered_groups
from relay.config.cluster import Cluster, ClusterPeer
from relay.config.key_groups import KeyGroup
from relay.keys.kv.commands import Grant, Put, Txn
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.test.support.clusters.group_cluster import GroupCluster

ORDERS = KeyGroup(name="orders", keys_max=5)
JOBS = KeyGroup(name="jobs")
PEERS = (ClusterPeer(node=1, address="tcp:node:7400"),)


class RaftKeyGroupTests(SynchronousTestCase):
    def start(self, *configurations, founders=3, **settings):
        """Start one node for each list of configured groups."""
        self.cluster = GroupCluster(len(configurations), founders=founders, machine=KeyValueMachine)
        self.settings = Cluster(**{"peers": PEERS, **settings})
        self.nodes = {}
        self.default_keys = {}
        self.offered = {}
        for node, groups in enumerate(configurations, 1):
            self.attach(node, groups)

    def attach(self, node, groups):
        member = self.cluster[node]
        keys = KeyValueClient(member.machines[1], member.group(), self.cluster.clock_of(member))
        self.default_keys[node] = keys
        self.offered[node] = []
        self.nodes[node] = RaftKeyGroups(
            groups,
            self.settings,
            member.groups,
            member.stores,
            keys,
            log_bytes=lambda: member.log.counters.segments * member.log.options.segment_bytes,
            on_started=self.offered[node].append,
            abort=self.fail,
        )
        self.nodes[node].start()

    def restart(self, node, groups):
        self.cluster.kill(node)
        self.cluster.restart(node)
        self.attach(node, groups)

    def client(self, node, name="orders"):
        self.cluster.until(lambda: name in self.nodes[node].running)
        client = self.nodes[node].client_of(name)
        self.cluster.until(lambda: client.group.leader)
        return client

    def wait(self, awaitable):
        results = []
        Deferred.fromCoroutine(awaitable).addBoth(results.append)
        self.cluster.until(lambda: results)
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]

    def put(self, node, key, name="orders", lease=0, value=b""):
        self.wait(self.client(node, name).execute(Txn((Put(key, value, lease),))))

    def has_key(self, node, key):
        return self.client(node).state.keys.get(key) is not None

    def make_leader(self, node, name="orders"):
        group = self.client(node, name).group
        self.cluster.run(0.5)
        if not group.leading:
            self.cluster.call(group.transfer, node)

    def test_groups_have_their_own_leaders(self):
        self.start(*[[ORDERS, JOBS]] * 3)
        self.make_leader(1, "orders")
        self.make_leader(2, "jobs")
        self.assertEqual([self.client(3, name).group.leader for name in ("orders", "jobs")], [1, 2])

    def test_nodes_that_ask_for_different_groups_agree_on_their_numbers(self):
        self.start([ORDERS], [JOBS], [JOBS, ORDERS])
        numbers = [tuple(self.client(node, name).group.number for name in ("orders", "jobs")) for node in self.nodes]
        self.assertEqual(len(set(numbers)), 1)
        self.assertEqual(sorted(numbers[0]), [1000, 1001])

    def test_group_that_one_node_asks_for_is_replicated_but_not_offered_by_the_others(self):
        self.start([ORDERS], [], [])
        self.put(1, "key")
        self.cluster.until(lambda: self.has_key(2, "key") and self.has_key(3, "key"))
        self.assertEqual([len(self.offered[node]) for node in self.nodes], [1, 0, 0])

    def test_keys_outlast_the_removal_from_every_configuration(self):
        self.start(*[[ORDERS]] * 3)
        self.put(1, "key")
        for node in self.nodes:
            self.restart(node, [JOBS])
        self.put(1, "other", "jobs")
        self.restart(2, [ORDERS])
        self.cluster.until(lambda: self.has_key(2, "key"))
        self.assertFalse(self.has_key(2, "other"))

    def test_leader_without_the_settings_expires_leases_and_keeps_the_quota(self):
        self.start([ORDERS], [], [])
        self.make_leader(1)
        self.cluster.until(lambda: self.client(2).state.limits.keys_max == 5)
        self.make_leader(2)
        lease = self.wait(self.client(1).execute(Grant(1000))).ids[0]
        self.put(1, "key", lease=lease)
        self.cluster.until(lambda: not self.has_key(1, "key"))
        self.assertEqual(self.client(1).state.limits.keys_max, 5)

    def test_non_voting_member_creates_no_group(self):
        self.start(*[[ORDERS]] * 3, peers=())
        self.cluster.run(3)
        self.assertEqual(registered_groups(self.default_keys[1].state), {})

    def test_too_many_groups_are_a_problem(self):
        self.start(*[[ORDERS, JOBS]] * 3, groups_max=5)
        (problem,) = self.cluster.until(lambda: list(self.nodes[1].problems()))
        self.assertIn("raise cluster.groups_max", problem.message)

    def test_problem_ends_when_another_node_creates_the_group(self):
        self.start([ORDERS], [], [], groups_max=4)
        self.cluster.until(lambda: list(self.nodes[1].problems()))
        self.settings = Cluster(peers=PEERS)
        self.restart(2, [ORDERS])
        self.client(1)
        self.cluster.run(10)
        self.assertEqual(list(self.nodes[1].problems()), [])

    def test_new_voter_gets_the_group(self):
        self.start(*[[ORDERS]] * 4)
        self.put(1, "key")
        self.cluster.call(self.cluster.elect().group().add_learner, 4)
        self.cluster.until(lambda: self.has_key(4, "key"))
        self.cluster.call(self.cluster.elect().group().promote, 4)
        self.cluster.until(lambda: 4 in self.client(1).group.status().voters)

    def test_restarted_node_is_unready_until_it_has_caught_up(self):
        self.start(*[[ORDERS]] * 3)
        self.put(1, "key")
        self.cluster.run(0.5)
        self.restart(3, [ORDERS])
        (problem,) = self.cluster.until(lambda: list(self.nodes[3].problems()))
        self.assertEqual((problem.kind, problem.unready), ("catching-up", True))
        self.cluster.until(lambda: not list(self.nodes[3].problems()))
        self.assertTrue(self.has_key(3, "key"))

    def test_idle_groups_do_not_hold_on_to_the_log(self):
        self.patch(raft_key_groups, "LOG_BYTES_MAX", 0)
        self.patch(raft_key_groups, "LOG_SIZE_POLLS", 1)
        self.start([ORDERS, JOBS], founders=1)
        self.put(1, "idle")
        for _ in range(40):
            self.put(1, "busy", "jobs", value=bytes(60_000))
        log = self.cluster[1].log
        oldest = log.table.oldest_needed()
        self.cluster.until(lambda: log.table.oldest_needed() != oldest)
