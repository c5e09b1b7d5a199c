"""Tests for the ``relay`` entry point and ``relay config``."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import click
import msgspec
import yaml
from click.testing import CliRunner

from relay.cli import main
from relay.cli.config_docs import describe_default, page, sections, unit
from relay.config import Config
from relay.config.loader import load as config_load
from relay.config.quantities import parse_quantity
from relay.core.auth.passwords import parse
from relay.errors import ConfigError, DeadlineExceeded, Denied, RelayError
from relay.test.support.scenarios.config_commands import CommandCase
from relay.util.redaction import MASK


class ConfigCommandTests(CommandCase):
    def test_check_accepts_valid_file(self):
        path = self.file("data: x")
        result = self.run_command("check", path)
        self.assertEqual((result.stdout, result.return_value), (f"{path}: valid\n", 0))

    def test_printed_file_is_utf8_in_an_ascii_locale(self):
        locale = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0", "PYTHONIOENCODING": "ascii"}
        role = {"name": "anonymous", "permissions": [{"uri": "zoë", "allow": {"call": True}}]}
        transport = {"type": "websocket", "endpoint": {"type": "tcp", "port": 8080}}
        router = {"type": "router", "realms": [{"name": "home", "roles": [role]}], "transports": [transport]}
        for *arguments, text in (
            ("show", json.dumps({"queues": [{"pattern": "zoë"}]})),
            ("import", "crossbar", json.dumps({"version": 2, "workers": [router]})),
        ):
            command = [sys.executable, "-m", "relay", "config", *arguments, self.file(text)]
            printed = subprocess.run(command, env=os.environ | locale, capture_output=True, check=True).stdout
            self.assertIn("zoë", printed.decode())

    def test_check_lists_all_problems(self):
        path = self.file("listeners: []\nreactor: epol\n")
        result = self.run_command("check", path)
        self.assertEqual(
            result.stderr.splitlines(),
            [
                f"{path}: listeners: at least one listener is needed",
                f"{path}: reactor: there is no reactor 'epol'; did you mean epoll?",
            ],
        )
        self.assertEqual((result.stdout, result.return_value), ("", 2))

    def test_check_prints_json(self):
        path = self.file("limits: 3")
        result = self.run_command("check", "--json", path)
        self.assertEqual(
            json.loads(result.stdout),
            {"valid": False, "problems": [f"{path}:1: limits: expected a section of settings, got 3"]},
        )
        self.assertEqual(result.return_value, 2)
        self.assertEqual(json.loads(self.run_command("check", "--json", self.file("")).stdout)["valid"], True)

    def test_check_notes_are_not_errors(self):
        path = self.file("direct: {ice_servers: ['turn:a.example', 'turn:b.example']}")
        result = self.run_command("check", path)
        self.assertEqual((result.exit_code, result.stdout), (0, f"{path}: valid\n"))
        self.assertIn(f"{path}: note: direct.ice_servers: turn:a.example is ignored", result.stderr)
        notes = json.loads(self.run_command("check", "--json", path).stdout)["notes"]
        self.assertEqual(len([note for note in notes if "is in use" not in note]), 2)

    def test_check_accepts_that_tokens_replace_anonymous_sessions(self):
        path = self.file(f"auth: {{jwt: [{{algorithms: [HS256], secret: {'s' * 32}, permissions: {{}}}}]}}")
        result = self.run_command("check", path)
        self.assertEqual(result.stdout, f"{path}: valid\n")
        self.assertNotIn("anonymous sessions are refused", result.stderr)

    def shown_limits(self, history):
        path = self.file(f"channels: [{{pattern: chat, history: {history}}}]")
        (rule,) = json.loads(self.run_command("show", "--json", path).stdout)["channels"]
        return [rule["history"][name] for name in ("messages_max", "bytes_max", "age_s_max")]

    def test_durable_history_has_only_the_limits_that_its_rule_names(self):
        for kind in ("durable", "redis"):
            self.assertEqual(self.shown_limits(f"{{kind: {kind}}}"), [0, 0, 0])
            self.assertEqual(self.shown_limits(f"{{kind: {kind}, age_s_max: 30d}}"), [0, 0, 30 * 86_400])

    def test_memory_history_has_default_limits(self):
        self.assertEqual(self.shown_limits("{}"), [1000, 8 << 20, 86_400])
        self.assertEqual(self.shown_limits("{messages_max: 0, bytes_max: 1MiB}"), [0, 1 << 20, 86_400])

    def test_check_takes_the_environment(self):
        result = self.run_command("check", self.file(""), RELAY_REACTOR="epol")
        self.assertIn("there is no reactor 'epol'", result.stderr)

    def test_show_prints_loadable_configuration(self):
        text = "limits: {channels_max: 5}\nauth: {static: [{name: änn, password_scrypt: {env: KEY}}]}\n"
        path = self.file(text)
        for option, name in (("--json", "a.json"), (None, "a.yaml")):
            output = self.run_command("show", *filter(None, [option]), path, RELAY_TIMING__DRAIN_S="3").stdout
            environ = {"RELAY_TIMING__DRAIN_S": "3"}
            self.assertEqual(config_load.read(self.file(output, name), {}), config_load.read(path, environ))
            self.assertIn("änn", output)

    def test_show_prints_defaults_without_file(self):
        self.assertEqual(msgspec.convert(yaml.safe_load(self.run_command("show").stdout), Config), Config())

    def test_show_masks_secrets(self):
        path = self.file(
            "auth: {jwt: [{algorithms: [HS256], secret: hunter2}, {algorithms: [HS256], secret: {file: /a/b}}]}"
        )
        output = self.run_command("show", path).stdout
        self.assertNotIn("hunter2", output)
        issuers = yaml.safe_load(output)["auth"]["jwt"]
        self.assertEqual([issuer["secret"] for issuer in issuers], [MASK, {"file": "/a/b"}])

    def test_show_reports_invalid_configuration(self):
        self.assertIsInstance(self.run_command("show", self.file("limts: 3")).exception, ConfigError)

    def test_schema_describes_settings(self):
        schema = json.loads(self.run_command("schema").stdout)
        self.assertIn("2020-12", schema["$schema"])
        self.assertIn("frame_bytes_max", schema["$defs"]["Limits"]["properties"])

    def test_password_prints_usable_hash(self):
        for options, text in (([], "hunter2\nhunter2\n"), (["--stdin"], "hunter2\r\n")):
            result = self.run_command("password", *options, input=text)
            line = result.stdout.splitlines()[-1]
            self.assertNotIn("hunter2", line)
            password_hash = parse(line)
            self.assertEqual((password_hash.verify("hunter2"), password_hash.verify("hunter3")), (True, False))

    def test_password_in_a_pipe_needs_an_option(self):
        self.assertIn("add --stdin", self.run_command("password", input="hunter2\n").stderr)

    def test_each_device_password_matches_only_its_own_hash(self):
        first, first_hash, second, second_hash = self.run_command("device-password", "--count", "2").stdout.split()
        self.assertTrue(parse(first_hash).verify(first))
        self.assertTrue(parse(second_hash).verify(second))
        self.assertFalse(parse(first_hash).verify(second))

    def test_empty_password_is_rejected(self):
        self.assertIsInstance(self.run_command("password", "--stdin", input="\n").exception, ConfigError)


class DocumentationTests(CommandCase):
    def test_command_prints_the_page(self):
        """``relay config docs`` prints the reference. ``test_reference`` checks the copy in the manual."""
        self.assertEqual(self.run_command("docs").stdout, page())

    def test_page_is_complete(self):
        """Every setting is listed in its own section, and every link points to a heading."""
        text = page()
        _introduction, _common, _notation, *section_texts, _reloading = text.split("\n## ")
        for (_, shape), section_text in zip(sections().values(), section_texts, strict=True):
            for field in shape.fields:
                self.assertRegex(section_text, rf"\n(\| \[?|It also .*)`{field.encode_name}(\[\])?`")
        titles = {line[3:].lower().replace(" ", "-") for line in text.splitlines() if line.startswith("## ")}
        anchors = {
            "".join(character for character in title if character.isalnum() or character in "_-") for title in titles
        }
        links = {part.partition(")")[0] for part in text.split("](#")[1:]}
        self.assertEqual(links - anchors, set())
        self.assertGreater(len(links), 10)

    def test_advanced_settings_are_listed_apart(self):
        store = page().partition("\n## `store`\n")[2].partition("\n## ")[0]
        usual, advanced = store.split("| Advanced setting |")
        self.assertIn("| `kind` |", usual)
        self.assertNotIn("| `trim_rows` |", usual)
        self.assertIn("| `trim_rows` |", advanced)

    def test_numeric_defaults_can_be_copied_into_a_configuration(self):
        for _, shape in sections().values():
            for field in shape.fields:
                if type(field.default) in (int, float):
                    text = describe_default(field).strip("`")
                    self.assertEqual(parse_quantity(field.encode_name, text), field.default, field.name)

    def test_limit_per_session_is_not_a_rate(self):
        self.assertEqual(unit("calls_per_session_max"), "")

    def test_unit_is_derived_from_setting_name(self):
        self.assertEqual(
            [
                unit(name)
                for name in (
                    "drain_s",
                    "deadline_s_max",
                    "slow_operation_ms",
                    "queue_bytes_max",
                    "frames_per_s_max",
                    "connections_per_address_max",
                    "backlog",
                )
            ],
            ["seconds", "seconds", "milliseconds", "bytes", "frames a second", "", ""],
        )


class FrameTests(CommandCase):
    def outcome(self, raised: BaseException | None, returned: object = None) -> tuple[int, str]:
        """Return the exit status and standard error of a command that raises or returns the given value."""
        self.patch(main, "COMMANDS", {})
        runner = CliRunner()

        @click.command("made-up")
        def command():
            if raised is not None:
                raise raised
            return returned

        self.patch(main.cli, "commands", {"made-up": command})
        with runner.isolation() as outputs:
            status = main.run(["made-up"])
            return status, outputs[1].getvalue().decode()

    def test_failures_map_to_exit_statuses(self):
        for error, status, line in (
            (ConfigError("a: b"), 2, "relay: a: b\n"),
            (Denied("no\nway"), 4, "relay: no way\n"),
            (DeadlineExceeded(), 5, "relay: deadline\n"),
            (RelayError("broken"), 1, "relay: broken\n"),
            (FileNotFoundError(2, "No such file", "/a"), 1, "relay: /a: No such file\n"),
            (KeyboardInterrupt(), 130, "\n"),
        ):
            self.assertEqual(self.outcome(error), (status, line))

    def test_command_can_return_exit_status(self):
        self.assertEqual([self.outcome(None, value)[0] for value in (None, 0, 7)], [0, 0, 7])

    def test_unknown_command_is_usage_error(self):
        with CliRunner().isolation() as outputs:
            self.assertEqual(main.run(["confg"]), 2)
            self.assertIn("No such command 'confg'", outputs[1].getvalue().decode())

    def test_help_imports_no_command(self):
        """Listing and completing the commands imports none of them, nor Twisted, msgspec or YAML."""
        script = (
            "import sys\nfrom relay.cli import main\nmain.run(['--help'])\nmain.run(['--help-all'])\n"
            "main.cli.shell_complete(main.click.Context(main.cli), 'co')\n"
            "print(sorted({'twisted', 'msgspec', 'yaml', 'relay.cli.config'} & set(sys.modules)))"
        )
        printed = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout
        self.assertEqual(printed.splitlines()[-1], "[]")
        for name in ("config", "completion"):
            self.assertIn(f"  {name}", printed)

    def test_every_command_is_there(self):
        context = click.Context(main.cli)
        for name in main.cli.list_commands(context):
            command = main.cli.get_command(context, name)
            assert command is not None
            self.assertEqual((command.name, bool(command.help)), (name, True))

    def test_completion_scripts_name_their_variable(self):
        for shell in ("bash", "zsh", "fish"):
            with CliRunner().isolation() as outputs:
                self.assertEqual(main.run(["completion", shell]), 0)
                self.assertIn(f"{main.COMPLETION_VARIABLE}={shell}_complete", outputs[0].getvalue().decode())

    def test_commands_complete_with_help(self):
        completions = main.cli.shell_complete(click.Context(main.cli), "co")
        self.assertEqual(
            [(completion.value, completion.help) for completion in completions],
            [
                ("config", "Check and print configurations."),
                ("completion", "Print a script that completes this command."),
            ],
        )
