"""Tests for founding a cluster by discovery, in cases that the simulation (``relay.test.sim.founding``) leaves out."""

from pathlib import Path
from random import Random
from secrets import token_bytes

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.identity import load_identity
from relay.cluster.links.handshake import ANY_NODE, PROBE, REFUSED_PROTOCOL, Handshake, LinkRefused
from relay.cluster.membership.join_tokens import make_token, read_token
from relay.config import Config
from relay.config.cluster import MEMBERS, Cluster, ClusterPeer
from relay.node.checks.cluster import check_cluster
from relay.test.sim.hosts import PORT, Host, Network
from relay.test.support.fixtures.links import accept_any_hello, hello_factory

SECRET = "the secret of the tests"
FOUNDER = Cluster(node=1, size=2, listen=f"tcp:{PORT}", find=("multicast",), look_s=0.5, secret=SECRET)


class FoundingCase(SynchronousTestCase):
    def setUp(self):
        self.network = Network(Random(1), lambda host: None)
        self.network.lists_unreachable = True

    def add(self, node, **settings):
        return Host(self.network, replace(FOUNDER, node=node, **settings))

    def run_hosts(self, *hosts):
        for host in hosts:
            host.start()
        self.network.run(6)

    def found(self):
        hosts = [self.add(1), self.add(2)]
        self.run_hosts(*hosts)
        self.assertTrue(all(host.leader for host in hosts))
        return hosts

    def list_as_peers(self, hosts, voters=2):
        peers = tuple(
            ClusterPeer(node=host.config.node, address=f"tcp:{host.ip}:{PORT}", voter=host.config.node <= voters)
            for host in hosts
        )
        for host in hosts:
            host.config = replace(host.config, size=0, peers=peers)

    def pledge_alone(self, host, other):
        """Let ``host`` pledge, and stop ``other`` before that can."""
        other.config = replace(other.config, look_s=60)
        self.run_hosts(host, other)
        other.kill()
        self.assertTrue(host.identity_file.roster)


class WaitingTests(FoundingCase):
    def test_missing_founders_are_named(self):
        host = self.add(2, size=3)
        self.run_hosts(host)
        self.assertIn("waiting for nodes 1, 3 of the 3 founders", host.service.founding.trouble)

    def test_higher_numbers_wait_for_a_running_cluster(self):
        hosts = [self.add(3), self.add(4)]
        self.run_hosts(*hosts)
        for host in hosts:
            self.assertIn("waiting for a running cluster to join", host.service.founding.trouble)

    def test_node_with_another_secret_does_not_count(self):
        host = self.add(1)
        self.run_hosts(host, self.add(2, secret="another secret of the tests"))
        self.assertIn("waiting for node 2 of", host.service.founding.trouble)

    def test_previous_secret_suffices(self):
        host = self.add(1, secret="the new secret of the tests", previous_secret=SECRET)
        self.run_hosts(host, self.add(2))
        self.assertTrue(host.leader)

    def test_node_that_cannot_be_probed_prevents_founding(self):
        """Such a node may belong to a running cluster."""
        old = self.add(3)
        self.run_hosts(old)
        old.service.founding.stop()
        old.service.transport._check = lambda hello: (REFUSED_PROTOCOL, "a link for purpose 100, unknown here")
        host = self.add(1)
        self.run_hosts(host, self.add(2))
        self.assertIn(f"the node at {old.ip}:{PORT} runs another version", host.service.founding.trouble)

    def test_founder_with_peers_prevents_founding(self):
        listed = [self.add(5), self.add(6)]
        self.list_as_peers(listed, voters=6)
        host = self.add(1)
        self.run_hosts(listed[0], host, self.add(2))
        self.assertIn("has cluster.peers, but this node has cluster.size 2", host.service.founding.trouble)

    def test_directory_that_is_replaced_after_a_pledge_is_reported_on_both_sides(self):
        first, second = self.add(1), self.add(2)
        self.pledge_alone(first, second)
        second.wipe()
        second.config = replace(FOUNDER, node=2)
        self.run_hosts(second)
        self.assertIn("has another data directory than the one", first.service.founding.trouble)
        self.assertIn("has agreed on other founders", second.service.founding.trouble)
        self.assertEqual(second.identity_file.roster, "")

    def test_pledge_cannot_be_evaded_with_peers(self):
        first, second = self.add(1), self.add(2)
        self.pledge_alone(first, second)
        first.kill()
        self.list_as_peers([first])
        self.run_hosts(first)
        self.assertIn("has agreed to found a cluster by discovery", first.refusal)

    def test_waiting_node_accepts_no_link(self):
        """It would record the other node, and later refuse the founder that has the same number."""
        host = self.add(1)
        listed = self.add(2)
        self.list_as_peers([host, listed])
        host.config = FOUNDER
        self.run_hosts(host, listed)
        self.assertEqual(host.identity_file.peer_incarnations, {})
        self.assertIsNone(listed.service.groups)


class ProbeTests(FoundingCase):
    def assert_probe_refused(self, node, features=()):
        host = self.add(1)
        self.run_hosts(host)
        hello = replace(hello_factory(2)(ANY_NODE), node=node, cluster=FOUNDER.name, features=features)
        prober = Handshake(b"key", bytes(32), lambda to: hello, accept_any_hello, ANY_NODE, PROBE)
        error = self.assertRaises(LinkRefused, host.service.transport.create_handshake().receive, prober.begin())
        self.assertIn("take no part in founding", str(error))

    def test_join_token_cannot_pose_as_a_founder(self):
        claims, _ = read_token(make_token(SECRET.encode(), FOUNDER.name, 2**33, b"1234"))
        self.assert_probe_refused(2, (claims.feature,))

    def test_member_is_not_surveyed(self):
        self.assert_probe_refused(MEMBERS[0])


class RunningClusterTests(FoundingCase):
    def test_barred_directory_may_join_with_the_right_size(self):
        first, _ = self.found()
        newcomer = self.add(3, size=3)
        self.run_hosts(newcomer)
        self.assertIn("set cluster.size to 2", newcomer.refusal)

        newcomer.config = replace(newcomer.config, size=2)
        self.run_hosts(newcomer)
        self.assertEqual(first.service.transport.connected_nodes(), {2, 3})

    def test_empty_node_cannot_take_a_founders_number_by_claiming_a_smaller_size(self):
        hosts = [self.add(node, size=3) for node in (1, 2, 3)]
        self.run_hosts(*hosts)
        impostor = self.add(3)
        self.run_hosts(impostor)
        self.assertIn("has met a running cluster", impostor.refusal)

    def test_cluster_reports_a_node_with_a_number_in_use(self):
        first, _ = self.found()
        twin = self.add(2)
        twin.start()
        twin._refuse = lambda reason: None  # It stays, so that it can still be probed.
        self.network.run(2)
        self.assertIn("its number, 2, belongs to another data directory", first.service.founding.trouble)

    def test_member_adopts_the_roster(self):
        first, _ = self.found()
        member = self.add(MEMBERS[0], size=0)
        self.run_hosts(member)
        self.assertEqual(member.identity_file.roster, first.identity_file.roster)

    def test_cluster_can_change_to_peers_and_grow(self):
        hosts = [*self.found(), self.add(3)]
        self.list_as_peers(hosts)
        for host in hosts:
            host.kill()
        self.run_hosts(*hosts)
        self.assertEqual(hosts[2].service.transport.connected_nodes(), {1, 2})

    def test_cluster_from_peers_can_change_to_discovery(self):
        hosts = [self.add(1), self.add(2)]
        self.list_as_peers(hosts)
        self.run_hosts(*hosts)
        for host in hosts:
            host.kill()
            host.config = replace(FOUNDER, node=host.config.node)
        self.run_hosts(*hosts, self.add(3))
        self.assertEqual(hosts[0].service.transport.connected_nodes(), {2, 3})

    def test_cluster_from_peers_bars_empty_founders(self):
        listed = [self.add(5), self.add(6)]
        self.list_as_peers(listed, voters=6)
        self.run_hosts(*listed)
        hosts = [self.add(1), self.add(2)]
        self.run_hosts(*hosts)
        for host in hosts:
            self.assertIn("has met a running cluster that nodes 5, 6 founded", host.refusal)

    def test_node_that_is_not_discovered_after_a_restart_counts_as_absent(self):
        first, second = self.found()
        second.kill()
        first.kill()
        self.run_hosts(first)
        self.assertEqual(first.service.absent_nodes(), {2})


class IdentityFileTests(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.mktemp())

    def load(self):
        return load_identity(self.directory, "relay", 1, token_bytes)

    def test_pledge_and_bar_survive_a_restart(self):
        identity = self.load()
        identity.record_pledge("ab" * 16, {2: b"two"})
        identity.record_bar((1, 2, 3))
        loaded = self.load()
        self.assertEqual(
            (loaded.roster, loaded.peer_incarnations, loaded.barred_by), ("ab" * 16, {2: b"two"}, (1, 2, 3))
        )

    def test_pledge_that_cannot_be_stored_has_no_effect(self):
        identity = self.load()
        identity.path = identity.path / "below a file"
        self.assertRaises(OSError, identity.record_pledge, "ab" * 16, {2: b"two"})
        self.assertEqual(identity.roster, "")


class SettingsTests(SynchronousTestCase):
    def problems(self, **settings):
        return "\n".join(check_cluster(Config(cluster=replace(FOUNDER, **settings))))

    def test_number_size_and_discovery_suffice(self):
        self.assertEqual(self.problems(), "")

    def test_mistakes_are_explained(self):
        for settings, expected in (
            ({"size": 1}, "cluster.size: expected at least 2"),
            ({"peers": (ClusterPeer(node=1, address="tcp:a:1"),)}, "not both"),
            ({"node": 0}, "its own number from 1 to 2"),
            ({"node": MEMBERS[0]}, "reserved for non-voting members"),
            ({"find": ()}, "cluster.find: missing"),
            ({"listen": ""}, "cluster.listen: missing"),
            ({"token": "relay-member.1"}, "cluster.token: only for non-voting members"),
        ):
            with self.subTest(settings):
                self.assertIn(expected, self.problems(**settings))
