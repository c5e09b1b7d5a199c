"""Tests that real nodes refuse a removal that would lose the majority, or stored files."""

import asyncio
import signal
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.interfaces.backup_records import FileRecord
from relay.store.stored_files import write_files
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


class StoredFilesTests(SynchronousTestCase):
    def test_node_that_alone_has_a_file_is_not_removed(self):
        with cluster(files={}) as nodes:
            asyncio.run(nodes.leader())
            write_files(Path(nodes.nodes[3].config["data"], "files"), [FileRecord("0" * 16, b"text", b"{}")])
            arguments = ["cluster", "remove", "--node", "3", "--url", nodes.url(1)]

            def is_refused():
                result = CliRunner().invoke(cli, arguments)
                self.assertNotEqual(result.exit_code, 0)
                return "only node 3 has 1 of the stored files" in result.output

            wait_until(is_refused, "the removal is refused")
