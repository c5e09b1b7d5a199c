"""Runs ``bin/set-address`` in a copy of the repository."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.go_module import FIRST_PATH, manual_program, module_path
from relay.test.support.installing import project
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require

ADDRESS = "https://git.example/Shop/relay"
MODULE = "git.example/Shop/relay/clients/go"
DIRECTORIES = ("bin", "clients", "deploy", "docs", "relay/client/browser")
FILES = ("README.md", "mkdocs.yml", "pyproject.toml")


class SetAddressTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        self.copy = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in DIRECTORIES:
            shutil.copytree(ROOT / name, self.copy / name, ignore=shutil.ignore_patterns("examples", "node_modules"))
        for name in FILES:
            shutil.copy(ROOT / name, self.copy)

    def set_address(self, address, status=0):
        command = [sys.executable, self.copy / "bin/set-address", address]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60)
        self.assertEqual(result.returncode, status, result.stderr)
        return result.stderr

    def read(self, name):
        return (self.copy / name).read_text("utf-8")

    def contents(self):
        return {path: path.read_bytes() for path in self.copy.rglob("*") if path.is_file()}

    def assert_unchanged(self, before):
        self.assertEqual([path for path, content in self.contents().items() if content != before[path]], [])

    def go(self, directory, *arguments):
        command = [require("go"), *arguments]
        options = {"cwd": directory, "env": os.environ | {"GOWORK": "off"}, "capture_output": True, "text": True}
        result = subprocess.run(command, timeout=600, **options)
        self.assertEqual(result.returncode, 0, result.stderr)

    def test_packages_and_site_name_the_repository(self):
        self.set_address(ADDRESS)

        self.assertEqual(project(self.copy)["urls"]["Source"], ADDRESS)
        self.assertEqual(project(self.copy / "clients/python")["urls"]["Source"], ADDRESS)
        package = json.loads(self.read("relay/client/browser/package.json"))
        self.assertEqual(package["repository"]["url"], f"git+{ADDRESS}.git")
        self.assertNotIn("private", package)
        self.assertEqual(module_path(self.copy), MODULE)
        self.assertEqual(yaml.safe_load(self.read("deploy/helm/relay/Chart.yaml"))["home"], ADDRESS)
        self.assertIn(f"\nrepo_url: {ADDRESS}\n", self.read("mkdocs.yml"))

    def test_manual_installs_by_name(self):
        self.set_address(ADDRESS)

        self.assertIn("pip install relay-messaging", self.read("docs/getting-started/installation.md"))
        self.assertIn("pip install relay-messaging", self.read("docs/README.md"))
        self.assertIn(f"go get {MODULE}", self.read("docs/reference/go-client.md"))
        outdated = re.compile(r"on a package\s+index|not in a registry|git\+URL|\{module\}")
        self.assertEqual([page for page in self.copy.rglob("*.md") if outdated.search(self.read(page))], [])

    def test_go_module_builds_under_its_new_path_and_its_first(self):
        self.set_address(ADDRESS)
        module = self.copy / "clients/go"
        self.go(module, "vet", "./...")

        program = self.copy / "hello"
        program.mkdir()
        (program / "main.go").write_text(manual_program(ROOT).replace(module_path(ROOT), FIRST_PATH))
        self.go(program, "mod", "init", "hello")
        self.go(program, "mod", "edit", f"-require={FIRST_PATH}@v0.0.0", f"-replace={FIRST_PATH}={module}")
        self.go(program, "build", "-mod=mod", ".")

    def test_another_run_corrects_the_address(self):
        self.set_address("https://git.example/mistake/relay")
        self.set_address(ADDRESS)

        self.assertEqual(module_path(self.copy), MODULE)
        self.assertEqual([path for path, content in self.contents().items() if b"example/mistake" in content], [])

    def test_urls_for_cloning_mean_the_same_address(self):
        self.set_address(ADDRESS)
        before = self.contents()
        for spelling in (f"{ADDRESS}/", f"{ADDRESS}.git", "git@git.example:Shop/relay.git", " Git.Example/Shop/relay"):
            self.set_address(spelling)
            self.assert_unchanged(before)

    def test_other_urls_are_refused(self):
        before = self.contents()
        for url in (
            "shop/relay",
            f"{ADDRESS}.",
            f"{ADDRESS}/tree/main",
            "https://git.example:8443/a",
            "https://me:pw@git.example/a/b",
        ):
            self.assertIn("write it as https://HOST/OWNER/NAME", self.set_address(url, status=2))
        self.assert_unchanged(before)

    def test_nothing_changes_if_a_passage_is_missing(self):
        (self.copy / "pyproject.toml").write_text("[project]\n[project.optional-dependencies]\n")
        before = self.contents()

        self.assertIn("pyproject.toml does not contain this passage", self.set_address(ADDRESS, status=1))
        self.assert_unchanged(before)
