"""Tests for the cluster's feature level, using real Raft groups in memory."""

import os
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster import feature_level
from relay.cluster.feature_level import BASE_LEVEL, FEATURE, SUPPORTED_LEVEL, FeatureLevel, LevelNegotiation, level_of
from relay.cluster.identity import load_identity
from relay.cluster.links.handshake import NONCE_BYTES, Hello
from relay.errors import ConfigError
from relay.interfaces.link_version import LINK_VERSION
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.test.support.clusters.group_cluster import GroupCluster

NEXT_LEVEL = BASE_LEVEL + 1


def hello(*features):
    return Hello(LINK_VERSION, "relay", 2, b"", 1, 1, "", (), bytes(NONCE_BYTES), features=features)


class NegotiationTests(SynchronousTestCase):
    """The nodes run a later release, which supports one more level."""

    def setUp(self):
        self.patch(feature_level, "SUPPORTED_LEVEL", NEXT_LEVEL)
        self.cluster = GroupCluster(4, founders=3, machine=KeyValueMachine)
        self.announced = dict.fromkeys((1, 2, 3), NEXT_LEVEL)
        self.levels = {node: FeatureLevel(0) for node in (1, 2, 3)}
        self.negotiations = []
        for node, level in self.levels.items():
            member = self.cluster[node]
            keys = KeyValueClient(member.machines[1], member.group(), self.cluster.clock_of(member))
            self.negotiations.append(LevelNegotiation(level, keys, lambda: self.announced))
        self.leader = self.cluster.elect()

    def negotiate(self):
        for _ in range(3):
            for negotiation in self.negotiations:
                negotiation.poll()
            self.cluster.run(0.1)
        return {level.active for level in self.levels.values()}

    def test_waits_for_an_old_or_absent_voter(self):
        follower = self.leader.node % 3 + 1
        self.announced[follower] = BASE_LEVEL
        self.assertEqual(self.negotiate(), {BASE_LEVEL})
        del self.announced[follower]
        self.assertEqual(self.negotiate(), {BASE_LEVEL})
        self.announced[follower] = NEXT_LEVEL
        self.assertEqual(self.negotiate(), {NEXT_LEVEL})

    def test_waits_for_a_learner(self):
        self.cluster.run(0.1)
        self.cluster.call(self.leader.group().add_learner, 4)
        self.assertEqual(self.negotiate(), {BASE_LEVEL})
        self.announced[4] = NEXT_LEVEL + 1
        self.assertEqual(self.negotiate(), {NEXT_LEVEL})


class LevelTests(SynchronousTestCase):
    def test_lower_stored_level_counts_as_the_base_level(self):
        self.assertTrue(FeatureLevel(0).allows(BASE_LEVEL))

    def test_older_nodes_are_refused_once_the_level_is_raised(self):
        level = FeatureLevel(BASE_LEVEL)
        raised = []
        level.on_raised.append(lambda: raised.append(level.active))
        self.assertEqual(level.refusal(hello(FEATURE)), "")
        self.assertFalse(level.allows(NEXT_LEVEL))

        level.raise_to(NEXT_LEVEL)
        level.raise_to(BASE_LEVEL)
        self.assertEqual(raised, [NEXT_LEVEL])
        self.assertTrue(level.allows(NEXT_LEVEL))
        self.assertIn("upgrade relay on node 2", level.refusal(hello(FEATURE)))
        self.assertEqual(level.refusal(hello("token 1 00000000", f"level {NEXT_LEVEL}")), "")
        self.assertEqual(level_of(hello("level x")), 0)

    def test_the_identity_file_keeps_older_releases_out(self):
        directory = Path(self.mktemp())
        identity = load_identity(directory, "relay", 1, os.urandom)
        identity.record_level(SUPPORTED_LEVEL)
        self.assertEqual(load_identity(directory, "relay", 1, os.urandom).level, SUPPORTED_LEVEL)

        identity.record_level(SUPPORTED_LEVEL + 1)
        error = self.assertRaises(ConfigError, load_identity, directory, "relay", 1, os.urandom)
        self.assertIn("upgrade relay", str(error))
