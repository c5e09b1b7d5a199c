"""Tests for loading the configuration: files, environment, secrets, error messages and changes."""

from __future__ import annotations

import json
import os
from pathlib import Path

import msgspec
import yaml
from hypothesis import example, given
from hypothesis import strategies as st

from relay.cli.config import to_plain_data
from relay.config import Config, Limits, Listener, Log, Slow, Timing, Tls, WebSocket
from relay.config.auth import EVERYTHING, Anonymous, Auth, Jwt, Permit, StaticUser
from relay.config.loader import load as config_load
from relay.config.loader.yaml_versions import dump_yaml
from relay.config.types import SecretRef
from relay.core.permissions import ACTIONS
from relay.dialects.registry import protocols
from relay.errors import ConfigError
from relay.node.checks.config import check
from relay.test.support.fixtures.config import PROPERTY, ConfigCase, configs
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.util.redaction import MASK


class FileTests(ConfigCase):
    def test_formats_agree(self):
        expected = Config(limits=Limits(frame_bytes_max=2048), addresses=("a", "b"))
        for name, text in (
            ("relay.yaml", "limits: {frame_bytes_max: 2048}\naddresses:\n- a\n- b\n"),
            ("relay.YML", "{limits: {frame_bytes_max: 2048}, addresses: [a, b]}"),
            ("relay.json", '{"limits": {"frame_bytes_max": 2048}, "addresses": ["a", "b"]}'),
            ("relay.toml", 'addresses = ["a", "b"]\n[limits]\nframe_bytes_max = 2048\n'),
        ):
            self.assertEqual(self.load(text, name), expected, name)

    def test_empty_file_gives_defaults(self):
        for name in ("a.yaml", "a.json", "a.toml"):
            self.assertEqual(self.load("", name), Config())
        self.assertEqual(self.load("# nothing\n---\n"), Config())
        self.assertEqual(config_load.load(None, {}), Config())

    def test_empty_section_has_defaults(self):
        self.assertEqual(self.load("limits:\nauth:\n  anonymous:\n"), Config())

    def test_byte_order_mark_is_ignored(self):
        self.assertEqual(self.load(b"\xef\xbb\xbfdata: x\n").data, "x")

    def test_unreadable_file_gives_clear_error(self):
        missing = str(Path(self.mktemp()) / "relay.yaml")
        error = self.assertRaises(ConfigError, config_load.load, missing, {})
        self.assertEqual(str(error), f"{missing}: No such file or directory; create it with: relay init {missing}")

        directory = Path(self.mktemp() + ".yaml")
        directory.mkdir()
        error = self.assertRaises(ConfigError, config_load.load, str(directory), {})
        self.assertEqual(str(error), f"{directory}: Is a directory")

        self.assertEqual(self.load_error(b"data: \xff\n"), "FILE: not UTF-8 (byte 6, line 1); save the file as UTF-8")
        error = self.assertRaises(ConfigError, config_load.load, "a\0.yaml", {})
        self.assertIn("null byte", str(error))

    def test_extension_must_identify_format(self):
        self.assertEqual(
            self.load_error("", "relay.conf"), "FILE: a name that ends in .yaml, .yml, .json, .toml, .xml is expected"
        )

    def test_oversized_file_is_rejected(self):
        self.assertEqual(self.load_error("#" * (4 * 1024 * 1024 + 1)), "FILE: the file has more than 4194304 bytes")

    def test_syntax_error_names_its_line(self):
        self.assertEqual(
            self.load_error("a: 1\nb: [\n"),
            "FILE:3: while parsing a flow node, expected the node content, but found '<stream end>'",
        )
        self.assertEqual(self.load_error('{\n"a" 1}', "a.json"), "FILE:2: Expecting ':' delimiter")
        self.assertEqual(self.load_error("a = 1\na = = 2", "a.toml"), "FILE: Invalid value (at line 2, column 5)")
        self.assertEqual(
            self.load_error("a: 1\n--- {}\n"),
            "FILE:2: expected a single document in the stream, but found another document",
        )
        self.assertIn("invisible character (U+0001, control character)", self.load_error("a: \1"))

    def test_duplicate_key_is_rejected(self):
        self.assertEqual(
            self.load_error("limits:\n  frame_bytes_max: 2048\n  frame_bytes_max: 4096\n"),
            "FILE:3: frame_bytes_max is given twice, first in line 2",
        )
        self.assertEqual(
            self.load_error('{"log": {"level": "info", "level": "warn"}}', "a.json"), "FILE: level is given twice"
        )
        self.assertIn("Cannot overwrite a value", self.load_error("data = 'a'\ndata = 'b'\n", "a.toml"))

    def test_yaml_merge_is_not_a_duplicate_key(self):
        loaded = self.load(
            "slow: &slow {policy: latest, stalled_s_max: 3}\nlisteners:\n- address: unix:a\n"
            "  slow: {<<: *slow, policy: disconnect}\n"
        )
        self.assertEqual(loaded.listeners[0].slow, Slow(policy="disconnect", stalled_s_max=3))

    def test_unrepresentable_values_give_clear_errors(self):
        self.assertRegex(
            self.load_error("data: !!timestamp 2020-99-99"), r"^FILE: month must be in 1\.\.12(, not 99)?$"
        )
        self.assertIn("FILE: Exceeds the limit", self.load_error(f"data: {'9' * 5000}"))
        self.assertEqual(
            self.load_error("data: " + "[" * 5000), "FILE: nested too deeply (line 1); at most 100 levels are allowed"
        )
        self.assertIn("FILE", self.load_error("data: &a [*a]"))

    @given(st.text() | st.binary().map(lambda data: data.decode("latin-1")))
    @PROPERTY
    def test_any_text_loads_or_gives_clear_error(self, text):
        for name in ("a.yaml", "a.json", "a.toml"):
            path = self.file(text.encode("utf-8", "replace"), name)
            try:
                config_load.load(path, {})
            except ConfigError as error:
                self.assertTrue(str(error).startswith(path), error)


class SentenceTests(ConfigCase):
    """Error messages give the file, line, setting, expected value and nearest valid name."""

    def test_unknown_name_suggests_nearest(self):
        self.assertEqual(
            self.load_error("data: x\nlimits:\n  frame_byte_max: 3\n"),
            "FILE:3: limits.frame_byte_max: there is no such setting; did you mean frame_bytes_max?",
        )
        self.assertEqual(self.load_error("limts: {}"), "FILE:1: limts: there is no such setting; did you mean limits?")
        self.assertEqual(
            self.load_error('{"timing": {"drain-s": 1}}', "a.json"),
            "FILE: timing.drain-s: there is no such setting; did you mean drain_s?",
        )

    def test_other_systems_limit_on_retries_suggests_the_setting_with_that_meaning(self):
        for name in ("max_retries", "maxRetries", "retries", "retry_limit", "attempts", "attempts_max", "max-tries"):
            self.assertIn("set deliveries_max", self.load_error(f"queues: [{{pattern: mails, {name}: 3}}]"))

    def test_unknown_name_without_a_near_one(self):
        """The valid names are listed instead of a suggestion."""
        self.assertEqual(
            self.load_error("slow: {xyzzy: 1}"),
            "FILE:1: slow.xyzzy: there is no such setting; "
            "the valid names are burst_bytes_max, policy, queue_bytes_max, stalled_s_max",
        )

    def test_wrong_type_names_expected_type(self):
        for text, expected in (
            (
                "limits: {frame_bytes_max: x}",
                'limits.frame_bytes_max: expected a whole number of at least 1024 and at most 2147483647, got "x"',
            ),
            ("limits: {channels_max: 1.5}", "limits.channels_max: expected a whole number above 0, got 1.5"),
            ("limits: {channels_max: true}", "limits.channels_max: expected a whole number above 0, got true"),
            (
                "timing: {drain_s: soon}",
                'timing.drain_s: expected a number of at least 0 and at most 31622400 or null, got "soon"',
            ),
            ("auth: {allow_anonymous: 2}", "auth.allow_anonymous: expected true or false, got 2"),
            ("data: 5", "data: expected text that is not empty, got 5; write `data: '5'`"),
            ("data: !!timestamp 2020-01-01", 'data: expected text that is not empty, got "2020-01-01"'),
            ("addresses: a, b", 'addresses: expected a list, got "a, b"; write `addresses: [a, b]`'),
            (
                "due_cluster: {role: gate, address: a, peers: [{id: a, address: a, routes: [1, '60s', '61']}]}",
                "due_cluster.peers[0].routes[1]: expected a whole number of at least -2147483648 and at most "
                '2147483647, got "60s"',
            ),
            ("limits: 5", "limits: expected a section of settings, got 5"),
            ("listeners: [{address: a, tls: 5}]", "listeners[0].tls: expected a section of settings or null, got 5"),
            ("listeners:", "listeners: expected a list, got null"),
            ("log: {levels: [a]}", 'log.levels: expected a section of settings, got ["a"]'),
        ):
            self.assertEqual(self.load_error(text), f"FILE:1: {expected}")

    def test_top_level_must_be_a_mapping(self):
        self.assertEqual(self.load_error("[1, 2]"), "FILE: expected a section of settings, got [1, 2]")
        self.assertEqual(self.load_error("relay"), 'FILE: expected a section of settings, got "relay"')

    def test_out_of_range_number_names_bounds(self):
        self.assertEqual(
            self.load_error("limits:\n  frame_bytes_max: 5"),
            "FILE:2: limits.frame_bytes_max: expected a whole number of at least 1024 and at most 2147483647, got 5",
        )
        self.assertEqual(
            self.load_error("timing: {heartbeat_s: 0}"),
            "FILE:1: timing.heartbeat_s: expected a number above 0 and at most 31622400, got 0",
        )
        self.assertEqual(
            self.load_error("listeners: [{address: ''}]"),
            'FILE:1: listeners[0].address: expected text that is not empty, got ""',
        )
        self.assertEqual(
            self.load_error("listeners: [{address: a, protocols: []}]"),
            "FILE:1: listeners[0].protocols: expected a list with at least one entry, got []",
        )
        self.assertEqual(
            self.load_error("listeners: [{address: a, websocket: {path: ws}}]"),
            'FILE:1: listeners[0].websocket.path: expected text that matches ^/[^?#\\s]*$, got "ws"',
        )
        self.assertIn("expected text of 1 to 255 characters", self.load_error(f"channels: [{{pattern: {'x' * 256}}}]"))

    def test_wrong_choice_suggests_nearest(self):
        self.assertEqual(
            self.load_error("listeners:\n- address: a\n  protocols:\n  - relay\n  - websockets\n"),
            f'FILE:5: listeners[0].protocols[1]: expected one of {", ".join(sorted(protocols()))}, got "websockets"; '
            "did you mean websocket?",
        )
        self.assertEqual(
            self.load_error("log: {levels: {a: info, b: debgu}}"),
            'FILE:1: log.levels.b: expected one of critical, debug, error, info, warn, got "debgu"; did you mean '
            "debug?",
        )
        self.assertEqual(
            self.load_error("slow: {policy: 5}"),
            "FILE:1: slow.policy: expected one of disconnect, drop_oldest, latest, got 5",
        )

    def test_missing_required_setting_is_reported(self):
        self.assertEqual(self.load_error("listeners:\n- name: web\n"), "FILE:2: listeners[0]: address is missing")
        self.assertEqual(
            self.load_error('{"auth": {"jwt": [{}]}}', "a.json"), "FILE: auth.jwt[0]: algorithms is missing"
        )

    def test_names_that_are_no_text(self):
        """YAML allows keys that are numbers or Booleans, but setting names must be strings."""
        self.assertEqual(self.load_error("1: 2"), "FILE: the name of a setting must be text, got 1; put it in quotes")
        self.assertEqual(
            self.load_error("log: {levels: {1: info}}"),
            "FILE:1: log.levels: the name of a setting must be text, got 1; put it in quotes",
        )
        self.assertEqual(
            self.load_error("limits: {true: 1}"),
            "FILE:1: limits: the name of a setting must be text, got true; put it in quotes",
        )

    def test_long_values_are_cut(self):
        self.assertLess(len(self.load_error(f"timing: {{drain_s: {'x' * 3000}}}")), 200)

    def test_secrets_are_not_shown(self):
        for text in (
            "auth: {static: [{name: ann, password_scrypt: 123456789}]}",
            "auth: {static: [{name: ann, password_scrypt: [hunter2]}]}",
            "auth: {static: [{name: ann, password_scrypt: hunter2, realm: 5}]}",
        ):
            message = self.load_error(text)
            self.assertNotIn("hunter2", message)
            self.assertNotIn("123456789", message)
        self.assertEqual(
            self.load_error("auth: {static: [{name: ann, password_scrypt: 5}]}"),
            "FILE:1: auth.static[0].password_scrypt: expected text, {file: PATH} or {env: NAME}",
        )


class SecretTests(ConfigCase):
    def config(self, secret):
        return f"auth: {{jwt: [{{algorithms: [HS256], secret: {secret}}}]}}"

    def secret(self, text, **environ):
        return self.load(self.config(text), **environ).auth.jwt[0].secret

    def test_secret_comes_from_text_file_or_variable(self):
        path = self.file("from a file\r\n\n", "key")
        self.assertEqual(self.secret("in place"), "in place")
        self.assertEqual(self.secret(f"{{file: {path}}}"), "from a file")
        self.assertEqual(self.secret("{env: KEY}", KEY="from a variable"), "from a variable")

    def test_missing_secret_names_its_path(self):
        empty = self.file("\n", "key")
        for text, expected in (
            ("{env: KEY}", "the variable KEY is not set"),
            ("{file: /nosuch/key}", "/nosuch/key: No such file or directory"),
            (f"{{file: {empty}}}", f"{empty}: the file is empty"),
            ("{}", "give either file or env"),
            ("{env: A, file: b}", "give either file or env"),
        ):
            self.assertEqual(self.load_error(self.config(text)), f"FILE: auth.jwt[0].secret: {expected}")

    def test_printed_configuration_omits_secrets(self):
        self.assertNotIn("hunter2", repr(self.load(self.config("hunter2"))))

    def test_secrets_are_masked_for_display(self):
        shown = config_load.mask_secrets(config_load.read(self.file(self.config("hunter2")), {}))
        self.assertEqual(shown.auth.jwt[0].secret, MASK)

        shown = config_load.mask_secrets(config_load.read(self.file(self.config("{env: KEY}")), {}))
        self.assertEqual(shown.auth.jwt[0].secret, SecretRef(env="KEY"))

    def test_optional_secret_may_be_absent(self):
        self.assertIsNone(self.load("auth: {jwt: [{algorithms: [RS256]}]}").auth.jwt[0].secret)


class PropertyTests(ConfigCase):
    @given(configs())
    @example(Config(plugin_settings={"soft\xadhyphen": {}}))
    @PROPERTY
    def test_any_config_round_trips_through_yaml(self, config):
        self.assertEqual(config_load.read(self.file(dump_yaml(to_plain_data(config))), {}), config)

    @given(configs())
    @PROPERTY
    def test_any_config_round_trips_through_json(self, config):
        self.assertEqual(config_load.read(self.file(json.dumps(to_plain_data(config)), "a.json"), {}), config)

    @given(configs())
    @PROPERTY
    def test_any_config_round_trips_through_environment(self, config):
        environ = {
            f"RELAY_{name.upper()}": value if isinstance(value, str) else json.dumps(value)
            for name, value in to_plain_data(config).items()
        }
        self.assertEqual(config_load.read(None, environ), config)

    @given(configs(), configs())
    @PROPERTY
    def test_differences_match_changed_settings(self, old, new):
        live, restart = config_load.differences(old, new)
        names = [listener.name or listener.address for config in (old, new) for listener in config.listeners]
        if len(set(names)) == len(names):
            self.assertEqual(bool(live or restart), old != new)
        self.assertEqual(set(live) & set(restart), set())
        self.assertEqual(config_load.differences(old, old), ([], []))


class ExampleTests(ConfigCase):
    def test_example_is_valid_and_mostly_non_default(self):
        path = EXAMPLES / "relay.yaml"
        require("checkout")
        loaded = config_load.load(str(path), {"RELAY_EXAMPLE_TOKEN_KEY": os.urandom(32).hex()})
        check(loaded)
        written = yaml.safe_load(path.read_text("utf-8"))
        self.assertEqual([name for name in written if getattr(loaded, name) == getattr(Config(), name)], ["data"])


class DifferenceTests(ConfigCase):
    def changed(self, old, new):
        return config_load.differences(old, new)

    def test_reloadable_settings_change_live(self):
        new = Config(
            limits=Limits(channels_max=3, frame_bytes_max=2048),
            timing=Timing(drain_s=1),
            log=Log(level="debug"),
            slow=Slow(policy="latest"),
            auth=Auth(anonymous=Anonymous(permissions=Permit(publish=("a",)))),
        )
        live, restart = self.changed(Config(auth=Auth(anonymous=Anonymous(permissions=EVERYTHING))), new)
        permissions = [f"auth.anonymous.permissions.{name}" for name in {*ACTIONS, "enqueue"} - {"bind"}]
        self.assertEqual(
            sorted(set(live) - set(permissions)),
            ["limits.channels_max", "limits.frame_bytes_max", "log.level", "slow.policy", "timing.drain_s"],
        )
        self.assertEqual((set(permissions) - set(live), restart), (set(), []))

    def test_some_settings_need_restart(self):
        new = Config(data="x", reactor="epoll", log=Log(format="json", level="warn"), auth=Auth(scrypt_threads_max=5))
        self.assertEqual(
            self.changed(Config(), new),
            (["log.level"], ["data", "reactor", "auth.scrypt_threads_max", "log.format"]),
        )

    def test_listeners_are_compared_by_name(self):
        tls = Tls(certificate="c", key="k")
        old = Config(listeners=(Listener(name="a", address="unix:a"), Listener(address="unix:b", tls=tls)))
        new = Config(
            listeners=(
                Listener(address="unix:b", tls=msgspec.structs.replace(tls, key="other")),
                Listener(name="c", address="unix:a"),
            )
        )
        self.assertEqual(
            self.changed(old, new),
            (["listeners.a (removed)", "listeners.unix:b.tls.key", "listeners.c (added)"], []),
        )

    def test_new_address_replaces_listener_without_restart(self):
        old = Config(listeners=(Listener(name="a", address="unix:a"),))
        new = Config(listeners=(Listener(name="a", address="unix:b", websocket=WebSocket(path="/x")),))
        self.assertEqual(self.changed(old, new), (["listeners.a.address", "listeners.a.websocket.path"], []))

    def test_secrets_are_not_named(self):
        """A changed secret is reported as a difference without its value."""
        old, new = (
            Config(
                auth=Auth(
                    jwt=(Jwt(algorithms=("HS256",), secret=secret),),
                    static=(StaticUser(name="ann", password_scrypt=secret),),
                )
            )
            for secret in ("hunter1", "hunter2")
        )
        self.assertEqual(self.changed(old, new), (["auth.static", "auth.jwt"], []))
