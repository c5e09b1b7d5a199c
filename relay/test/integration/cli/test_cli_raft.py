"""Tests for ``relay raft`` against real nodes, and for the command that starts the cluster in docs/examples."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import re
import select
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import raft_run
from relay.cli.admin import cluster
from relay.cli.raft import init, raft
from relay.config.loader import load as config_load
from relay.errors import ConfigError, Denied, RelayError, Unavailable
from relay.node.checks.config import problems
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.servers.cluster_processes import ClusterProcesses, wait_for_balanced_leaders
from relay.test.support.servers.server_process import ServerProcess
from relay.test.tools import handover
from relay.util.ports import free_port

CLUSTER_EXAMPLES = EXAMPLES / "cluster"


def run(*words: str, stdin: bytes = b"", **more: Any) -> Result:
    return CliRunner().invoke(raft, [*words], input=stdin, **more)


def run_init(*words: str, **more: Any) -> Result:
    return CliRunner().invoke(init, [*words], **more)


class InitTests(SynchronousTestCase):
    def test_generated_files_are_valid_and_match_examples(self) -> None:
        require("checkout")
        folder = Path(self.mktemp())
        result = run_init(str(folder))
        self.assertEqual((result.exit_code, result.stdout.count("relay run --config=")), (0, 3))
        for node in (1, 2, 3):
            config = config_load.load(str(folder / f"n{node}.yaml"), {})
            self.assertEqual(problems(config), [])
            assert config.cluster is not None
            self.assertEqual(([peer.node for peer in config.cluster.peers], config.cluster.node), ([1, 2, 3], node))
            example = config_load.load(str(CLUSTER_EXAMPLES / f"n{node}.yaml"), {})
            self.assertEqual(config, example)

    def test_existing_files_are_not_overwritten(self) -> None:
        folder = Path(self.mktemp())
        run_init(str(folder), "--nodes", "1")
        (folder / "n1.yaml").write_text("mine")
        result = run_init(str(folder), standalone_mode=False)
        self.assertEqual((result.return_value, (folder / "n1.yaml").read_text()), (2, "mine"))
        self.assertFalse((folder / "n2.yaml").exists())
        result = run_init(str(folder), "--force", "--json")
        self.assertEqual(json.loads(result.stdout)["files"], [str(folder / f"n{node}.yaml") for node in (1, 2, 3)])
        self.assertNotEqual((folder / "n1.yaml").read_text(), "mine")

    def test_multi_host_cluster_gets_private_secret(self) -> None:
        folder = Path(self.mktemp())
        result = run_init(str(folder), "--host", "10.0.0.1", "--host", "10.0.0.2", "--host", "fd00::3")
        self.assertEqual(result.exit_code, 0, result.output)
        secret = folder / "cluster-secret"
        self.assertEqual(secret.stat().st_mode & 0o777, 0o600)
        for node in (1, 2, 3):
            config = config_load.load(str(folder / f"n{node}.yaml"), {})
            self.assertEqual(problems(config), [])
            assert config.cluster is not None
            self.assertEqual(config.cluster.secret, secret.read_text().strip())
        self.assertEqual(run_init(str(folder), "--force", "--host", "a", "--host", "b").exit_code, 2)

    def test_public_node_does_not_start_without_secret(self) -> None:
        folder = Path(self.mktemp())
        run_init(str(folder), "--host", "10.0.0.1", "--nodes", "1")
        (folder / "cluster-secret").unlink()
        self.assertRaises(ConfigError, config_load.load, str(folder / "n1.yaml"), {})


class StatusTests(SynchronousTestCase):
    def failed_write(self, error: RelayError, as_json: bool) -> tuple[int, str]:
        """Return the exit status and standard error of a write that fails with ``error``."""

        async def fail(client: Any, options: dict[str, Any]) -> int:
            raise error

        stderr = io.StringIO()
        with contextlib.redirect_stderr(stderr):
            status = asyncio.run(_guard(fail, as_json))
        return status, stderr.getvalue()

    def test_unknown_outcome_has_own_exit_status(self) -> None:
        lost = Unavailable("the link broke", outcome="unknown")
        status, stderr = self.failed_write(lost, as_json=False)
        self.assertEqual(status, 6)
        self.assertIn("it may have been done", stderr)
        status, stderr = self.failed_write(lost, as_json=True)
        self.assertEqual((status, json.loads(stderr)["outcome"]), (6, "unknown"))

    def test_definite_failure_has_usual_exit_status(self) -> None:
        self.assertEqual(self.failed_write(Unavailable("no leader"), as_json=False)[0], 1)
        self.assertEqual(self.failed_write(Denied("no"), as_json=False)[0], 4)


async def _guard(command: Any, as_json: bool) -> int:
    client: Any = None  # never used
    return await raft_run.write_command(command)(client, {"as_json": as_json})


class ClusterTests(SynchronousTestCase):
    """Runs three voters, and a fourth node that joins later."""

    def setUp(self) -> None:
        # The checks name the leader, so a pause on a busy machine must not cause an election.
        self.processes = ClusterProcesses(3, 1, cluster={"profile": "wan"})
        self.addCleanup(self.processes.close)
        for node in (1, 2, 3):
            self.processes.nodes[node].start()
        asyncio.run(self.processes.leader(1, 2, 3))

    def run_raft(self, *words: str, node: int = 1, status: int = 0, stdin: bytes = b"") -> str:
        """Run a command against one node, or all if ``node`` is 0.

        Return its output, or its standard error on failure.
        """
        nodes = (1, 2, 3) if not node else (node,)
        urls = [word for number in nodes for word in ("--url", self.processes.url(number))]
        result = run(*words, *urls, "--timeout", "30", stdin=stdin)
        self.assertEqual(result.exit_code, status, result.output + repr(result.exception))
        return result.stderr if status else result.stdout

    def test_commands_work_on_live_cluster(self) -> None:
        """The checks that leave the cluster intact share one cluster, because it is slow to start."""
        self.check_keys()
        self.check_watch()
        self.check_handover()
        self.check_group()
        self.check_metrics()

    def check_metrics(self) -> None:
        all_metrics = [self.processes.nodes[node].metrics() for node in (1, 2, 3)]
        self.assertEqual([metrics["relay_cluster_begun"] for metrics in all_metrics], [1, 1, 1])
        self.assertEqual(sum(metrics['relay_cluster_group_leading{group="1"}'] for metrics in all_metrics), 1)
        links = [
            metrics[f'relay_cluster_link_up{{direction="{direction}",peer="{peer}"}}']
            for node, metrics in enumerate(all_metrics, 1)
            for peer in (1, 2, 3, 4)
            for direction in ("in", "out")
            if peer != node
        ]
        self.assertEqual((sum(links), len(links)), (12, 18))  # the fourth node does not run
        self.assertGreater(sum(metrics['relay_cluster_proposals_total{outcome="ok"}'] for metrics in all_metrics), 5)
        for metrics in all_metrics:
            self.assertGreater(metrics["relay_cluster_log_sync_seconds_count"], 0)
            self.assertGreater(metrics["relay_cluster_log_sync_seconds_sum"], 0)

    def check_keys(self) -> None:
        self.assertRegex(self.run_raft("put", "k/1", "blue"), r"^k/1 is set at revision \d+\n$")
        self.assertEqual(self.run_raft("get", "k/1", node=2), "blue")
        pair = json.loads(self.run_raft("get", "k/1", "--json", node=3))
        self.assertEqual((pair["value"], pair["version"]), ("blue", 1))
        self.assertIn("conflict", self.run_raft("put", "k/1", "red", "--absent", status=1))
        self.run_raft("put", "k/1", "red", "--revision", str(pair["revision"]), node=3)
        self.run_raft("put", "k/1", "green", "--equals", "red", node=2)
        self.run_raft("put", "k/2", "-", stdin=b"\xff\x00")
        self.assertEqual(self.run_raft("get", "k/", "--prefix", node=2), "k/1\tgreen\nk/2\t(2 bytes)\n")
        self.assertEqual(self.run_raft("get", "k/", "--prefix", "--keys", "--stale"), "k/1\nk/2\n")
        self.assertIn("not found", self.run_raft("get", "none", status=1))
        error = json.loads(self.run_raft("get", "none", "--json", status=1))
        self.assertEqual((error["error"], error["outcome"]), ("not_found", "not_done"))
        saved = self.run_raft("get", "k/", "--prefix", "--json")
        self.assertRegex(self.run_raft("delete", "k/", "--prefix"), r"^2 deleted")
        saved += '{"key": "relay.slots", "value": "{}"}\n{"key": "$election/a/duty", "value": "{}"}\n'
        summary = "set 2 keys; skipped 2 keys that belong to leases or to relay itself\n"
        self.assertEqual(self.run_raft("load", stdin=saved.encode()), summary)
        self.assertEqual(self.run_raft("get", "k/", "--prefix", node=2), "k/1\tgreen\nk/2\t(2 bytes)\n")
        self.assertIn("line 1 is not in the format", self.run_raft("load", stdin=b"green", status=2))
        self.assertIn("save the file as UTF-8", self.run_raft("load", stdin=saved.encode("utf-16"), status=2))
        self.assertRegex(self.run_raft("delete", "k/", "--prefix"), r"^2 deleted")
        self.run_raft("delete", "k/1", status=1)
        self.assertEqual(run("put", "a", "b", "--url", "tcp://127.0.0.1:1", "--timeout", "1").exit_code, 3)

    def check_watch(self) -> None:
        first = int(self.run_raft("put", "w/1", "a").split()[-1])
        self.run_raft("put", "w/2", "b")
        self.run_raft("delete", "w/1")
        out = self.run_raft("watch", "w/", "--revision", str(first), "--count", "3", node=2)
        self.assertEqual(
            [line.split("\t")[1:] for line in out.splitlines()],
            [
                ["put", "w/1", "a"],
                ["put", "w/2", "b"],
                ["delete", "w/1"],
            ],
        )
        out = self.run_raft("watch", "w/", "--revision", str(first), "--count", "1", "--json", node=3)
        self.assertEqual(json.loads(out)["key"], "w/1")

    def check_cluster_show(self, leader: int) -> None:
        result = CliRunner().invoke(cluster, ["show", "--url", self.processes.url(2), "--json"])
        view = json.loads(result.stdout)
        self.assertEqual([node["node"] for node in view["nodes"]], ["2", "1", "3", "4"])
        self.assertEqual([node["node"] for node in view["nodes"] if node["leads"]], [str(leader)])
        self.assertEqual([node["up"] for node in view["nodes"]], [True, True, True, False])

    def check_group(self) -> None:
        wait_for_balanced_leaders(*(self.processes.nodes[node] for node in (1, 2, 3)))
        leader = asyncio.run(self.processes.leader(1, 2, 3))
        views = [json.loads(line) for line in self.run_raft("status", "--json", node=0).splitlines()]
        self.assertEqual([view["node"] for view in views], [1, 2, 3])
        self.assertEqual({view["leader"] for view in views}, {leader})
        out = self.run_raft("status", node=leader)
        self.assertIn(f"node {leader} of test: leader, node {leader} leads, term ", out)
        self.assertIn("voters 1 2 3, learners -", out)
        self.check_cluster_show(leader)
        self.assertEqual(out.count("voter replicate, has "), 3)
        target = leader % 3 + 1
        self.assertEqual(self.run_raft("transfer", str(target), node=0), f"node {target} leads\n")
        self.assertRegex(self.run_raft("snapshot"), r"^snapshot at index \d+")
        self.assertEqual(asyncio.run(self.processes.leader(1, 2, 3)), target)
        follower = target % 3 + 1
        self.assertIn(f"node {target} leads", self.run_raft("member", "add", "9", node=follower, status=1))

    def test_membership_commands_survive_killed_leader(self) -> None:
        """Node 4 joins and is promoted, the leader is killed and restarted, and node 4 is removed."""
        self.run_raft("put", "m", "before")
        self.processes.nodes[4].start()
        self.change_fourth_member("add")
        self.change_fourth_member("promote")
        self.assertEqual(self.run_raft("get", "m", node=4), "before")
        leader = asyncio.run(self.processes.leader(1, 2, 3, 4))
        watch = self.watch_on(leader, "m", 2)
        self.processes.nodes[leader].signal(signal.SIGKILL)
        process = self.processes.nodes[leader].process
        assert process is not None
        process.wait()
        others = [node for node in (1, 2, 3) if node != leader]
        self.run_raft("put", "m", "after", node=others[0])
        self.assertEqual(self.run_raft("get", "m", node=others[1]), "after")
        # A node does not start if its file and its log name different voters, so add the new one.
        self.processes.nodes[leader].config["cluster"]["peers"][3]["voter"] = True
        self.processes.nodes[leader].start()
        self.assertEqual(self.run_raft("get", "m", node=leader), "after")
        out, stderr = watch.communicate(timeout=60)
        self.assertEqual(
            ([line.split("\t")[3] for line in out.splitlines()], watch.returncode),
            (
                ["before", "after"],
                0,
            ),
            stderr,
        )
        self.assertIn("connected again, continuing from the last change", stderr)
        if asyncio.run(self.processes.leader(1, 2, 3, 4)) == 4:
            self.run_raft("transfer", "1", node=4)
            self.assertEqual(asyncio.run(self.processes.leader(1, 2, 3)), 1)
        self.assertNotIn("4", self.change_fourth_member("remove"))

    def watch_on(self, node: int, key: str, count: int) -> subprocess.Popen[str]:
        """Start a process that watches ``key`` from its first revision, and survives the loss of its node."""
        first = json.loads(self.run_raft("get", key, "--json", node=node))["create_revision"]
        words = [
            "raft",
            "watch",
            key,
            "--revision",
            str(first),
            "--count",
            str(count),
            "--url",
            self.processes.url(node),
        ]
        process = subprocess.Popen(
            [sys.executable, "-c", "from relay.cli.main import main; main()", *words],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.addCleanup(process.kill)
        assert process.stdout is not None
        # Wait for the first change before the node is killed.
        self.assertTrue(select.select([process.stdout], [], [], 60)[0])
        return process

    def change_fourth_member(self, change: str) -> str:
        """Add, promote or remove node 4, retrying until the cluster allows it."""
        urls = [word for node in (1, 2, 3) for word in ("--url", self.processes.url(node))]
        for _ in range(300):
            result = run("member", change, "4", *urls, "--timeout", "30")
            if result.exit_code == 0:
                return result.stdout
        raise AssertionError(result.output)

    def check_handover(self) -> None:
        """Check that an election's fencing token grows with each handover, and print the timings."""
        figures = asyncio.run(handover.measure(self.processes, 5))
        print(figures, file=sys.__stderr__)
        self.assertTrue(figures["tokens grow"])


class ExampleTests(SynchronousTestCase):
    def test_one_command_runs_three_nodes(self) -> None:
        require("checkout")
        folder = Path(self.mktemp()).resolve()
        shutil.copytree(CLUSTER_EXAMPLES, folder)
        ports: dict[str, str] = {}
        for file in sorted(folder.glob("n*.yaml")):
            text = re.sub(
                r"\b(?:80|74)\d\d\b", lambda match: ports.setdefault(match[0], str(free_port())), file.read_text()
            )
            file.write_text(text)
        script = str(Path(sys.executable).with_name("relay"))
        example = ServerProcess("example", folder)
        example.spawn([str(folder / "start")], {"RELAY": script, "PATH": "/usr/bin:/bin"}, start_new_session=True)
        self.addCleanup(example.stop)

        urls = [word for port in ("8001", "8002", "8003") for word in ("--url", f"tcp://127.0.0.1:{ports[port]}")]
        example.wait_until(lambda: run("status", *urls, "--timeout", "30").exit_code == 0)
        example.send(signal.SIGINT)
        self.assertEqual(example.process.wait(60), 0)
