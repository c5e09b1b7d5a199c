"""Tests that all configuration errors are reported at once with suggested fixes, and tests for ``relay config check``."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Literal

from relay.bench.ports import free_port
from relay.cli.config_check import examine
from relay.config import Config
from relay.config.endpoints import endpoint_for
from relay.config.loader.load import review
from relay.config.loader.paths import found
from relay.config.types import Sent
from relay.errors import ConfigError
from relay.node.checks.preflight import ports, with_port_overrides
from relay.test.support.fixtures.config import ConfigCase


class ReviewCase(ConfigCase):
    """Examines texts as files."""

    def told(self, text: str | bytes, name: str = "relay.yaml", **environ: str) -> list[str]:
        """The mistakes, without the file's name."""
        path = self.file(text, name)
        sentences, _ = examine(path, environ)
        return [each.removeprefix(path).lstrip(":") for each in sentences]


class SentTests(ReviewCase):
    """A configuration that is in no file."""

    def sent(self, text: str, format: Literal["yaml", "toml"] = "yaml") -> str:
        """What is said of it."""
        try:
            return "\n".join(review(None, {}, Sent(text, format))[1])
        except ConfigError as error:
            return str(error)

    def test_every_error_has_its_line_number(self) -> None:
        """All mistakes, each with its line: in YAML, and in JSON, however it is indented."""
        told = self.sent("limits:\n  frame_byte_max: 1\ntiming:\n  drain_s: soon\n")
        self.assertEqual([each.split(": ")[0] for each in told.splitlines()], ["configuration:2", "configuration:4"])
        told = self.sent('{\n\t"limits": {\n\t\t"frame_byte_max": 1\n\t}\n}')
        self.assertEqual(told.split(": ")[0], "configuration:3")
        self.assertIn("frame_bytes_max", self.sent("[limits]\nframe_byte_max = 1\n", "toml"))

    def test_secrets_are_not_repeated(self) -> None:
        """Whatever is wrong beside, around or with them."""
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
            told = self.sent(text)
            self.assertTrue(told.startswith("configuration:"), text)
            self.assertNotIn("hunter2", told, text)


class CorrectionTests(ReviewCase):
    """Each common mistake is told with the line that was meant."""

    def test_each_kind_of_error_gets_a_correction(self) -> None:
        """One of each kind."""
        for text, line in (
            ("listeners:\n- 127.0.0.1:8080", "- address: tcp:8080:interface=127.0.0.1"),
            ("listeners: 8080", "listeners: [{address: tcp:8080}]"),
            ("listeners:\n- port: 8080\n  host: 127.0.0.1", "address: tcp:8080:interface=127.0.0.1"),
            ("port: 8080", "listeners: [{address: 'tcp:8080', protocols: [http, websocket]}]"),
            ("listeners: [{address: 'unix:a', protocols: 'relay, mqtt'}]", "protocols: [relay, mqtt]"),
            ("frame_bytes_max: 2048", "limits: {frame_bytes_max: 2048}"),
            ("limits: {password_scrypt: x}", ""),
        ):
            sentences = self.told(text)
            self.assertIn(f"write `{line}`" if line else "there is no such setting", " ".join(sentences), text)

    def test_corrected_lines_are_right(self) -> None:
        """What is proposed is taken."""
        for written in ("127.0.0.1:8080", ":8080", "0.0.0.0:8080", "[::1]:8080", "tcp://127.0.0.1:8080", 8080):
            address = endpoint_for(written)
            self.assertNotIn(
                "address",
                " ".join(self.told(f"listeners: [{{address: '{address}'}}]\nauth: {{allow_anonymous: true}}")),
                address,
            )
        self.assertEqual([endpoint_for(each) for each in ("example.org:80", "unix:a", True, "")], [""] * 4)

    def test_misplaced_setting_gets_its_section(self) -> None:
        """A setting that stands in another section is sent home."""
        self.assertIn("it belongs to the top level", self.told("limits:\n  listeners: []")[0])
        self.assertIn("it belongs to each of listeners", self.told("websocket: {path: /x}")[0])


class AllAtOnceTests(ReviewCase):
    """One run tells them all."""

    def test_all_errors_are_reported_together(self) -> None:
        """Wrong names, values, addresses and what does not fit together, with their lines; and no more."""
        text = (
            "limits:\n  frame_byte_max: 1\n  channels_max: many\n"
            "listeners:\n- address: 127.0.0.1:8080\n- port: 9000\n"
            "- {address: 'tcp:1:interface=127.0.0.1', protocols: [htp]}\n"
            "auth: {jwt: [{algorithms: [HS256], secret: {env: NOT_SET}}]}\nreactor: epol\n"
        )
        sentences = self.told(text)
        for words in (
            "2: limits.frame_byte_max",
            '3: limits.channels_max: expected a whole number above 0, got "many"',
            "address: tcp:9000",
            "did you mean http?",
            "the variable NOT_SET is not set",
            "there is no reactor 'epol'",
        ):
            self.assertTrue(any(words in each for each in sentences), (words, sentences))
        self.assertLessEqual(len(sentences), 9, sentences)

    def test_tab_indentation_is_reported_and_tolerated(self) -> None:
        """Lines that begin with a tab are told with spaces, and the file is read on."""
        sentences = self.told("limits:\n\tchannels_max: 5\n\tframe_byte_max: 5\n")
        self.assertEqual(len(sentences), 3, sentences)
        self.assertIn("write `  channels_max: 5`", sentences[0])
        self.assertIn("did you mean frame_bytes_max?", sentences[2])
        self.assertIn("begins with a tab", self.sentence("limits:\n\tchannels_max: 5\n"))

    def test_utf16_file_is_read(self) -> None:
        """What Windows calls Unicode is read."""
        for encoding in ("utf-16", "utf-8-sig"):
            self.assertEqual(self.load("data: ä\n".encode(encoding)).data, "ä")

    def test_plugin_import_errors_are_reported(self) -> None:
        """They are imported, also from beside the file; each that cannot be is told."""
        path = Path(self.file("handlers: {plugins: ['beside_it:Plugin', 'nowhere_at_all:x', 'beside_it:Plugn']}"))
        (path.parent / "beside_it.py").write_text("class Plugin:\n    name = 'beside'\n")
        sentences, _ = examine(str(path), {})
        self.assertEqual(len(sentences), 2, sentences)
        self.assertIn("No module named 'nowhere_at_all'", sentences[0])
        self.assertIn("did you mean 'Plugin'?", sentences[1])
        self.assertEqual(len(self.flushLoggedErrors(ModuleNotFoundError)), 1)

    def test_bad_directory_is_error_and_busy_port_is_note(self) -> None:
        """A folder that cannot be is a mistake; a port that somebody has now is a note."""
        self.assertIn("data: /dev/null is not a directory", " ".join(self.told("data: /dev/null/x")))
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", 0))
            taken.listen()
            port = taken.getsockname()[1]
            path = self.file(f"listeners: [{{name: web, address: 'tcp:{port}:interface=127.0.0.1'}}]")
            sentences, noted = examine(path, {})
        self.assertEqual(sentences, [])
        self.assertIn(f"port {port} is in use by another program; to use free ones, add --port ", " ".join(noted))


class PortTests(ConfigCase):
    """Ports that others have, and ``--port``."""

    def test_listener_port_can_be_changed(self) -> None:
        """The page's by itself, another one by its name."""
        config = with_port_overrides(Config(), ["8081", "stream=8001"])
        addresses = ["tcp:8081:interface=127.0.0.1", "tcp:8001:interface=127.0.0.1"]
        self.assertEqual([each.address for each in config.listeners], addresses)
        for wrong, words in (("x", "expected a port"), ("wbe=1", "from: web, stream"), ("70000", "65535")):
            self.assertIn(words, str(self.assertRaises(ConfigError, with_port_overrides, Config(), [wrong])))

    def test_suggested_ports_are_free(self) -> None:
        """What is told can be used as it stands: it moves the listeners to ports that are free."""
        with socket.socket() as one, socket.socket() as other:
            for each in (one, other):
                each.bind(("127.0.0.1", 0))
                each.listen()
            config = with_port_overrides(Config(), [str(one.getsockname()[1]), f"stream={other.getsockname()[1]}"])
            (sentence,) = ports(config)
            free = sentence.partition("free ones, add ")[2].replace("--port ", "").split()
            self.assertEqual(len(free), 2)
            self.assertEqual(list(ports(with_port_overrides(config, free))), [])

    def test_tcp6_wildcard_also_claims_ipv4_port(self) -> None:
        """``tcp6`` without an interface is IPv4's port, too."""
        port = free_port()
        text = f"listeners: [{{address: 'tcp:{port}'}}, {{address: 'tcp6:{port}'}}]\nauth: {{allow_anonymous: true}}"
        sentences, _ = examine(self.file(text), {})
        self.assertIn("] conflict: ", " ".join(sentences))


class PathTests(ConfigCase):
    """Paths as a shell has them."""

    def test_paths_are_expanded_and_resolved(self) -> None:
        """Home, variables and files beside the configuration; what exists as it is written stays."""
        folder = Path(self.mktemp()).absolute()
        folder.mkdir()
        (folder / "key.pem").touch()
        (folder / "$odd").touch()
        environ = {"PLACE": str(folder)}
        self.assertEqual(found("~/x", {}), os.path.expanduser("~/x"))
        self.assertEqual(found("$PLACE/a", environ), f"{folder}/a")
        self.assertEqual(found("${PLACE}/a", environ), f"{folder}/a")
        self.assertEqual(found("key.pem", {}, str(folder)), f"{folder}/key.pem")
        self.assertEqual(found(f"{folder}/$odd", {}), f"{folder}/$odd")
        self.assertIn("NOWHERE is not set", str(self.assertRaises(ConfigError, found, "$NOWHERE/a", {})))

    def test_only_file_settings_are_treated_as_paths(self) -> None:
        """The settings that name files, and no others."""
        loaded = self.load("data: $HERE/data\nlog: {file: '${HERE}/log'}\nchannels: [{pattern: $HERE}]", HERE="/tmp")
        self.assertEqual((loaded.data, loaded.log.file, loaded.channels[0].pattern), ("/tmp/data", "/tmp/log", "$HERE"))
