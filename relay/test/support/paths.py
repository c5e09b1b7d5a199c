"""Locations of the files that tests read."""

import sysconfig
from pathlib import Path

import relay

PACKAGE = Path(relay.__file__).parent
ROOT = PACKAGE.parent
CHECKOUT = ROOT.parent.parent if ROOT.parts[-2:] == ("build", "compiled") else ROOT
"""The same as ``ROOT``, except in the copy that ``bin/compile`` makes."""
LIBRARIES = Path(sysconfig.get_path("purelib"), "attrs").resolve().parent
"""The directory of the installed packages. The copy's own has only links to them."""
BENCH = CHECKOUT / "bench"
DEPLOY = ROOT / "deploy"
DOCS = ROOT / "docs"
EXAMPLES = DOCS / "examples"
TESTS = PACKAGE / "test"
DATA = TESTS / "data"
JS = TESTS / "support" / "js"
