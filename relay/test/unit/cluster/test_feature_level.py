"""Tests for the cluster's feature level, using real Raft groups in memory."""

import json
import os
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.coordination.kv_client import KeyValueClient
from relay.cluster.feature_level import FEATURE, LEVEL_1, SUPPORTED_LEVEL, FeatureLevel, LevelNegotiation, level_of
from relay.cluster.identity import load_identity
from relay.cluster.kv.machine import KeyValueMachine
from relay.cluster.links.handshake import NONCE_BYTES, VERSION, Hello
from relay.errors import ConfigError, Unavailable
from relay.test.support.clusters.group_cluster import GroupCluster


def hello(*features):
    return Hello(VERSION, "relay", 2, b"", 1, 1, "", (), bytes(NONCE_BYTES), features=features)


class NegotiationTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = GroupCluster(4, founders=3, machine=KeyValueMachine)
        self.announced = dict.fromkeys((1, 2, 3), SUPPORTED_LEVEL)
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
        self.announced[follower] = 0
        self.assertEqual(self.negotiate(), {0})
        del self.announced[follower]
        self.assertEqual(self.negotiate(), {0})
        self.announced[follower] = SUPPORTED_LEVEL
        self.assertEqual(self.negotiate(), {SUPPORTED_LEVEL})

    def test_waits_for_a_learner(self):
        self.cluster.run(0.1)
        self.cluster.call(self.leader.group().add_learner, 4)
        self.assertEqual(self.negotiate(), {0})
        self.announced[4] = SUPPORTED_LEVEL + 1
        self.assertEqual(self.negotiate(), {SUPPORTED_LEVEL})


class LevelTests(SynchronousTestCase):
    def test_older_nodes_are_refused_once_the_level_is_raised(self):
        level = FeatureLevel(0)
        raised = []
        level.on_raised.append(lambda: raised.append(level.active))
        self.assertEqual(level.refusal(hello()), "")
        self.assertRaises(Unavailable, level.require, LEVEL_1, "a backup")

        level.raise_to(LEVEL_1)
        level.raise_to(0)
        self.assertEqual(raised, [LEVEL_1])
        level.require(LEVEL_1, "a backup")
        self.assertIn("upgrade relay on node 2", level.refusal(hello()))
        self.assertEqual(level.refusal(hello("token 1 00000000", FEATURE)), "")
        self.assertEqual(level_of(hello("level x")), 0)

    def test_the_identity_file_keeps_older_releases_out(self):
        directory = Path(self.mktemp())
        identity = load_identity(directory, "relay", 1, os.urandom)
        self.assertEqual(json.loads(identity.path.read_text())["version"], 1)

        identity.record_level(SUPPORTED_LEVEL)
        self.assertEqual(json.loads(identity.path.read_text())["version"], 2)
        self.assertEqual(load_identity(directory, "relay", 1, os.urandom).level, SUPPORTED_LEVEL)

        identity.record_level(SUPPORTED_LEVEL + 1)
        error = self.assertRaises(ConfigError, load_identity, directory, "relay", 1, os.urandom)
        self.assertIn("upgrade relay", str(error))
