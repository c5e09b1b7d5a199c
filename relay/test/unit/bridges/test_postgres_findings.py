"""Tests of which problems of a PostgreSQL database fail the check of connections."""

from unittest.mock import Mock

from twisted.internet.defer import succeed
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers import postgres_check
from relay.bridges.brokers.postgres_check import SetupProblem
from relay.node.checks import connections
from relay.node.checks.findings import Findings


class FindingsTests(SynchronousTestCase):
    def test_problem_that_may_be_intended_is_only_a_warning(self):
        problems = [SetupProblem("row policy", may_be_intended=True), SetupProblem("no dead table")]
        self.patch(postgres_check, "OutboxSession", Mock())
        self.patch(postgres_check, "find_setup_problems", lambda session: problems)
        self.patch(connections, "BLOCKING_CLIENTS", Mock(run=lambda reactor, check, bridge: succeed(check(bridge))))

        findings = self.successResultOf(connections._try_postgres(Mock(sources=["app"]), None))
        self.assertEqual(findings, Findings(errors=["no dead table"], warnings=["row policy"]))
