"""Tests that each reader of text files accepts UTF-8 as Windows saves it, and names any other encoding as the cause."""

from pathlib import Path

import click
import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.param_types import yaml_or_file
from relay.cli.token_file import TokenFile
from relay.config.imports import go_syntax, mosquitto
from relay.config.loader.load import load
from relay.errors import ConfigError, Unauthenticated

OTHER_ENCODINGS = ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "latin-1")


class EncodingTests(SynchronousTestCase):
    def assert_reads_only_utf8(self, read, name, text, expected="thé"):
        file = Path(self.mktemp()).absolute().with_name(name)
        for encoding in ("utf-8", "utf-8-sig"):
            file.write_text(text, encoding, newline="\r\n")
            self.assertEqual(read(str(file)), expected, encoding)
        for encoding in OTHER_ENCODINGS:
            file.write_text(text, encoding)
            with self.assertRaisesRegex((ConfigError, Unauthenticated, click.BadParameter), "not UTF-8.*save the file"):
                read(str(file))

    def test_configuration(self):
        for name, text in {
            "relay.yaml": "log: {}\ndata: thé\n",
            "relay.json": '{\n"data": "thé"}\n',
            "relay.toml": '# a comment\ndata = "thé"\n',
            "relay.xml": "<relay>\n<data>thé</data></relay>\n",
        }.items():
            self.assert_reads_only_utf8(lambda path: load(path, {}).data, name, text)

    def test_utf16_that_is_also_valid_utf8(self):
        file = Path(self.mktemp() + ".yaml")
        file.write_text("data: tea\n", "utf-16-le")
        self.assertIn("as UTF-16 does", str(self.assertRaises(ConfigError, load, str(file), {})))

    def test_secret(self):
        def read(path):
            return load(None, {"RELAY_REDIS": f"{{address: 'db:1', password: {{file: '{path}'}}}}"}).redis.password

        self.assert_reads_only_utf8(read, "password", "thé\n")

    def test_token(self):
        def read(path):
            token_file = TokenFile(path)
            token_file.read()
            return token_file()

        self.assert_reads_only_utf8(read, "token", "thé\n")

    def test_settings_on_the_command_line(self):
        self.assert_reads_only_utf8(lambda path: yaml.safe_load(yaml_or_file(path))["a"], "part.yaml", "a: thé\n")

    def test_import_from_a_go_program(self):
        for name, text in {"other.yaml": "a: thé\n", "other.json": '{"a": "thé"}\n'}.items():
            self.assert_reads_only_utf8(lambda path: go_syntax.read_go_file(path)["a"], name, text)

    def test_import_from_mosquitto(self):
        self.assert_reads_only_utf8(lambda path: mosquitto._read_lines(path)[0][1], "acl", "user thé\n", "user thé")
