"""What tar leaves out of a project with the list from ``relay production``."""

import io
import subprocess
import tarfile
import tempfile
from pathlib import Path

import yaml
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.test.support.requirements import require


class ExcludeTests(SynchronousTestCase):
    def shipped_files(self, secret, *others):
        """Create a project whose token secret is in the file ``secret``, and return which of these files it ships."""
        tar = require("tar")
        root = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="relay-exclude-")))
        for name in (secret, *others):
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_text("s" * 32)
        project = {"auth": {"jwt": [{"algorithms": ["HS256"], "secret": {"file": secret}}]}}
        (root / "relay.yaml").write_text(yaml.safe_dump(project))
        command = ["production", str(root / "relay.yaml"), "--name=chat.example.org"]
        result = CliRunner().invoke(cli, command, standalone_mode=False, catch_exceptions=False)
        self.assertFalse(result.return_value, result.output)

        packed = subprocess.check_output([tar, "-cf", "-", "-X", "production/exclude", "."], cwd=root)
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            return [name for name in (secret, *others) if f"./{name}" in archive.getnames()]

    def test_secret_stays_behind_whatever_its_name(self):
        for secret in ("keys [dev]/token", "keys/[a", "a\\b/token", "a\\[b]*/token", "token ", "to\nken"):
            self.assertEqual(self.shipped_files(secret), [], repr(secret))

    def test_files_with_the_developers_variables_stay_behind(self):
        self.assertEqual(self.shipped_files("token", ".env", ".env.local", ".envrc", ".direnv/dump"), [])

    def test_wildcard_in_its_name_holds_back_no_other_file(self):
        for secret in ("page*", "page?", "page[s]"):
            self.assertEqual(self.shipped_files(secret, "pages"), ["pages"], secret)
