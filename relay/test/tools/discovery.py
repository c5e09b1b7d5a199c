"""Finds test modules, wherever they are under ``relay/test``."""

from relay.test.support.paths import ROOT, TESTS


def module_name(path):
    """Return the dotted name of a Python file or package in the checkout."""
    return ".".join(path.relative_to(ROOT).with_suffix("").parts)


def find_test_files(directory=TESTS):
    """Return the test files in ``directory`` and below it."""
    return sorted(directory.rglob("test_*.py"))


def qualified(name):
    """Expand a name such as ``test_wamp.Calls.test_progress`` to the one that trial can import.

    The names of test files are unique, so the first segment is enough to find the file. Any other name is returned
    unchanged.
    """
    first, dot, rest = name.partition(".")
    found = [path for path in find_test_files() if path.stem == first]
    return module_name(found[0]) + dot + rest if found else name
