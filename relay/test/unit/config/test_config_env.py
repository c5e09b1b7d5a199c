"""Tests for settings from ``RELAY_…`` environment variables, and their error messages."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from relay.config import Config, Limits, Listener, Log, Timing
from relay.config.auth import Auth
from relay.config.loader import load as config_load
from relay.errors import ConfigError
from relay.test.support.fixtures.config import PROPERTY, ConfigCase


class EnvironmentTests(ConfigCase):
    def test_variable_overrides_file(self):
        loaded = self.load("limits: {frame_bytes_max: 2048, channels_max: 5}", RELAY_LIMITS__FRAME_BYTES_MAX="4096")
        self.assertEqual(loaded.limits, Limits(frame_bytes_max=4096, channels_max=5))

    def test_variables_work_without_file(self):
        self.assertEqual(config_load.load(None, {"RELAY_TIMING__DRAIN_S": "2.5"}), Config(timing=Timing(drain_s=2.5)))

    def test_values_are_parsed_as_yaml_except_text(self):
        environ = {
            "RELAY_AUTH__ALLOW_ANONYMOUS": "true",
            "RELAY_DATA": "2020",
            "RELAY_REACTOR": "*epoll",
            "RELAY_ADDRESSES": '["a", "b"]',
            "RELAY_LOG": "{level: warn, levels: {relay: debug}}",
            "RELAY_LOG__FORMAT": "json",
        }
        self.assertEqual(
            config_load.load(None, environ),
            Config(
                auth=Auth(allow_anonymous=True),
                data="2020",
                reactor="*epoll",
                addresses=("a", "b"),
                log=Log(level="warn", levels={"relay": "debug"}, format="json"),
            ),
        )

    def test_null_clears_optional_setting(self):
        text = "listeners: [{address: a, tls: {certificate: c, key: k}}]\nchannels: [{pattern: a, slow: latest}]"
        loaded = self.load(text, RELAY_LISTENERS__0__TLS="null", RELAY_CHANNELS__0__SLOW="null")
        self.assertEqual((loaded.listeners[0].tls, loaded.channels[0].slow), (None, None))

    def test_numbers_address_list_entries(self):
        """The index after the last entry appends a new one."""
        loaded = self.load(
            "listeners: [{address: a}]",
            RELAY_LISTENERS__0__NAME="first",
            RELAY_LISTENERS__1__ADDRESS="b",
            RELAY_LISTENERS__1__PROTOCOLS__0="http",
            RELAY_LISTENERS__0__PROTOCOLS__1="http",
        )
        self.assertEqual(
            loaded.listeners,
            (
                Listener(name="first", address="a", protocols=("relay", "http")),
                Listener(address="b", protocols=("http",)),
            ),
        )

    def test_list_entries_are_ordered_numerically(self):
        loaded = config_load.load(None, {f"RELAY_ADDRESSES__{number}": f"a{number}" for number in (10, 9, *range(9))})
        self.assertEqual(loaded.addresses, tuple(f"a{number}" for number in range(11)))

    def test_variable_overrides_default(self):
        loaded = config_load.load(
            None, {"RELAY_AUTH__ANONYMOUS__PERMISSIONS__PUBLISH": "[a]", "RELAY_LISTENERS__1__NAME": "x"}
        )
        permissions = loaded.auth.anonymous.permissions
        self.assertEqual((permissions.publish, permissions.call), (("a",), ()))
        self.assertEqual([listener.name for listener in loaded.listeners], ["web", "x"])

    def test_empty_section_in_the_file(self):
        """A variable can fill in a section that is empty in the file."""
        self.assertEqual(self.load("limits:\n", RELAY_LIMITS__CHANNELS_MAX="5").limits, Limits(channels_max=5))

    def test_secret_from_variable_overrides_file(self):
        text = "auth: {static: [{name: ann, password_scrypt: old}]}"
        for environ in (
            {"RELAY_AUTH__STATIC__0__PASSWORD_SCRYPT": "new"},
            {"RELAY_AUTH__STATIC__0__PASSWORD_SCRYPT": "{env: KEY}", "KEY": "new"},
            {"RELAY_AUTH__STATIC__0__PASSWORD_SCRYPT__ENV": "KEY", "KEY": "new"},
        ):
            self.assertEqual(self.load(text, **environ).auth.static[0].password_scrypt, "new")

    def test_foreign_variables_are_ignored(self):
        environ = {"RELAY_PORT": "tcp://10.0.0.1:80", "RELAY_URL": "x", "RELAY_TEST_JOBS": "3", "RELAYX__Y": "1"}
        self.assertEqual(config_load.load(None, environ), Config())

    def test_unknown_variable_suggests_nearest(self):
        self.assertEqual(
            self.environment_error(RELAY_LIMITS__FRAME_BYTE_MAX="5"),
            "RELAY_LIMITS__FRAME_BYTE_MAX: limits.frame_byte_max: there is no such setting; did you mean "
            "frame_bytes_max?",
        )
        self.assertEqual(
            self.environment_error(RELAY_LIMTS__X="5"),
            "RELAY_LIMTS__X: limts: there is no such setting; did you mean limits?",
        )

    def test_wrong_value_names_its_variable(self):
        self.assertEqual(
            self.load_error("limits: {channels_max: 3}", RELAY_LIMITS__CHANNELS_MAX="none"),
            'RELAY_LIMITS__CHANNELS_MAX: limits.channels_max: expected a whole number above 0, got "none"',
        )
        self.assertEqual(
            self.environment_error(RELAY_LISTENERS__2__NAME="x"),
            "RELAY_LISTENERS__2__NAME: listeners[2]: address is missing",
        )

    def test_path_into_scalar_or_past_list_is_rejected(self):
        self.assertEqual(
            self.environment_error(RELAY_DATA__X="5"),
            "RELAY_DATA__X: data is text that is not empty: there is nothing in it to set",
        )
        self.assertEqual(
            self.environment_error(RELAY_LISTENERS__3__NAME="5"),
            "RELAY_LISTENERS__3__NAME: listeners is a list of 2: expected a number from 0 to 2, got 3",
        )
        self.assertEqual(
            self.environment_error(RELAY_LISTENERS__WEB__NAME="5"),
            "RELAY_LISTENERS__WEB__NAME: listeners is a list of 2: expected a number from 0 to 2, got web",
        )
        self.assertEqual(
            self.load_error("limits: 5", RELAY_LIMITS__CHANNELS_MAX="3"),
            "RELAY_LIMITS__CHANNELS_MAX: limits: expected a section of settings, got 5",
        )

    def test_setting_in_a_section_that_was_given_as_a_list(self):
        error = self.environment_error(RELAY_LOG="[]", RELAY_LOG__LEVEL="info")
        self.assertIn("RELAY_LOG__LEVEL: log: expected a section of settings", error)

    @given(
        st.dictionaries(
            st.lists(
                st.sampled_from(["listeners", "0", "9", "tls", "auth", "static", "x", "", "limits", "log", "levels"])
            )
            .map("__".join)
            .map("RELAY_{}".format),
            st.text() | st.sampled_from(["{}", "[]", "null", "5", "[{}]", "{a: 1}"]),
            max_size=4,
        )
    )
    @PROPERTY
    def test_any_variables_load_or_give_clear_error(self, environ):
        try:
            config_load.load(None, environ)
        except ConfigError as error:
            self.assertTrue(any(str(error).startswith(f"{name}: ") for name in environ), error)
