"""Tests for ``relay key api --add-to``."""

import os
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.cli.main import cli
from relay.config.loader.load import load

HASH = "sha256$" + "0" * 64
SHOP = f'{{"name": "shop", "hash": "{HASH}"}}'


class AddToTests(SynchronousTestCase):
    def write(self, text, suffix=".yaml"):
        path = Path(self.mktemp() + suffix).absolute()
        path.write_text(text)
        return path

    def add_key(self, path):
        return CliRunner().invoke(cli, ["key", "api", "operator", "--role", "admin", "--add-to", str(path)])

    def assert_added(self, path):
        before = load(str(path), {}).api.keys
        result = self.add_key(path)
        self.assertEqual(result.exit_code, 0, result.output)
        after = load(str(path), {}).api.keys
        self.assertEqual(after[:-1], before)
        added = after[-1]
        self.assertEqual((added.name, added.role, added.hash), ("operator", "admin", hash_of(result.stdout.split()[0])))

    def assert_refused(self, path, reason):
        before = path.read_text()
        result = self.add_key(path)
        self.assertNotEqual(result.exit_code, 0)
        self.assertIn(reason, result.stderr)
        self.assertIn(f"hash: {hash_of(result.stdout.split()[0])}", result.stdout)
        self.assertEqual(path.read_text(), before)

    def test_yaml_without_the_section(self):
        for text in ("", "# nothing yet", "workers: 1"):
            self.assert_added(self.write(text))

    def test_yaml_without_keys(self):
        for text in ("api:\nworkers: 1\n", "api:\n    this_machine: read\n", "api: {this_machine: read}", "api: {}"):
            self.assert_added(self.write(text))

    def test_yaml_with_keys(self):
        for keys in (f"\n    - {SHOP}\n", f"\n  - {SHOP}\n", f" [{SHOP}]", " []"):
            self.assert_added(self.write(f"api:\n  keys:{keys}"))

    def test_yaml_with_any_ending_of_the_last_key(self):
        start = f"data: &name shop\napi:\n  keys:\n    - hash: {HASH}\n      name: "
        for name in ("shop", "shop  # ours", "*name", ">-\n        shop", "shop\n      names:\n        - a"):
            for rest in ("", "\n\n# The rest.\nworkers: 1\n", "\n  this_machine: read\n"):
                for newline in ("\n", "\r\n"):
                    self.assert_added(self.write((start + name + rest).replace("\n", newline)))

    def test_yaml_with_a_final_comma(self):
        self.assert_added(self.write(f"api:\n  keys: [\n    {SHOP},  # ours\n  ]\n"))

    def test_position_that_a_variable_uses_is_refused(self):
        self.patch(os, "environ", {**os.environ, "RELAY_API__KEYS__1__HASH": HASH})
        self.assert_refused(self.write(f"api: {{keys: [{SHOP}]}}"), "RELAY_API__KEYS__1__HASH")

    def test_json(self):
        for text in ("{}", '{"workers": 1}', f'{{"api": {{"keys": [{SHOP}]}}}}'):
            self.assert_added(self.write(text, ".json"))

    def test_toml(self):
        for text in ('[api]\nthis_machine = "read"', f'[[api.keys]]\nname = "shop"\nhash = "{HASH}"\n'):
            self.assert_added(self.write(text, ".toml"))

    def test_other_lines_are_kept(self):
        lines = ["# Zoë's node", "api:  # for curl", "  this_machine:   read"]
        path = self.write("\n".join(lines))
        self.assert_added(path)
        self.assertEqual([line for line in path.read_text().splitlines() if line in lines], lines)

    def test_file_stays_private(self):
        path = self.write("")
        path.chmod(0o640)
        self.assert_added(path)
        self.assertEqual(path.stat().st_mode & 0o777, 0o640)

    def test_link_stays_a_link(self):
        target = self.write("")
        link = target.with_name("link.yaml")
        link.symlink_to(target)
        self.assert_added(link)
        self.assertTrue(link.is_symlink())

    def test_change_that_would_hide_merged_keys_is_refused(self):
        self.assert_refused(self.write(f"api:\n  <<: {{keys: [{SHOP}]}}\n"), "layout")

    def test_change_that_would_not_parse_is_refused(self):
        self.assert_refused(self.write("[api]\nkeys = []\n", ".toml"), "layout")

    def test_keys_that_are_no_list_are_refused(self):
        self.assert_refused(self.write("api: {keys: 7}"), "must be a list")

    def test_xml_is_refused(self):
        self.assert_refused(self.write("<relay/>", ".xml"), "only YAML, JSON and TOML")
