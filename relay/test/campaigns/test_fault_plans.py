"""Which rounds the ``faults`` campaign runs, and how it reports them."""

import contextlib
import io
from collections import Counter
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns import redis_cluster, redis_store
from relay.test.campaigns.faults.campaign import Campaign
from relay.test.campaigns.faults.catalog import DEPLOYMENTS, FAULTS
from relay.test.campaigns.faults.command import create_parser, main
from relay.test.campaigns.faults.report import format_table


def create_campaign(*arguments):
    options = create_parser().parse_args(arguments)
    return Campaign(options, *options.on)


def count_rounds(*arguments):
    return Counter(fault.name for fault in create_campaign(*arguments).plan())


class PlanTests(SynchronousTestCase):
    def test_every_fault_applies_to_some_deployment(self):
        parts = set().union(*(deployment.parts for deployment in DEPLOYMENTS.values()))
        self.assertEqual({fault.target for fault in FAULTS.values()}, parts)

    def test_fault_of_a_missing_part_is_left_out(self):
        self.assertEqual(count_rounds("--on=single", "--how=stop-leader,stop-follower,failover"), {"stop-leader": 1})

    def test_leader_kills_are_added(self):
        rounds = count_rounds("--how=kill-leader,stop-all", "--leader-kills=5")
        self.assertEqual(rounds, {"kill-leader": 5, "stop-all": 1})

    def test_kills_continue_until_enough_is_acknowledged(self):
        campaign = create_campaign("--how=stop-all", "--acknowledged=1")
        plan = campaign.plan()
        self.assertEqual([next(plan).name for _ in range(3)], ["stop-all", "kill-leader", "kill-leader"])
        campaign.workloads["messages"] = SimpleNamespace(counts=Counter(puts=1))
        self.assertEqual(list(plan), [])

    def test_redis_store_preset(self):
        rounds = count_rounds(*redis_store.translate(["--valkey", "--slots", "900"]))
        self.assertEqual(rounds, {"failover-replace": 5, "replace": 25, "reshard": 1})

    def test_redis_cluster_preset(self):
        self.assertEqual(count_rounds(*redis_cluster.translate(["--hang"])), {"failover-hang": 1, "reshard": 1})

    def test_unknown_fault_is_rejected(self):
        with contextlib.redirect_stderr(io.StringIO()) as output:
            self.assertRaises(SystemExit, main, ["--how", "flood"])
        self.assertIn("'flood' is unknown", output.getvalue())


class TableTests(SynchronousTestCase):
    def test_only_a_round_without_problems_is_ok(self):
        faults = {"reset": {"problems": []}, "replace": {"problems": ["lost"]}}
        results = {"redis": {"faults": faults, "skipped": {"loss": "no namespaces"}}}
        table = format_table(["reset", "replace", "loss", "reshard", "kill-all"], results)
        verdicts = [row.split("|")[2].strip() for row in table.splitlines()[2:7]]
        self.assertEqual(verdicts, ["ok", "FAILED", "skipped", "-", "not run"])
