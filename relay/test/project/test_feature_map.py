"""Checks that the manual's feature map names tests that exist."""

import re

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import DOCS, ROOT
from relay.test.support.requirements import require


class FeatureMapTests(SynchronousTestCase):
    def test_every_feature_names_an_existing_test(self):
        require("checkout")
        modules = {path.stem: path for path in (ROOT / "relay" / "test").rglob("test_*.py")}
        page = (DOCS / "internals" / "feature-map.md").read_text("utf-8")
        rows = re.findall(r"^\| (?!Feature ).*", page, re.MULTILINE)
        self.assertNotEqual(rows, [])

        for row in rows:
            for reference in row.removesuffix(" |").rpartition(" | ")[2].split("; "):
                match = re.fullmatch(r"`(test_\w+)`: `(test_\w+)`", reference)
                self.assertIsNotNone(match, row)
                module, name = match.groups()
                self.assertTrue(f"def {name}(" in modules[module].read_text("utf-8"), f"{module} has no {name}")
