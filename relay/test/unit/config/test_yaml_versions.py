"""Tests that the configuration is YAML 1.2, and that a value with another meaning in YAML 1.1 is refused."""

from pathlib import Path

import yaml
from hypothesis import example, given
from hypothesis import strategies as st

from relay.cli.production.project import OVERRIDES_FILE, Project
from relay.cli.tunnels_file import read_tunnels_file
from relay.config.loader.load import central_copy, read, read_listener, read_part, review
from relay.config.loader.parsers import LINES_LISTED_MAX
from relay.config.loader.yaml_versions import FREE_FORM, dump_yaml, load_yaml
from relay.config.types import Sent
from relay.errors import BadBody, ConfigError
from relay.test.support.fixtures.config import ConfigCase

DIFFERENCES = (
    ("17:30", "17:30"),
    ("1:30.5", "1:30.5"),
    ("NO", "NO"),
    ("on", "on"),
    ("01234", 1234),
    ("!!int '010'", 10),
    ("0_10", "0_10"),
    ("089", 89),
    ("0o17", 15),
    ("0b11", "0b11"),
    ("1_000", "1_000"),
    ("1e3", 1000.0),
    ("2026-01-02 03:04:05", "2026-01-02 03:04:05"),
)
"""Scalars that the versions read differently, with their values in YAML 1.2."""
SCALARS = st.text("0123456789_:.+-eExbo", min_size=1, max_size=6)


def plugin_setting(text):
    return f"plugin_settings:\n  shop:\n    a: {text}\n"


class FreeFormTests(ConfigCase):
    def test_difference_is_refused_with_its_line_and_the_remedies(self):
        for text, _ in DIFFERENCES:
            error = self.load_error(plugin_setting(text))
            self.assertRegex(error, ":3: the value in column 8 is ambiguous: .*put it in quotes")
            self.assertIn("%YAML 1.2", error)

    def test_refusal_does_not_quote_the_value(self):
        self.assertNotIn("7654", self.load_error(plugin_setting("07654")))

    def test_declared_version_1_2_settles_it(self):
        for text, value in DIFFERENCES:
            config = self.load(f"%YAML 1.2\n---\n{plugin_setting(text)}")
            self.assertEqual(config.plugin_settings["shop"], {"a": value})

    def test_declared_version_1_1_does_not_settle_it(self):
        self.assertIn(
            ":5: the value in column 8 is ambiguous", self.load_error(f"%YAML 1.1\n---\n{plugin_setting('no')}")
        )

    def test_unambiguous_file_may_declare_version_1_1(self):
        self.assertFalse(self.load("%YAML 1.1\n---\nauth: {anonymous: {enabled: no}}").auth.anonymous.enabled)

    def test_agreement_is_accepted(self):
        for text, value in (("'NO'", "NO"), ("!!str 1e3", "1e3"), ("07", 7), ("0x1F", 31), ("09:30", "09:30")):
            self.assertEqual(self.load(plugin_setting(text)).plugin_settings["shop"], {"a": value})

    def test_date_is_text(self):
        self.assertEqual(self.load(plugin_setting("2026-01-02")).plugin_settings["shop"], {"a": "2026-01-02"})

    def test_nested_value_is_refused(self):
        self.assertIn(":2: the value in column 27", self.load_error("components:\n- extra: {countries: [SE, NO]}"))

    def test_key_is_refused(self):
        self.assertIn(":3: the key in column 9", self.load_error(plugin_setting("{on: 1}")))

    def test_alias_of_a_boolean_setting_is_refused(self):
        error = self.load_error("auth: {allow_anonymous: &open no}\n" + plugin_setting("*open"))
        self.assertIn(":1: the value in column 25 is ambiguous", error)

    def test_merged_value_is_refused(self):
        self.assertIn("is ambiguous", self.load_error("plugin_settings: {<<: [{shop: {a: no}}]}"))

    def test_list_of_values_is_limited(self):
        lines = self.load_error(plugin_setting(f"[{'no, ' * 100}]")).splitlines()
        self.assertEqual(len(lines), LINES_LISTED_MAX + 2)
        self.assertIn("80 more values", lines[-2])

    @given(SCALARS)
    def test_accepted_value_is_that_of_both_versions(self, text):
        try:
            expected = yaml.safe_load(f"[{text}]")
        except yaml.YAMLError, ValueError:
            return
        document = load_yaml(f"[{text}]", FREE_FORM)
        self.assertEqual(document.value != expected, bool(document.ambiguities))


class TypedSettingTests(ConfigCase):
    def test_boolean_may_be_a_word(self):
        for word, value in (("yes", True), ("On", True), ("NO", False), ("off", False)):
            self.assertIs(self.load(f"auth: {{anonymous: {{names: {word}}}}}").auth.anonymous.names, value)

    def test_merged_boolean_may_be_a_word(self):
        self.assertFalse(self.load("auth: {anonymous: {<<: {enabled: no}}}").auth.anonymous.enabled)

    def test_off_may_be_any_word_for_false(self):
        for word in ("off", "no", "false"):
            (listener,) = self.load(f"listeners: [{{address: 80, anonymous: {{access: {word}}}}}]").listeners
            self.assertEqual(listener.anonymous.access, "off")

    def test_number_may_have_any_unambiguous_spelling(self):
        for text in ("1_000", "10_00", "+1_000", "1e3", "0x3_E8", "0b1111101000", "0o1750", "1_000.0", "'01000'"):
            self.assertEqual(self.load(f"timing: {{drain_s: {text}}}").timing.drain_s, 1000, text)

    def test_text_may_look_like_a_number_of_version_1_2(self):
        for text in ("12e4", "089"):
            self.assertEqual(self.load(f"node_name: {text}").node_name, text)

    def test_octal_number_is_refused(self):
        for text in ("030", "0_030"):
            self.assertRegex(self.load_error(f"timing:\n  drain_s: {text}"), ":2: .* octal .* without leading zeros")

    def test_octal_port_is_refused(self):
        self.assertIn("octal", self.load_error("listeners: [{address: 010000}]"))

    def test_number_in_base_60_is_refused(self):
        self.assertRegex(self.load_error("timing:\n  drain_s: 1:30"), ":2: the value in column 12 .* base 60")

    def test_declared_version_makes_a_leading_zero_harmless(self):
        self.assertEqual(self.load("%YAML 1.2\n---\ntiming: {drain_s: 030}").timing.drain_s, 30)

    def test_word_is_refused_where_it_could_be_text_or_a_boolean(self):
        self.assertIn("is ambiguous", self.load_error("auth: {jwt: [{required_claims: {verified: yes}}]}"))

    def test_word_for_false_becomes_no_secret_or_pattern(self):
        for text in ("redis: {address: 'db:1', password: no}", "auth: {anonymous: {permissions: {publish: no}}}"):
            self.assertIn("is ambiguous", self.load_error(text))

    def test_word_for_a_number_is_an_ordinary_error(self):
        self.assertIn("timing.drain_s: expected a number", self.load_error("timing: {drain_s: off}"))


class VariableTests(ConfigCase):
    def test_ambiguous_value_is_refused(self):
        for variable, text in (
            ("RELAY_PLUGIN_SETTINGS__SHOP__COUNTRY", "NO"),
            ("RELAY_PLUGIN_SETTINGS", "{shop: {opens: 17:30}}"),
            ("RELAY_TIMING__DRAIN_S", "030"),
            ("RELAY_LISTENERS__0__MQTT__PAYLOAD_BYTES_MAX", "010"),
        ):
            with self.assertRaisesRegex(ConfigError, f"^{variable}: the value in column .* is ambiguous"):
                read(None, {variable: text})

    def test_quotes_settle_it(self):
        config = read(None, {"RELAY_PLUGIN_SETTINGS__SHOP__COUNTRY": "'NO'"})
        self.assertEqual(config.plugin_settings, {"shop": {"country": "NO"}})

    def test_text_setting_takes_the_variable_as_it_is(self):
        for text in ("030", "17:30", "no", "089", "a: no"):
            self.assertEqual(read(None, {"RELAY_NODE_NAME": text}).node_name, text)

    def test_type_settles_a_word_and_a_number(self):
        config = read(None, {"RELAY_AUTH__ANONYMOUS__ENABLED": "no", "RELAY_LIMITS__CHANNELS_MAX": "1_000"})
        self.assertEqual((config.auth.anonymous.enabled, config.limits.channels_max), (False, 1000))


class OtherTextTests(ConfigCase):
    def test_registrys_copy_is_refused(self):
        data = self.mktemp()
        copy = Path(central_copy(data, "relay.yaml"))
        copy.parent.mkdir(parents=True)
        copy.write_text(plugin_setting("no"), "utf-8")
        file = self.file(dump_yaml({"data": data, "registry": {"config_key": "relay.yaml"}}))
        with self.assertRaisesRegex(ConfigError, "config.yaml:3: .* is ambiguous"):
            read(file, {})

    def test_sent_configuration_is_refused(self):
        with self.assertRaisesRegex(ConfigError, "configuration:3: .* is ambiguous"):
            review(None, {}, Sent(plugin_setting("no"), "yaml"))

    def test_listener_is_refused(self):
        with self.assertRaisesRegex(BadBody, "settings: line 2: .* octal"):
            read_listener("a", "address: 80\nmqtt: {in_flight_max: 020}", {})

    def test_listener_may_have_a_word_for_a_boolean(self):
        self.assertFalse(read_listener("a", "{address: 80, websocket: {native: no}}", {}).websocket.native)

    def test_proxy_table_is_refused(self):
        with self.assertRaisesRegex(BadBody, "table: line 1: .* is ambiguous"):
            read_part("{pools: [{name: no}]}", "table", "", "proxy")

    def test_tunnels_file_is_refused(self):
        with self.assertRaisesRegex(ConfigError, ":2: .* octal"):
            read_tunnels_file(self.file("expose:\n- target: 010000"))

    def project(self, overrides):
        file = Path(self.file("log: {level: info}"))
        overrides_file = file.parent / OVERRIDES_FILE
        overrides_file.parent.mkdir()
        overrides_file.write_text(f"set:\n  {overrides}", "utf-8")
        return Project(file)

    def test_override_for_production_is_refused(self):
        with self.assertRaisesRegex(ConfigError, ":2: .* octal"):
            self.project("timing.drain_s: 030")

    def test_override_for_production_may_have_a_word_for_a_boolean(self):
        self.assertIs(self.project("auth.anonymous.enabled: no").settings["auth"]["anonymous"]["enabled"], False)


class DumpTests(ConfigCase):
    @given(SCALARS)
    @example("no")
    @example("1e3")
    @example("089")
    def test_text_stays_text_in_both_versions(self, text):
        dumped = dump_yaml({text: text})
        document = load_yaml(dumped, FREE_FORM)
        self.assertEqual((document.value, document.ambiguities), ({text: text}, []))
        self.assertEqual(yaml.safe_load(dumped), {text: text})
