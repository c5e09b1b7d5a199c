"""Divides the test modules between ``bin/test`` and ``bin/test-extended``.

The extended suite is defined as everything else, so no module can be missed by both.
"""

from relay.test.support.paths import TESTS
from relay.test.tools.discovery import find_test_files, module_name

QUICK_DIRECTORIES = ("unit", "sim", "integration", "project")
EXTENDED_MODULES = frozenset(("test_bench",))
"""The modules in those directories that need other programs, or that spend long on starting many nodes."""


def suite_of(path):
    """Return the name of the suite that a test file belongs to."""
    directory = path.relative_to(TESTS).parts[0]
    is_quick = directory in QUICK_DIRECTORIES and path.stem not in EXTENDED_MODULES
    return "quick" if is_quick else "extended"


def suite_modules(suite):
    """Return the dotted names of a suite's test modules."""
    return [module_name(path) for path in find_test_files() if suite_of(path) == suite]
