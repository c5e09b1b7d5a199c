"""Tests that settings accept the forms that people commonly type, and that likely errors produce helpful messages."""

from __future__ import annotations

import click

from relay.cli.config_check import examine, find_conflicts
from relay.cli.param_types import FiniteRange
from relay.config.loader.load import read, read_listener
from relay.config.quantities import parse_quantity
from relay.test.support.fixtures.config import ConfigCase


class CoercionTests(ConfigCase):
    def test_quantities_with_units_are_parsed(self):
        for name, text, number in (
            ("drain_s", "2m", 120),
            ("drain_s", "1h 30min", 5400),
            ("drain_s", "250ms", 0.25),
            ("ttl_ms", "1.1s", 1100),
            ("frame_bytes_max", "1MB", 2**20),
            ("bytes_per_s_max", "64 KiB", 65_536),
            ("buffer_bytes_max", "1.2GB", 1_288_490_189),
            ("buffer_bytes_max", "0.0001KB", 1),
            ("channels_max", "1e3", 1000),
            ("frames_per_s_max", "2m", None),
            ("drain_s", "2M", None),
            ("drain_s", "1m30", None),
            ("a_s", "", None),
            ("drain_s", "1MB", None),
            ("channels_max", "1,000", None),
            ("channels_max", "1 000", None),
        ):
            self.assertEqual(parse_quantity(name, text), number, (name, text))

    def test_files_and_variables_agree(self):
        strict = self.load(
            "timing: {drain_s: 120}\nlimits: {frame_bytes_max: 1048576, channels_max: 200}\nlog: {level: warn}\n"
            "auth: {allow_anonymous: true}\nredis: {address: 'tcp:db:6379'}\n"
            "listeners: [{address: 'tcp:80:interface=127.0.0.1', protocols: [mqtt], http: {metrics: 'off'}}]"
        )
        typed = self.load(
            "timing: {drain_s: 2m}\nlimits: {frame_bytes_max: 1MB, channels_max: '200'}\nlog: {level: WARNING}\n"
            "auth: {allow_anonymous: 'yes'}\nredis: {address: 'db:6379'}\n"
            "listeners: [{address: '127.0.0.1:80', protocols: mqtt, http: {metrics: off}}]"
        )
        variables = {
            "TIMING__DRAIN_S": "2m",
            "LIMITS": "{frame_bytes_max: 1MB, channels_max: '200'}",
            "LOG__LEVEL": "WARN",
            "AUTH__ALLOW_ANONYMOUS": "1",
            "REDIS__ADDRESS": "db:6379",
            "LISTENERS": "[{address: 'localhost:80'}]",
            "LISTENERS__0__PROTOCOLS": "mqtt",
            "LISTENERS__0__HTTP__METRICS": "off",
        }

        self.assertEqual(typed, strict)
        self.assertEqual(read(None, {f"RELAY_{name}": value for name, value in variables.items()}), strict)

    def test_flags_take_units(self):
        self.assertEqual(FiniteRange(0).convert("2m", click.Option(["--timeout", "timeout_s"]), None), 120)

    def test_address_shorthands_are_expanded(self):
        for settings, address in (
            ({"address": 8080}, "tcp:8080"),
            ({"address": "[::1]:80"}, r"tcp6:80:interface=\:\:1"),
            ({"address": "tcp:localhost:80"}, "tcp:80:interface=127.0.0.1"),
            ({"address": "unix:80"}, "unix:80"),
            ({"address": ":80", "transport": "udp"}, "udp:0.0.0.0:80"),
            ({"address": "tcp:80:50"}, "tcp:80:50"),
            ({"address": "https://127.0.0.1:80"}, "https://127.0.0.1:80"),
        ):
            self.assertEqual(read_listener("a", settings, {}).address, address)

    def test_value_out_of_range_is_quoted_as_written(self):
        self.assertIn('got "1B"', self.load_error("limits: {frame_bytes_max: 1B}"))

    def test_show_reports_an_invalid_address(self):
        self.assertIn("listeners[0].address", find_conflicts(self.file("listeners: [{address: nowhere}]"), {})[0])

    def test_guessed_name_lists_the_sections_settings(self):
        self.assertIn("the settings of redis are address, ", self.load_error("redis: {url: x}"))

    def test_misspelling_is_corrected_even_if_other_sections_have_that_name(self):
        self.assertIn("did you mean keys?", self.load_error("api: {key: x}"))

    def test_singular_is_corrected_even_if_one_other_section_has_that_name(self):
        self.assertIn("did you mean cookies?", self.load_error("auth: {http: [{url: 'http://a', cookie: [x]}]}"))

    def test_guess_that_another_section_has_lists_the_sections_settings_first(self):
        error = self.load_error("channels: [{pattern: x, history: {size: 1}}]")
        self.assertRegex(error, r"settings of channels\[0\].history are kind, messages_max, .* belongs to cluster")

    def test_misplaced_listener_setting_has_one_home(self):
        error = self.load_error("listeners: [{address: 'tcp:1', native: false}]")
        self.assertTrue(error.endswith("it belongs to listeners[].websocket"), error)


class InvisibleCharacterTests(ConfigCase):
    def test_line_and_cause_are_named(self):
        for name, text, expected in (
            ("a.yaml", "# a\u00a0b\ndata:\u00a0x\n\nlog: {}\n", ":2: column 6 has an invisible character (U+00A0"),
            ("a.yaml", "log:\n\u00a0\u00a0level: info\n", ":2: column 1 has an invisible character (U+00A0"),
            ("a.yaml", "log: {}\ndata\u200b: x\n", ":2: column 5 has an invisible character (U+200B"),
            ("a.json", '{\n"data\u200b": "x"}', ":2: column 6 has an invisible character (U+200B"),
            ("a.toml", "data\u00a0= 'x'", ":1: column 5 has an invisible character (U+00A0"),
            ("a.yaml", "log: {level: info\u200b}", r'got "info\u200b"'),
        ):
            self.assertIn(expected, examine(self.file(text, name), {})[0][0])

    def test_list_that_has_become_one_pattern_is_refused(self):
        error = self.load_error("auth:\n  anonymous:\n    permissions:\n      publish:\n        -\u00a0a.**\n")
        self.assertIn(":5: column 10 has an invisible character", error)

    def test_values_are_kept(self):
        self.assertEqual(self.load('data: "a\u00a0b"  # \u200b\n').data, "a\u00a0b")


class WarningTests(ConfigCase):
    def notes(self, text):
        errors, notes = examine(self.file(text), {})
        self.assertEqual(errors, [])
        return [note for note in notes if "in use" not in note]

    def test_likely_errors_produce_notes(self):
        for text, expected in (
            ("# nothing\n", "the file has no settings"),
            ("channels:\n- pattern: a\n  history:\n", "line 3: channels[0].history has no value"),
            ("channels: [{pattern: a\u200b}]", "line 1: column 23 has an invisible character"),
            *((f"channels: [{{pattern: 'chat{suffix}'}}]", "`chat.**`?") for suffix in (".>", ".#", ":*", "*", "/#")),
            ("auth: {anonymous: {permissions: {publish: [a/+/b]}}}", "publish[0]: `a/+/b` is taken literally"),
        ):
            (note,) = self.notes(text)
            self.assertIn(expected, note)

    def secret_notes(self, secret):
        file = self.file("redis: {address: 'db:1', password: {env: PASSWORD}}")
        errors, notes = examine(file, {"PASSWORD": secret})
        self.assertEqual(errors, [])
        return [note for note in notes if note.startswith("redis.password")]

    def test_secret_with_stray_characters_produces_a_note(self):
        for secret in ("hunter2 ", " hunter2", "hunter2\n", "hunter2\u00a0", "hunter2\u200b!"):
            (note,) = self.secret_notes(secret)
            self.assertNotIn("hunter2", note)

    def test_passphrase_and_key_are_quiet(self):
        for secret in ("correct horse", "-----BEGIN KEY-----\nabc\n-----END KEY-----\n"):
            self.assertEqual(self.secret_notes(secret), [])

    def test_deliberate_forms_are_quiet(self):
        text = "limits:\nchannels: [{pattern: 'a.*.**', history: null}, {pattern: 'a.#ann'}, {pattern: '**'}]"
        self.assertEqual(self.notes(text), [])
