"""Tests for validating the ``cluster`` section and deriving Raft group and link options from it."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.multiraft.options import GroupOptions, options_for
from relay.cluster.service import group_options, link_options
from relay.config import Config
from relay.config.cluster import Cluster, ClusterPeer
from relay.node.checks.config import problems

PEERS = tuple(ClusterPeer(node=node, address=f"tcp:127.0.0.1:{7400 + node}") for node in (1, 2, 3))


def cluster(**overrides: Any) -> Cluster:
    settings = {"name": "c", "node": 1, "listen": "tcp:7401:interface=127.0.0.1", "peers": PEERS, **overrides}
    return Cluster(**settings)


class CheckTests(SynchronousTestCase):
    def test_secret_is_optional_only_on_loopback(self):
        self.assertEqual(problems(Config(cluster=cluster())), [])
        self.assertEqual(problems(Config(cluster=cluster(listen="tcp:7401", secret="s" * 16))), [])

    def test_invalid_settings_are_reported(self):
        for overrides, prefix in (
            ({"listen": "tcp:7401"}, "cluster.secret: other machines can reach tcp:7401"),
            ({"listen": "tcp:7401", "secret": "s" * 15}, "cluster.secret: expected at least 16 bytes"),
            ({"listen": "tpc:7401"}, "cluster.listen: tpc:7401"),
            ({"node": 4}, "cluster.peers: this node, 4"),
            ({"peers": (*PEERS, PEERS[0])}, "cluster.peers[3].node: 1 is the node of cluster.peers[0]"),
            ({"peers": (ClusterPeer(node=1, address="10.0.0.1"),)}, "cluster.peers[0].address: expected a client"),
            ({"peers": (ClusterPeer(node=1, address="tcp:h:1", voter=False),)}, "cluster.peers: at least one voter"),
        ):
            errors = problems(Config(cluster=cluster(**overrides)))
            self.assertEqual(len(errors), 1, errors)
            self.assertTrue(errors[0].startswith(prefix), errors)


class OptionTests(SynchronousTestCase):
    def test_group_options_derive_from_settings(self):
        config = cluster(
            proposal_bytes_max=2000,
            proposals_max=7,
            uncommitted_bytes_max=3000,
            snapshot_log_bytes=4000,
            request_timeout_s=2.0,
        )
        options = group_options(config)
        self.assertEqual(
            (
                options.proposal_bytes_max,
                options.proposals_max,
                options.uncommitted_bytes_max,
                options.snapshot_log_bytes,
            ),
            (2000, 7, 3000, 4000),
        )
        self.assertEqual(options.request_ticks, 40)
        self.assertEqual(group_options(cluster(profile="wan", request_timeout_s=2.0)).request_ticks, 20)

    def test_link_options_derive_from_settings(self):
        options = link_options(cluster(link_queue_bytes_max=5_000_000, links_max=3))
        self.assertEqual((options.lane_bytes_max[1], options.links_max), (5_000_000, 3))

    def test_profiles_allow_several_heartbeats_per_election(self):
        self.assertEqual(options_for("lan"), GroupOptions())
        for profile in ("lan", "wan"):
            options = options_for(profile)
            self.assertGreaterEqual(options.election_ticks, 5 * options.heartbeat_ticks)
        self.assertRaises(ValueError, GroupOptions, heartbeat_ticks=6)
        self.assertRaises(ValueError, GroupOptions, inflight_bytes_max=1)
        self.assertRaises(ValueError, GroupOptions, campaign_ms_min=60)
