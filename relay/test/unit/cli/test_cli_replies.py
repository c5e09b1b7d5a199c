"""Tests for how the admin and queue commands print a node's replies."""

import json
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema._retained import DeleteRetained
from relay.admin.schema.channels import MemberShown, MembersShown
from relay.admin.schema.cluster import ClusterShown
from relay.admin.schema.status import ClusterStatus, NodeHealth, View
from relay.cli import admin_run, queue_run
from relay.cli.admin_run import format_table
from relay.cli.main import cli
from relay.config import Log
from relay.errors import BadBody, Denied
from relay.node.process.logs import LogLevelFilter


class ScriptedClient:
    """Answers the operations in ``replies``, and denies all others."""

    address = SimpleNamespace(host="example.org")

    def __init__(self):
        self.replies = {}
        self.requests = {}

    async def call(self, name, arguments, timeout_s=None):
        operation = name.removeprefix("$admin.")
        self.requests[operation] = arguments
        if operation not in self.replies:
            raise Denied(f"may not call {name}")
        return SimpleNamespace(value=json.loads(msgspec.json.encode(self.replies[operation])))

    async def queue(self, name, operation, **arguments):
        if operation not in self.replies:
            raise Denied(f"may not {operation} {name}")
        return self.replies[operation]


class ReplyCase(SynchronousTestCase):
    def setUp(self):
        client = ScriptedClient()
        self.replies = client.replies
        self.requests = client.requests

        def run_command(command, options, endless=False, has_children=False):
            return self.successResultOf(command(client, options))

        self.patch(admin_run, "run_command", run_command)
        self.patch(queue_run, "run_command", run_command)

    def invoke(self, command, exit_code=0):
        result = CliRunner().invoke(cli, command, catch_exceptions=False)
        self.assertEqual(result.exit_code, exit_code, result.output)
        return result


class TrackedJobTests(ReplyCase):
    def test_result_is_not_mixed_with_the_status(self):
        self.replies["job.status"] = {"state": "done", "progress": None, "result": {"state": "failed"}}
        self.assertEqual(self.invoke("job status --handle H").stdout, 'state  done\nresult  {"state": "failed"}\n')

    def test_running_job_can_be_spared(self):
        self.replies["job.cancel"] = {"outcome": "cancelled"}
        self.invoke("job cancel --handle H --no-running")
        self.assertEqual(self.requests["job.cancel"], {"handle": "H", "running": False})


class CursorTests(ReplyCase):
    def hint_for(self, cursor):
        self.replies["retained.list"] = {"next": cursor}
        return self.invoke("admin last-values list").stderr

    def test_ordinary_name(self):
        self.assertEqual(self.hint_for("room.1"), "relay: more with --after room.1\n")

    def test_command_in_a_name_is_quoted(self):
        self.assertEqual(self.hint_for("a;echo $(b)"), "relay: more with --after 'a;echo $(b)'\n")

    def test_control_character_is_escaped(self):
        self.assertEqual(self.hint_for("a\u202e'b"), "relay: more with --after $'a\\u202e\\'b'\n")


class RevocationHintTests(ReplyCase):
    def hint_for(self, **reply):
        self.replies["token.revoke"] = reply
        return self.invoke("token revoke --of-user ann").stderr

    def test_nobody_in_the_keys_realm(self):
        self.assertIn("for another realm", self.hint_for(sessions=0, realm="default", realms=[]))

    def test_session_in_the_keys_realm(self):
        self.assertNotIn("for another realm", self.hint_for(sessions=1, realm="default", realms=["default"]))

    def test_logout_in_all_realms_lists_those_that_had_sessions(self):
        hint = self.hint_for(sessions=2, realm="*", realms=["acme", "globex"])
        self.assertEqual(hint, "relay: done in all realms; the sessions were in acme, globex\n")


class RealmDeletionTests(ReplyCase):
    def delete(self, exit_code=0, **reply):
        self.replies["realm.delete"] = {"realm": "acme", "missing": [], "was_empty": False, **reply}
        return self.invoke("realm delete --realm acme --confirm acme", exit_code)

    def test_complete(self):
        result = self.delete()
        self.assertEqual((result.exit_code, result.stdout), (0, "realm acme is deleted\n"))

    def test_unknown_name(self):
        self.assertIn("check its name", self.delete(was_empty=True).stdout)

    def test_missing_node_is_a_failure(self):
        result = self.delete(exit_code=1, missing=[{"node": "2", "why": "no answer"}])
        self.assertIn("incomplete, so repeat it; node 2: no answer", result.stderr)


class FormatTests(ReplyCase):
    def test_presence_shows_json_and_a_readable_time(self):
        member = MemberShown(session="s1", user="zoë", info={"name": "Zoë", "typing": True}, since=1000)
        self.replies["channel.presence"] = MembersShown(count=1, members=(member,))
        output = self.invoke("channel presence room").stdout
        self.assertIn('{"name": "Zoë", "typing": true}  1970-01-01T00:00:01Z', output)

    def test_json_array_keeps_its_empty_items(self):
        self.assertEqual(format_table([{"body": [0, False, None]}]), ["body", "[0, false, null]"])

    def test_zero_is_shown_in_a_column_of_counts(self):
        self.assertEqual(format_table([{"players": 2}, {"players": 0}]), ["players", "2", "0"])

    def test_sessions_lose_minor_columns_until_they_fit(self):
        rows = [{"user": "ann", "realm": "default", "token": "t" * 40}]
        self.assertEqual(admin_run.narrow_sessions(rows, width=20), [{"user": "ann", "realm": "default"}])

    def test_control_characters_in_json_are_escaped(self):
        self.assertEqual(format_table([{"info": {"a": "\x9b2J"}}]), ["info", '{"a": "\\u009b2J"}'])

    def test_unclear_field_names_get_other_headings(self):
        headings, _ = format_table([{"cure": "wait", "taken_at_ms": 1000}])
        self.assertEqual(headings, "remedy  last delivery")

    def test_usage_of_token_revoke_asks_for_the_id(self):
        self.assertIn("[JTI]", self.invoke("token revoke --help").stdout)

    def test_help_refers_to_commands_instead_of_operations(self):
        self.assertIn("`relay channel subscribe`", self.invoke("channel unsubscribe --help").stdout)


class NodeNameTests(ReplyCase):
    def setUp(self):
        super().setUp()
        view = View(node="9041", sees=ClusterShown(by="redis"), health=NodeHealth(name="web-1"))
        self.replies["cluster.status"] = ClusterStatus(views=(view,))
        self.replies["cluster.show"] = {"by": "redis", "nodes": [{"node": "9041"}]}
        self.replies["session.list"] = {"sessions": [{"user": "ann", "node": "9041"}]}

    def test_name_replaces_a_random_number(self):
        self.assertIn("ann   web-1", self.invoke("session list").stdout)

    def test_node_without_a_name_keeps_its_number(self):
        self.replies["user.list"] = {"users": [{"user": "ann", "nodes": ["9041", "77"]}]}
        self.assertIn("web-1, 77", self.invoke("user list").stdout)

    def test_node_that_answered_for_a_queue_is_named(self):
        self.replies["queue.workers"] = {"workers": [], "node": "9041"}
        self.assertIn("node  web-1", self.invoke("admin queue consumers jobs").stdout)

    def test_configured_numbers_are_kept(self):
        self.replies["cluster.show"]["by"] = "cluster"
        self.assertIn("ann   9041", self.invoke("session list").stdout)

    def test_cluster_show_has_number_and_name(self):
        self.assertIn("9041  web-1", self.invoke("cluster show").stdout)

    def test_json_is_unchanged(self):
        self.assertEqual(json.loads(self.invoke("session list --json").stdout), self.replies["session.list"])

    def test_list_is_printed_when_names_are_denied(self):
        del self.replies["cluster.status"]
        result = self.invoke("session list")
        self.assertIn("ann   9041", result.stdout)
        self.assertIn("may not call $admin.cluster.status", result.stderr)

    def test_tunnels_are_listed_without_a_warning_when_names_are_denied(self):
        del self.replies["cluster.show"]
        self.replies["tunnel.list"] = {"tunnels": [{"url": "tcp://example.org:20022", "node": "9041"}]}
        result = self.invoke("tunnel list")
        self.assertIn("9041", result.stdout)
        self.assertEqual(result.stderr, "")


class QueueInfoTests(ReplyCase):
    def test_unused_name_gets_a_hint(self):
        self.replies["info"] = {"waiting": 0, "paused": False, "consumers": 0}
        result = self.invoke("queue info jbos")
        self.assertIn("waiting    0", result.stdout)
        self.assertIn("jbos is empty and unused, or the name is misspelled", result.stderr)

    def test_empty_queue_with_a_consumer_gets_no_hint(self):
        self.replies["info"] = {"waiting": 0, "paused": False, "consumers": 1}
        self.assertEqual(self.invoke("queue info jobs").stderr, "")


def stored_job(due_in_s, deliveries=0):
    due_ms = int((time.time() + due_in_s) * 1000)
    return {"offset": 1, "data": "", "priority": 1, "deliveries": deliveries, "deliver_at": due_ms}


class DelayedJobTests(ReplyCase):
    def setUp(self):
        super().setUp()
        jobs = [stored_job(due_in_s=-60), stored_job(due_in_s=3600), stored_job(due_in_s=3600, deliveries=1)]
        self.replies["info"] = {"waiting": len(jobs)}
        self.replies["peek"] = {"messages": jobs, "more": False}

    def test_info_counts_delayed_jobs_but_not_retries(self):
        self.assertEqual(self.invoke("queue info jobs").stdout, "waiting    3\ndelayed    1 of the 3 waiting\n")

    def test_info_says_when_the_count_is_partial(self):
        self.replies["peek"]["more"] = True
        self.assertIn("1 of the first 3", self.invoke("queue info jobs").stdout)

    def test_info_is_printed_when_the_jobs_cannot_be_read(self):
        del self.replies["peek"]
        self.assertIn("waiting    3\ndelayed    unknown: ", self.invoke("queue info jobs").stdout)

    def test_json_is_unchanged(self):
        self.assertEqual(json.loads(self.invoke("queue info jobs --json").stdout), {"waiting": 3})

    def test_peek_marks_the_jobs_that_are_not_due(self):
        lines = self.invoke("queue peek jobs").stdout.splitlines()
        self.assertEqual(["due in" in line for line in lines], [False, True, True])

    def test_list_calls_the_total_queued(self):
        self.replies["queue.list"] = {"queues": [{"queue": "jobs", "waiting": 3}]}
        self.assertEqual(self.invoke("queue list").stdout, "queue  queued\njobs   3\n")


class LoggerTests(ReplyCase):
    def test_known_loggers_are_listed_after_a_change(self):
        levels = LogLevelFilter(Log())
        levels.level("relay.core")
        levels.change("", "debug")
        self.replies["logger.set"] = {"loggers": [{"logger": "", "level": "debug"}], "names": levels.names()}

        lines = self.invoke("logger set --level debug").stdout.splitlines()

        self.assertEqual(lines, ["logger     level", "(default)  debug", "known loggers  relay.core"])


class YamlOptionTests(ReplyCase):
    def setUp(self):
        super().setUp()
        self.replies["proxy.set"] = {"version": 2}
        self.file = Path(self.mktemp())

    def test_file_is_read(self):
        self.file.write_text("routes: []")
        self.invoke(f"proxy set --table {self.file}")
        self.assertEqual(self.requests["proxy.set"]["table"], "routes: []")

    def test_mapping_is_sent_as_it_is(self):
        self.invoke("proxy set --table 'pools: []'")
        self.assertEqual(self.requests["proxy.set"]["table"], "pools: []")

    def test_missing_file_is_named(self):
        result = CliRunner().invoke(cli, f"listener start extra --settings {self.file}")
        self.assertEqual(result.exit_code, 2)
        self.assertIn(f"cannot read '{self.file}': No such file", result.stderr)


class TableTests(ReplyCase):
    def test_empty_backlog_is_shown(self):
        self.replies["bridge.list"] = {"bridges": [{"bridge": "mail", "waiting": 0, "outages": []}]}
        self.assertEqual(self.invoke("bridge list").stdout, "bridge  backlog\nmail    0\n")

    def test_outages_are_sentences(self):
        outages = [{"node": "2", "error": "connection refused"}]
        self.replies["cluster.show"] = {"by": "cluster"}
        self.replies["bridge.list"] = {"bridges": [{"bridge": "mail", "waiting": 0, "outages": outages}]}
        self.assertIn("0        node 2: connection refused\n", self.invoke("bridge list").stdout)

    def test_sides_are_sentences(self):
        sides = [{"user": "ann", "path": "turn", "reason": "no route"}, {"user": "bob", "path": "direct"}]
        self.replies["direct.list"] = {"conversations": [{"sides": sides}]}
        self.assertEqual(self.invoke("direct list").stdout, "sides\nann: turn (no route); bob: direct\n")

    def test_last_values_share_a_column_and_are_shortened(self):
        self.replies["retained.list"] = {"values": [{"body": {"on": 0}}, {"text": "x" * 99}, {"data": "AA=="}]}
        lines = self.invoke("retained list").stdout.splitlines()
        self.assertEqual(lines, ["value", '{"on": 0}', "x" * 57 + "...", "raw, base64: AA=="])


class BadNameTests(ReplyCase):
    def test_pattern_in_place_of_a_name_is_explained(self):
        async def validate(client, name, arguments, timeout_s):
            try:
                msgspec.convert(arguments, DeleteRetained)
            except msgspec.ValidationError as error:
                raise BadBody(str(error)) from None

        self.patch(ScriptedClient, "call", validate)
        self.patch(admin_run, "run_command", lambda command, options: command(ScriptedClient(), options).send(None))
        with self.assertRaisesRegex(BadBody, "patterns .* are not allowed"):
            self.invoke("retained delete --channel scooter.* --yes")


class CancelTests(ReplyCase):
    def cancel(self, outcome):
        self.replies["queue.cancel"] = {"outcome": outcome}
        return CliRunner().invoke(cli, "admin queue cancel jobs --offset 1 --yes", catch_exceptions=False)

    def test_only_a_cancelled_job_is_a_success(self):
        self.assertEqual([self.cancel(outcome).exit_code for outcome in ("cancelled", "running", "gone")], [0, 1, 1])

    def test_missing_job_is_explained(self):
        self.assertIn("check the realm", self.cancel("gone").stderr)


class TraceFormatTests(SynchronousTestCase):
    def test_long_durations_use_larger_units(self):
        steps = [{"step": "hook", "took_us": took_us} for took_us in (0, 9999, 10_000, 3_045_214)]
        line = admin_run.format_trace({"at_ms": 0, "kind": "publish", "name": "news", "steps": steps})
        self.assertIn("hook in 9999 µs, hook in 10 ms, hook in 3.05 s", line)
