"""Tests for the credential that ``relay status`` sends, and what it prints."""

import json

import msgspec
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema.cluster import ClusterShown, NodeSeen
from relay.admin.schema.node import NodeProblem
from relay.admin.schema.status import ClusterStatus, NodeHealth, View
from relay.cli import client_status
from relay.cli.main import cli


class StatusTokenTests(SynchronousTestCase):
    def sent(self, redirect_to):
        """Run the command against a node that redirects, and return the requests that carried a token."""
        sent = {}

        def get(url, proxy, timeout_s, token=""):
            if token:
                sent[url] = token
            return 200, "relay_sessions 1", f"{redirect_to}/healthz"

        self.patch(client_status, "_get", get)
        done = CliRunner().invoke(cli, ["status", "--url", "tcp://node:8000", "--token", "relay_key"])
        self.assertEqual(done.exit_code, 0, done.output)
        return sent

    def test_token_is_sent_only_for_metrics_and_the_api(self):
        urls = ("http://node:8080/metrics", "http://node:8080/api/v1/cluster.status")
        self.assertEqual(self.sent("http://node:8080"), dict.fromkeys(urls, "relay_key"))

    def test_token_does_not_follow_redirect_to_another_host(self):
        self.assertEqual(self.sent("http://other:8080"), {})


class StatusMetricsTests(SynchronousTestCase):
    def test_node_without_sessions_shows_zero(self):
        self.patch(client_status, "_get", lambda url, *_: (200, "relay_sessions_detached 0", url))
        done = CliRunner().invoke(cli, ["status", "--url", "http://node:8080"])
        self.assertRegex(done.output, r"\n  sessions +0\n")

    def test_missing_key_is_mentioned_only_on_standard_error(self):
        self.patch(client_status, "_get", lambda url, *_: (401 if "/api/" in url else 200, "relay_sessions 0", url))
        done = CliRunner().invoke(cli, ["status", "--url", "http://node:8080"])
        self.assertEqual(done.stdout.split(), ["http://node:8080", "is", "ready", "sessions", "0"])
        self.assertIn("pass an API key", done.stderr)
        self.assertNotIn("refused", done.stderr)

    def test_refused_token_is_reported_as_refused(self):
        self.patch(client_status, "_get", lambda url, *_: (401 if "/api/" in url else 200, "relay_sessions 0", url))
        done = CliRunner().invoke(cli, ["status", "--url", "http://node:8080", "--token", "bad"])
        self.assertIn("were not checked: the token was refused; ", done.stderr)


class ClusterProblemTests(SynchronousTestCase):
    """Two nodes have the same problem, and the command asks the second one."""

    def run_status(self, *options):
        problem = NodeProblem(kind="disk", message="the disk is full")
        views = tuple(
            View(node=node, sees=ClusterShown(by="cluster"), health=NodeHealth(name=name, problems=(problem,)))
            for node, name in (("1", "alpha"), ("2", "beta"))
        )
        replies = {
            "readyz": {"status": "ready", "problems": [problem]},
            "cluster.status": ClusterStatus(views=views).finalized(),
            "cluster.show": ClusterShown(by="cluster", nodes=(NodeSeen(node="2", up=True, here=True),)),
        }

        def get(url, *_):
            return 200, msgspec.json.encode(replies.get(url.rpartition("/")[2])).decode(), url

        self.patch(client_status, "_get", get)
        return CliRunner().invoke(cli, ["status", "--url", "http://node:8080", *options]).output

    def test_own_problem_is_printed_once(self):
        self.assertEqual(
            [line.strip() for line in self.run_status().splitlines() if "disk" in line],
            ["problem (disk): the disk is full", "needs attention: node alpha (1): the disk is full"],
        )

    def test_nodes_are_called_by_name(self):
        self.assertIn("node alpha (1) does not reach node beta (2)\n", self.run_status())

    def test_json_has_the_troubles_of_the_api(self):
        self.assertIn("node 2: the disk is full", json.loads(self.run_status("--json"))["attention"])
