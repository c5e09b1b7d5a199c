"""A short run of the founding simulation (``relay.test.sim.founding``), and tests that it can fail."""

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.identity import NodeIdentity
from relay.cluster.membership.founding import Founding
from relay.test.sim.founding import SCENES, World


def seeds_of(scene, count):
    return range(SCENES.index(scene), count * len(SCENES), len(SCENES))


class FoundingSimulationTests(SynchronousTestCase):
    def assert_holds(self, scene, count=2):
        failures = {seed: violations for seed in seeds_of(scene, count) if (violations := World(seed).run())}
        self.assertEqual(failures, {})

    def assert_found(self, scene, violation):
        self.assertTrue(any(violation in " ".join(World(seed).run()) for seed in seeds_of(scene, 20)))

    def test_one_cluster_forms_despite_partitions_and_crashes(self):
        self.assert_holds("faults")

    def test_duplicates_behind_partitions_found_no_second_cluster(self):
        self.assert_holds("hidden_duplicates", 4)

    def test_duplicate_number_or_other_size_delays_the_founding(self):
        self.assert_holds("visible_conflict")

    def test_wiped_founders_found_no_second_cluster(self):
        self.assert_holds("wiped_disks")

    def test_empty_nodes_that_meet_a_cluster_never_found_another(self):
        self.assert_holds("existing_cluster")

    def test_clusters_with_the_same_name_stay_apart(self):
        self.assert_holds("two_clusters", 1)

    def test_forgotten_bar_is_noticed(self):
        self.patch(NodeIdentity, "record_bar", lambda identity, founders: setattr(identity, "barred_by", founders))
        self.assert_found("existing_cluster", "has founded a second cluster")

    def test_ignored_conflict_is_noticed(self):
        self.patch(Founding, "_find_conflict", lambda founding, others: "")
        self.assert_found("visible_conflict", "does not wait")
