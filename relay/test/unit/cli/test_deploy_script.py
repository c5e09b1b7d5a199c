"""Tests the order in which ``deploy.sh`` works, and when it stops.

A script takes the place of ``ssh``, and answers as the test has told each host to. The weekly tests use real hosts.
"""

import contextlib
import os
import re
import subprocess
import tempfile
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.util.version import installed_major_version

SSH = """#!/bin/sh
while [ "$1" = -o ]; do shift 2; done
host=${1#*@}
host=${host##*.}
read -r key
cat >/dev/null
printf '%s\\n' "$*" >>"$HOSTS/commands"
[ -f "$HOSTS/$host" ] || exit 255
case $2 in sudo*) [ "$(cat "$HOSTS/$host")" != password ] || exit 1 ;; esac
case $2 in *true) exit ;; esac
[ "$(cat "$HOSTS/$host")" != bare ] || exit 127
case $2 in
    *"if [ -f /etc/nginx"*) exit ;;
    *"systemctl stop relay"*) action=stop ;;
    *install-nginx.sh*) action="nginx${key:+ with the key}" ;;
    *) action=$(printf '%s' "$2" | sed "s/.*production.install.sh/install/; s/.*python -I - //; s/ *'$//") ;;
esac
action=${action% --in-turn}
case $action in
    state*) cat "$HOSTS/$host"; exit ;;
    has-joined*) cat "$HOSTS/has-joined"; exit ;;
    running-version*) [ "$(cat "$HOSTS/$host")" = stopped ] || cat "$HOSTS/version"; exit ;;
    voters) cat "$HOSTS/voters"; exit ;;
    wait | remove) exit ;;
esac
echo "$host: $action" >>"$HOSTS/actions"
[ "$host: $action" != "$(cat "$HOSTS/failing")" ] || exit 1
case $action in
    *--check) ;;
    install*) echo ready >"$HOSTS/$host" ;;
    stop) echo stopped >"$HOSTS/$host" ;;
esac
"""


class DeployCase(SynchronousTestCase):
    if os.name != "posix":
        skip = "needs a POSIX shell"

    def setUp(self):
        self.hosts = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.hosts / "ssh").write_text(SSH)
        (self.hosts / "ssh").chmod(0o755)
        self.answer(failing="", voters="1 2 3", has_joined="no", version=installed_major_version())
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        self.relay("new", ".")

    def relay(self, *arguments):
        result = CliRunner().invoke(cli, arguments, standalone_mode=False, catch_exceptions=False)
        self.assertFalse(result.return_value, result.output)

    def generate(self, count, *options):
        hosts = [f"--host=10.0.0.{number}" for number in range(1, count + 1)]
        self.relay("production", "--name=chat.example.org", *hosts, *options)

    def answer(self, **answers):
        for name, text in answers.items():
            (self.hosts / name.replace("_", "-")).write_text(f"{text}\n")

    def deploy(self, states, *options, status=0):
        """Run the script against hosts in these ``states``, and return what it changed.

        A host that is "lost" is unreachable, one that is "bare" lacks relay, and with "password" its sudo fails.
        """
        for number, state in enumerate(states.split(), 1):
            if state != "lost":
                (self.hosts / str(number)).write_text(f"{state}\n")
        (self.hosts / "actions").write_text("")
        environment = os.environ | {"HOSTS": str(self.hosts), "PATH": f"{self.hosts}:{os.environ['PATH']}"}
        command = ["sh", "production/deploy.sh", *options]
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, status, result.stderr)
        self.errors = result.stderr
        return (self.hosts / "actions").read_text().splitlines()


class UpdateTests(DeployCase):
    def setUp(self):
        super().setUp()
        self.generate(3)

    def test_hosts_are_updated_in_turn(self):
        self.assertEqual(self.deploy("ready ready ready"), ["1: install 1", "2: install 2", "3: install 3", "1: nginx"])

    def test_each_host_has_to_rejoin_the_others(self):
        self.deploy("ready ready ready")
        self.assertEqual((self.hosts / "commands").read_text().count(" --in-turn"), 3)

    def test_founders_do_not_wait_for_each_other(self):
        actions = self.deploy("founding stopped stopped")
        self.assertEqual(actions[:3], [f"{number}: install {number} --together" for number in (2, 3, 1)])

    def test_nodes_that_do_not_serve_go_first(self):
        actions = self.deploy("ready unready stopped")
        self.assertEqual(actions[:3], ["3: install 3 --together", "2: install 2", "1: install 1"])

    def test_first_failure_stops_it_and_is_reported(self):
        self.answer(failing="2: install 2")
        self.assertEqual(self.deploy("ready ready ready", status=1), ["1: install 1", "2: install 2"])
        for line in ("10.0.0.1: has the new files", "10.0.0.2: its update failed", "10.0.0.3: was not changed"):
            self.assertIn(line, self.errors)

    def test_no_node_restarts_unless_the_others_can_carry_the_site(self):
        self.assertEqual(self.deploy("ready unready unready", status=1), [])
        self.assertIn("--accept-pause", self.errors)

    def test_pause_can_be_accepted(self):
        self.assertEqual(len(self.deploy("ready unready unready", "--accept-pause")), 4)

    def test_nothing_changes_while_a_host_is_lost(self):
        self.assertEqual(self.deploy("ready ready lost", status=1), [])
        self.assertIn("--replace", self.errors)

    def test_sudo_that_wants_a_password_is_not_taken_for_a_lost_host(self):
        self.relay("production", "--ssh-user=admin")
        self.assertEqual(self.deploy("ready ready password", status=1), [])
        self.assertIn("SSH reaches admin@10.0.0.3, but sudo fails", self.errors)
        self.assertNotIn("--replace", self.errors)

    def test_host_without_relay_is_not_taken_for_a_lost_one(self):
        self.assertEqual(self.deploy("ready ready bare", status=1), [])
        self.assertIn("10.0.0.3 lacks a working relay", self.errors)

    def test_unknown_option(self):
        self.assertEqual(self.deploy("ready ready ready", "--force", status=2), [])

    def test_user_with_sudo_and_other_names(self):
        self.relay("production", "--ssh-user=admin", "--ssh-name=10.0.0.2=web.2")
        self.deploy("ready ready ready")
        logins = {line.partition(" flock")[0] for line in (self.hosts / "commands").read_text().splitlines()}
        self.assertEqual(logins, {f"admin@{name} sudo -n" for name in ("10.0.0.1", "web.2", "10.0.0.3")})

    def test_project_is_unpacked_where_no_other_user_can_read_it(self):
        self.deploy("ready ready ready")
        unpack = re.search(r"rm -rf /etc/relay-next .*?(?= && sh )", (self.hosts / "commands").read_text())[0]
        target = self.hosts / "relay-next"
        Path().chmod(0o755)

        subprocess.run(["sh", "-ec", f"tar -czf - . | ({unpack.replace('/etc/relay-next', str(target))})"], check=True)

        self.assertTrue((target / "relay.yaml").exists())
        self.assertEqual(target.stat().st_mode & 0o777, 0o700)

    def test_key_is_on_no_command_line(self):
        self.deploy("ready ready ready")
        self.assertNotIn(Path("production/api-keys/operator").read_text(), (self.hosts / "commands").read_text())


class MajorVersionTests(DeployCase):
    """The running nodes have the previous major version."""

    CHECKS = ("1: install 1 --check", "2: install 2 --check", "3: install 3 --check")
    STOPS = ("1: stop", "2: stop", "3: stop")
    STARTS = ("1: install 1 --together", "2: install 2 --together", "3: install 3 --together")

    def setUp(self):
        super().setUp()
        self.answer(version=installed_major_version() - 1)
        self.generate(3)

    def test_update_in_turn_is_refused(self):
        for options in ([], ["--accept-pause"]):
            self.assertEqual(self.deploy("stopped stopped ready", *options, status=1), [])
            self.assertIn("deploy.sh --stop-all", self.errors)

    def test_new_node_does_not_join(self):
        self.relay("production", "--join=10.0.0.4")
        self.assertEqual(self.deploy("ready ready ready stopped", status=1), [])

    def test_single_node_needs_no_option(self):
        self.generate(1, "--reset")
        self.assertEqual(self.deploy("ready"), ["1: install 1", "1: nginx"])

    def test_all_are_checked_then_stopped_then_started(self):
        actions = self.deploy("ready ready ready", "--stop-all")
        self.assertEqual(actions, [*self.CHECKS, *self.STOPS, *self.STARTS, "1: nginx"])

    def test_bad_release_stops_nothing(self):
        self.answer(failing=self.CHECKS[2])
        self.assertEqual(self.deploy("ready ready ready", "--stop-all", status=1), [*self.CHECKS])
        self.assertNotIn("may be down", self.errors)

    def test_none_starts_unless_all_have_stopped(self):
        self.answer(failing="3: stop")
        self.assertEqual(self.deploy("ready ready ready", "--stop-all", status=1), [*self.CHECKS, *self.STOPS])

    def test_failure_midway_says_how_to_go_on(self):
        self.answer(failing=self.STARTS[1])
        self.deploy("ready ready ready", "--stop-all", status=1)
        for line in ("Give --stop-all again", "10.0.0.1: has the new files", "10.0.0.3: was told to stop"):
            self.assertIn(line, self.errors)

    def test_unfinished_join_stops_nothing(self):
        self.relay("production", "--join=10.0.0.4")
        self.assertEqual(self.deploy("ready ready ready stopped", "--stop-all", status=1), [])


class SizeTests(DeployCase):
    def test_single_node_has_to_pause(self):
        self.generate(1)
        self.assertEqual(self.deploy("ready"), ["1: install 1", "1: nginx"])

    def test_cluster_of_two_pauses_only_on_request(self):
        self.generate(2)
        self.assertEqual(self.deploy("ready ready", status=1), [])

    def test_one_other_node_carries_a_site_on_redis(self):
        self.generate(2, "--redis=redis://10.0.0.9")
        self.assertEqual(self.deploy("ready ready"), ["1: install 1", "2: install 2", "1: nginx"])
        self.assertEqual(self.deploy("unready unready", status=1), [])


class NewHostTests(DeployCase):
    def setUp(self):
        super().setUp()
        self.generate(3)

    def test_survivors_restart_only_after_the_replacement(self):
        self.relay("production", "--replace", "10.0.0.3", "10.0.0.4")
        joining = ["1: check-lost 3", "1: nginx", "4: install 4 --join 1 2 3", "1: admit 4", "1: remove 3"]
        updating = ["1: install 1", "2: install 2", "4: install 4", "1: nginx"]
        self.assertEqual(self.deploy("ready ready lost stopped"), joining + updating)

    def test_node_at_the_same_address_is_removed_first(self):
        self.relay("production", "--replace", "10.0.0.3", "10.0.0.3")
        self.answer(voters="1 2")
        actions = self.deploy("ready ready stopped")
        self.assertEqual(actions[2:5], ["1: remove 3", "3: install 4 --join 1 2", "1: admit 4"])

    def test_voter_is_not_installed_as_a_new_node_again(self):
        self.relay("production", "--replace", "10.0.0.3", "10.0.0.4")
        self.answer(voters="1 2 3 4")
        self.assertEqual(self.deploy("ready ready lost ready")[1:4], ["1: nginx", "1: admit 4", "1: remove 3"])

    def test_later_updates_leave_the_voters_alone(self):
        self.relay("production", "--replace", "10.0.0.3", "10.0.0.4")
        self.answer(has_joined="yes")
        actions = self.deploy("ready ready lost ready")
        self.assertEqual(actions, ["1: install 1", "2: install 2", "4: install 4", "1: nginx"])

    def test_old_node_stays_if_the_new_one_does_not_start(self):
        self.relay("production", "--replace", "10.0.0.3", "10.0.0.4")
        self.answer(failing="4: install 4 --join 1 2 3")
        self.assertNotIn("1: remove 3", self.deploy("ready ready lost stopped", status=1))

    def test_nothing_changes_if_the_old_node_still_runs(self):
        self.relay("production", "--replace", "10.0.0.3", "10.0.0.4")
        self.answer(failing="1: check-lost 3")
        self.assertEqual(self.deploy("ready ready ready stopped", status=1), ["1: check-lost 3"])

    def test_lost_host_on_redis_leaves_nginx_first(self):
        self.generate(3, "--reset", "--redis=redis://10.0.0.9")
        self.relay("production", "--replace", "10.0.0.3", "10.0.0.4")
        self.assertEqual(self.deploy("ready ready lost stopped")[:2], ["1: nginx", "4: install 3 --together"])

    def test_replacement_needs_a_majority(self):
        self.relay("production", "--replace", "10.0.0.3", "10.0.0.4")
        self.assertEqual(self.deploy("unready stopped lost stopped", status=1), [])
        self.assertIn("Losing the majority", self.errors)

    def test_join_restarts_no_voter(self):
        self.relay("production", "--join=10.0.0.4")
        actions = self.deploy("ready ready lost stopped")
        self.assertEqual(actions, ["1: check-lost", "4: install 4 --join 1 2 3", "1: admit 4", "1: nginx"])

    def test_unfinished_join_is_not_taken_for_an_update(self):
        self.relay("production", "--join=10.0.0.4")
        self.answer(voters="1 2 3 4")
        self.deploy("ready ready ready ready", status=1)
        self.assertIn("No node was updated", self.errors)
