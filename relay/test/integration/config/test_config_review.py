"""Tests that all configuration errors are reported at once with suggested fixes."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Literal

from relay.cli.config_check import examine
from relay.config import Config
from relay.config.endpoints import endpoint_for
from relay.config.loader.load import review
from relay.config.loader.paths import resolve_file_path
from relay.config.types import Sent
from relay.errors import ConfigError
from relay.node.checks.preflight import check_ports, with_port_overrides
from relay.test.support.fixtures.config import ConfigCase
from relay.util.ports import free_port


class ReviewCase(ConfigCase):
    def errors_in(self, text: str | bytes, name: str = "relay.yaml", **environ: str) -> list[str]:
        """Return the error messages for a file that contains ``text``, without the file's name."""
        path = self.file(text, name)
        messages, _ = examine(path, environ)
        return [message.removeprefix(path).lstrip(":") for message in messages]


class SentTests(ReviewCase):
    """Tests a configuration that is passed as text instead of a file."""

    def review_text(self, text: str, format: Literal["yaml", "toml"] = "yaml") -> str:
        try:
            return "\n".join(review(None, {}, Sent(text, format))[1])
        except ConfigError as error:
            return str(error)

    def test_every_error_has_its_line_number(self) -> None:
        errors = self.review_text("limits:\n  frame_byte_max: 1\ntiming:\n  drain_s: soon\n")
        self.assertEqual([line.split(": ")[0] for line in errors.splitlines()], ["configuration:2", "configuration:4"])
        errors = self.review_text('{\n\t"limits": {\n\t\t"frame_byte_max": 1\n\t}\n}')
        self.assertEqual(errors.split(": ")[0], "configuration:3")
        self.assertIn("frame_bytes_max", self.review_text("[limits]\nframe_byte_max = 1\n", "toml"))

    def test_secrets_are_not_repeated(self) -> None:
        for text in (
            "auth:\n  jwt: {secret: hunter2}",
            "password: hunter2",
            "mesh:\n\tsecret: hunter2",
            "auth:\n  jwt:\n  - {name: a, secret: hunter2, x: 1}",
            "mesh:\n  secret: *hunter2",
            "mesh:\n  secret: !hunter2",
            "mesh:\n  secret: a\n  secret: hunter2",
            "redis:\n  password: [hunter2]",
        ):
            errors = self.review_text(text)
            self.assertTrue(errors.startswith("configuration:"), text)
            self.assertNotIn("hunter2", errors, text)


class CorrectionTests(ReviewCase):
    def test_each_kind_of_error_gets_a_correction(self) -> None:
        for text, line in (
            ("listeners:\n- 127.0.0.1:8080", "- address: tcp:8080:interface=127.0.0.1"),
            ("listeners: 8080", "listeners: [{address: tcp:8080}]"),
            ("listeners:\n- port: 8080\n  host: 127.0.0.1", "address: tcp:8080:interface=127.0.0.1"),
            ("port: 8080", "listeners: [{address: 'tcp:8080', protocols: [http, websocket]}]"),
            ("listeners: [{address: 'unix:a', protocols: 'relay, mqtt'}]", "protocols: [relay, mqtt]"),
            ("accepts_per_s_max: 2048", "limits: {accepts_per_s_max: 2048}"),
            ("limits: {password_scrypt: x}", ""),
        ):
            messages = self.errors_in(text)
            self.assertIn(f"write `{line}`" if line else "there is no such setting", " ".join(messages), text)

    def test_corrected_lines_are_right(self) -> None:
        for written in ("127.0.0.1:8080", ":8080", "0.0.0.0:8080", "[::1]:8080", "tcp://127.0.0.1:8080", 8080):
            address = endpoint_for(written)
            self.assertNotIn(
                "address",
                " ".join(self.errors_in(f"listeners: [{{address: '{address}'}}]\nauth: {{allow_anonymous: true}}")),
                address,
            )
        self.assertEqual([endpoint_for(text) for text in ("example.org:80", "unix:a", True, "")], [""] * 4)

    def test_misplaced_setting_gets_its_section(self) -> None:
        self.assertIn("it belongs to the top level", self.errors_in("limits:\n  listeners: []")[0])
        self.assertIn("it belongs to each of listeners", self.errors_in("websocket: {path: /x}")[0])


class AllAtOnceTests(ReviewCase):
    def test_all_errors_are_reported_together(self) -> None:
        text = (
            "limits:\n  frame_byte_max: 1\n  channels_max: many\n"
            "listeners:\n- address: 127.0.0.1:8080\n- port: 9000\n"
            "- {address: 'tcp:1:interface=127.0.0.1', protocols: [htp]}\n"
            "auth: {jwt: [{algorithms: [HS256], secret: {env: NOT_SET}}]}\nreactor: epol\n"
        )
        messages = self.errors_in(text)
        for words in (
            "2: limits.frame_byte_max",
            '3: limits.channels_max: expected a whole number above 0, got "many"',
            "address: tcp:9000",
            "did you mean http?",
            "the variable NOT_SET is not set",
            "there is no reactor 'epol'",
        ):
            self.assertTrue(any(words in message for message in messages), (words, messages))
        self.assertLessEqual(len(messages), 9, messages)

    def test_tab_indentation_is_reported(self) -> None:
        error = self.load_error("limits:\n\tchannels_max: 5\n")
        self.assertRegex(error, ":2: .* begins with a tab; write `  channels_max: 5`")

    def test_plugin_import_errors_are_reported(self) -> None:
        path = Path(self.file("handlers: {plugins: ['beside_it:Plugin', 'nowhere_at_all:x', 'beside_it:Plugn']}"))
        (path.parent / "beside_it.py").write_text("class Plugin:\n    name = 'beside'\n")
        messages, _ = examine(str(path), {})
        self.assertEqual(len(messages), 2, messages)
        self.assertIn("No module named 'nowhere_at_all'", messages[0])
        self.assertIn("did you mean 'Plugin'?", messages[1])
        self.assertEqual(len(self.flushLoggedErrors(ModuleNotFoundError)), 1)

    def test_bad_directory_is_error_and_busy_port_is_note(self) -> None:
        self.assertIn("data: /dev/null is not a directory", " ".join(self.errors_in("data: /dev/null/x")))
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", 0))
            taken.listen()
            port = taken.getsockname()[1]
            path = self.file(f"listeners: [{{name: web, address: 'tcp:{port}:interface=127.0.0.1'}}]")
            messages, notes = examine(path, {})
        self.assertEqual(messages, [])
        self.assertIn(f"port {port} is in use by another program; to use free ones, add --port ", " ".join(notes))
        self.assertIn("may be this site's own node", " ".join(notes))


class PortTests(ConfigCase):
    def test_listener_port_can_be_changed(self) -> None:
        config = with_port_overrides(Config(), ["8081", "stream=8001"])
        addresses = ["tcp:8081:interface=127.0.0.1", "tcp:8001:interface=127.0.0.1"]
        self.assertEqual([listener.address for listener in config.listeners], addresses)
        for wrong, words in (("x", "expected a port"), ("wbe=1", "from: web, stream"), ("70000", "65535")):
            self.assertIn(words, str(self.assertRaises(ConfigError, with_port_overrides, Config(), [wrong])))

    def test_suggested_ports_are_free(self) -> None:
        with socket.socket() as one, socket.socket() as other:
            for sock in (one, other):
                sock.bind(("127.0.0.1", 0))
                sock.listen()
            config = with_port_overrides(Config(), [str(one.getsockname()[1]), f"stream={other.getsockname()[1]}"])
            (message,) = check_ports(config)
            free = message.partition("free ones, add ")[2].replace("--port ", "").split()
            self.assertEqual(len(free), 2)
            self.assertEqual(list(check_ports(with_port_overrides(config, free))), [])

    def test_tcp6_wildcard_also_claims_ipv4_port(self) -> None:
        port = free_port()
        text = f"listeners: [{{address: 'tcp:{port}'}}, {{address: 'tcp6:{port}'}}]\nauth: {{allow_anonymous: true}}"
        messages, _ = examine(self.file(text), {})
        self.assertIn("] conflict: ", " ".join(messages))


class PathTests(ConfigCase):
    def test_paths_are_expanded_and_resolved(self) -> None:
        """A path that exists exactly as written is not expanded."""
        folder = Path(self.mktemp()).absolute()
        folder.mkdir()
        (folder / "key.pem").touch()
        (folder / "$odd").touch()
        environ = {"PLACE": str(folder)}
        self.assertEqual(resolve_file_path("~/x", {}), os.path.expanduser("~/x"))
        self.assertEqual(resolve_file_path("$PLACE/a", environ), f"{folder}/a")
        self.assertEqual(resolve_file_path("${PLACE}/a", environ), f"{folder}/a")
        self.assertEqual(resolve_file_path("key.pem", {}, str(folder)), f"{folder}/key.pem")
        self.assertEqual(resolve_file_path(f"{folder}/$odd", {}), f"{folder}/$odd")
        self.assertIn("NOWHERE is not set", str(self.assertRaises(ConfigError, resolve_file_path, "$NOWHERE/a", {})))

    def test_only_file_settings_are_treated_as_paths(self) -> None:
        loaded = self.load("data: $HERE/data\nlog: {file: '${HERE}/log'}\nchannels: [{pattern: $HERE}]", HERE="/tmp")
        self.assertEqual(loaded.data, "/tmp/data")
        self.assertEqual(loaded.log.file, "/tmp/log")
        self.assertEqual(loaded.channels[0].pattern, "$HERE")
