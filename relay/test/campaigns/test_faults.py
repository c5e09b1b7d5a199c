"""Short runs of the ``faults`` campaign on real processes."""

import asyncio
from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.faults.campaign import Campaign
from relay.test.campaigns.faults.command import create_parser
from relay.test.campaigns.faults.deployment import SingleNode, Workers
from relay.test.support.requirements import require


class SampleTests(SynchronousTestCase):
    def run_campaign(self, deployment, *arguments):
        # A busy machine delays a successor, so only the full campaign holds it to the promised time.
        options = create_parser().parse_args(["--hold=0", "--grace=30", *arguments])
        figures = asyncio.run(Campaign(options, deployment).run())
        self.assertEqual(figures["problems"], [], "\n".join(figures["problems"]))
        self.assertTrue(figures["ok"])
        return figures

    def test_cluster_survives_the_loss_of_its_leader(self):
        figures = self.run_campaign("cluster", "--how=kill-leader,cut-leader,stop-holder", "--rate=50")

        self.assertGreater(figures["terms"]["seen"], 1, "no fault had an effect")
        self.assertGreater(figures["keys"]["acknowledged"], 0)
        self.assertGreater(figures["key_groups"]["acknowledged"], 0)
        self.assertGreater(figures["key_groups"]["overfilling_attempts"], 0)
        self.assertGreater(figures["mqtt"]["acknowledged"], 0)
        self.assertGreater(figures["mqtt"]["shared"], 0)
        self.assertGreater(figures["mqtt"]["qos_0"], 0)
        self.assertGreater(figures["receivers"]["covered"], 0, "no live subscriber has missed anything")
        self.assertGreater(figures["absent_members"]["inherited"], 0)
        self.assertGreater(figures["memory_topics"]["acknowledged"], 0)
        self.assertGreater(figures["roaming_sessions"]["subscriptions"], 0)
        self.assertGreater(figures["jobs"]["cancelled"], 0)
        self.assertGreater(figures["retained"]["publications"], 0)
        self.assertGreater(figures["retained"]["current_views"], 0)
        self.assertGreater(figures["retained"]["stale_views"], 0)
        self.assertGreater(figures["holders"]["task_holders"], 1)
        for kind in ("publications", "puts", "in_memory", "reads"):
            self.assertGreater(figures["messages"][kind], 0)

    def test_flood_of_a_small_volume_stops_nobody_else_and_can_be_purged(self):
        require("mount")
        self.run_campaign("single", "--how=flood-disks")

    def test_flood_of_a_clusters_small_volumes_stops_nobody_else_and_can_be_purged(self):
        require("mount")
        self.run_campaign("cluster", "--how=flood-disks", "--rate=20")

    def test_deployment_repeats_no_job(self):
        counts = self.run_campaign("workers", "--how=roll-term")["rollouts"]

        for kind in ("rollout.plugin", "rollout.clients", "step"):
            self.assertGreater(counts[f"{kind} completed"], 0, kind)

    def test_matches_survive_the_loss_of_a_worker(self):
        counts = self.run_campaign("workers", "--how=match-kill-worker", "--grace=80")["matches"]

        self.assertGreater(counts["rollbacks"], 0, "no fault had an effect")

    def test_job_that_kills_its_node_becomes_a_dead_letter(self):
        self.patch(SingleNode, "workloads", ())
        counts = self.run_campaign("single", "--how=poison-job")["poison"]

        self.assertEqual(counts["ended_processes"], 4)

    def test_crash_of_all_workers_publishes_each_will_once(self):
        self.patch(Workers, "workloads", ("wills",))  # The others would wait for leases to expire.
        counts = self.run_campaign("workers", "--how=kill-leader")["wills"]

        self.assertGreater(counts["lost_connections"], 0, "no fault had an effect")
        self.assertGreater(counts["published"], 0)

    def test_redis_store_survives_a_pause_and_the_loss_of_a_node_and_a_primary(self):
        figures = self.run_campaign("redis-cluster", "--how=stop-leader,failover-replace", "--valkey")

        outcomes = Counter(figures["messages"]) + Counter(figures["keys"])
        self.assertGreater(outcomes["unknown"] + outcomes["not_done"], 0, "no fault had an effect")
        self.assertGreater(figures["retries"]["jobs"], 0)

    def test_lossy_failover_and_resharding_leave_no_unreported_gap(self):
        counts = self.run_campaign("redis-histories", "--how=failover,reshard")["rollbacks"]

        for name in ("rolled_back", "gaps_reported", "channels_moved"):
            self.assertGreater(counts[name], 0, name)
        for shard in range(3):
            self.assertGreater(counts[f"filled_keys_{shard}"], 60)
