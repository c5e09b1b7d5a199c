"""Tests for the credential that ``relay status`` sends, and the metrics that it prints."""

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import client_status
from relay.cli.main import cli


class StatusTokenTests(SynchronousTestCase):
    def sent(self, redirect_to):
        """Run the command against a node that redirects, and return the requests that carried a token."""
        sent = {}

        def get(url, timeout_s, token=""):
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
