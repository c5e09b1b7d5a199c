"""Tests that every front end of a real cluster refuses to remove a voter that the majority needs."""

import asyncio
import signal

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.test.support.polling import wait_until
from relay.test.support.servers.cluster_processes import cluster


class MajorityGuardTests(SynchronousTestCase):
    def test_admin_operation_needs_force(self):
        self.check_removal_needs_force("cluster remove --node")

    def test_raft_procedure_needs_force(self):
        self.check_removal_needs_force("raft member remove")

    def check_removal_needs_force(self, command):
        """Node 3 is killed. The commands are repeated, because a busy machine can cause an election at any time."""
        with cluster() as nodes:
            asyncio.run(nodes.leader())
            nodes.nodes[3].signal(signal.SIGKILL)
            nodes.nodes[3].process.wait()
            follower = 2 if asyncio.run(nodes.leader(1, 2)) == 1 else 1
            arguments = [*command.split(), str(follower), "--url", nodes.url(3 - follower)]
            arguments += ["--url", nodes.url(follower)]

            def is_refused():
                return f"removing node {follower} would stop the cluster" in CliRunner().invoke(cli, arguments).output

            def is_removed_by_force():
                if CliRunner().invoke(cli, [*arguments, "--force"]).exit_code == 0:
                    return True
                # The reply is lost if the removed node has become the leader meanwhile.
                statuses = [asyncio.run(nodes.status(node)) for node in (1, 2)]
                return any(status and follower not in status["voters"] for status in statuses)

            wait_until(is_refused, "the removal is refused")
            wait_until(is_removed_by_force, "the forced removal is accepted")
