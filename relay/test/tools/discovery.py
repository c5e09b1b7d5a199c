"""Finds test modules, and translates the names that ``bin/test`` accepts into the names that trial imports."""

import difflib
import functools
import importlib.util
import re
from pathlib import Path

from relay.test.support.paths import ROOT, TESTS

PACKAGE_NAME = "relay.test"
SUGGESTIONS_MAX = 8
DEFINITION = re.compile(r"^class (\w+)|^    (?:async )?def (test_\w+)", re.MULTILINE)


class UnknownTestError(Exception):
    """A name matches no test. The message suggests similar names."""

    def __init__(self, name, suggestions):
        message = f"no test, file or directory is called {name!r}"
        if suggestions:
            message += ". Did you mean:" + "".join(f"\n    {each}" for each in suggestions[:SUGGESTIONS_MAX])
        else:
            message += "; use a name such as unit, unit/core, test_names or test_names.SomeClass.test_something"
        super().__init__(message)


def module_name(path):
    """Return the dotted name of a Python file or package in the checkout."""
    return ".".join(path.relative_to(ROOT).with_suffix("").parts)


def find_test_files(directory=TESTS):
    """Return the test files in ``directory`` and below it."""
    return sorted(directory.rglob("test_*.py"))


@functools.cache
def _files_by_stem():
    return {path.stem: path for path in find_test_files()}


def qualified(name):
    """Expand a name such as ``test_wamp.CallTests.test_results_reach_caller`` to the one that trial can import.

    The names of test files are unique, so the first segment is enough to find the file. Any other name is returned
    unchanged.
    """
    first, dot, rest = name.partition(".")
    path = _files_by_stem().get(first)
    return module_name(path) + dot + rest if path else name


def split_name(name):
    """Split a full test name into the stem of its file and whatever follows, such as ``Class.test_method``.

    Returns ``(name, "")`` for a name outside relay's test modules.
    """
    found = re.fullmatch(r"relay\.test\.(?:\w+\.)*?(test_\w+)(?:\.(.*))?", name)
    return (found[1], found[2] or "") if found else (name, "")


def short_name(name):
    """Return the shortest name that ``bin/test`` accepts for a test: the inverse of ``qualified``."""
    return ".".join(filter(None, split_name(name)))


def resolve(name, cwd=ROOT):
    """Return trial's names for the tests that ``name`` selects.

    Args:
        name: A directory or file, relative to ``relay/test``, the checkout or ``cwd``; the dotted name of a package,
            module, class or method, with or without the packages in front of the module; or the name of an
            importable module outside relay.

    Raises:
        UnknownTestError: If there is no such module or directory. Classes and methods are checked later, by the
            process that imports the module.
    """
    if path := _find_path(name, cwd):
        return [module_name(each) for each in (find_test_files(path) if path.is_dir() else [path])]
    dotted = qualified(name.removesuffix(".py"))
    parts = dotted.removeprefix(PACKAGE_NAME).removeprefix(".").split(".")
    if all(part.isidentifier() for part in parts) or dotted == PACKAGE_NAME:
        directory = TESTS.joinpath(*parts)
        if files := find_test_files(directory):
            return [module_name(each) for each in files]
        for length in range(len(parts), 0, -1):
            file = TESTS.joinpath(*parts[:length]).with_suffix(".py")
            if file.is_file():
                return [".".join([module_name(file), *parts[length:]])]
        if _is_foreign_test(dotted):
            return [dotted]
    raise UnknownTestError(name, _suggestions(name))


def _find_path(name, cwd):
    """Return the Python file, or the directory with tests, that ``name`` is the path of; None if there is none."""
    real_tests = TESTS.resolve()
    for base in (Path(cwd), real_tests, real_tests.parent.parent):
        path = (base / name).resolve()
        if name and real_tests.is_relative_to(path):
            return TESTS
        if name and path.is_relative_to(real_tests):
            if (path.is_file() and path.suffix == ".py") or find_test_files(path):
                return TESTS / path.relative_to(real_tests)
    return None


def _is_foreign_test(name):
    """Return whether ``name`` looks like a test in another installed package, such as ``twisted.test.test_task``."""
    first, *rest = name.split(".")
    is_test = any(part.startswith("test_") for part in (first, *rest))
    return is_test and first != "relay" and importlib.util.find_spec(first) is not None


def _suggestions(name):
    """Return the names of directories, modules and classes that the user may have meant."""
    files = _files_by_stem()
    directories = sorted({str(parent) for path in files.values() for parent in path.relative_to(TESTS).parents[:-1]})
    words = re.findall(r"\w+", name.removesuffix(".py"))
    if not words:
        return []
    word = next((each for each in words if each.startswith("test_")), words[-1])
    found = [each for each in directories if each.rpartition("/")[2] == word]
    found += [stem for stem in files if stem in (word, f"test_{word}")]
    for stem, path in files.items():
        found += [f"{stem}.{each}" for each in _definitions(path, word)]
    if not found:
        found += difflib.get_close_matches(name.removeprefix("relay/test/"), directories, cutoff=0.7)
        found += difflib.get_close_matches(f"test_{word.removeprefix('test_')}", files, cutoff=0.8)
        found += [stem for stem in files if word in stem]
    return list(dict.fromkeys(found))


def _definitions(path, word):
    """Yield ``Class`` or ``Class.method`` for each class or test method in a file that is called ``word``."""
    current = None
    for class_name, method in DEFINITION.findall(path.read_text("utf-8")):
        current = class_name or current
        if word in (class_name, method):
            yield class_name or f"{current}.{method}"
