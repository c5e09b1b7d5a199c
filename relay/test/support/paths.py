"""Locations of the files that tests read."""

from pathlib import Path

import relay

PACKAGE = Path(relay.__file__).parent
ROOT = PACKAGE.parent
BENCH = ROOT / "bench"
DEPLOY = ROOT / "deploy"
DOCS = ROOT / "docs"
EXAMPLES = DOCS / "examples"
TESTS = PACKAGE / "test"
DATA = TESTS / "data"
JS = TESTS / "support" / "js"
