"""Checks that the map in a package's docstring names every module of that package."""

import ast
import re

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import PACKAGE, TESTS

MODULES_MIN = 8
"""A package of this size needs a map. A smaller one needs it if its docstring is more than a summary."""
QUOTED = re.compile(r"``(\w+)[\w.]*``")
ROW_LABEL = re.compile(r"^ *((?:[\w./]+, )*[\w./]+,?)(?::|  |$)", re.MULTILINE)
DIAGRAM_LINE = re.compile(r"^.*[─▶].*$", re.MULTILINE)


def mapped_names(docstring):
    """Return the words that are quoted, label a row or appear in a diagram. A word in a sentence names no module."""
    places = QUOTED.findall(docstring) + ROW_LABEL.findall(docstring) + DIAGRAM_LINE.findall(docstring)
    return set(re.findall(r"\w+", " ".join(places)))


def modules_of(directory):
    """Return the names of the modules and packages in a directory."""
    modules = {path.stem for path in directory.glob("*.py") if not path.stem.startswith("__")}
    return modules | {path.parent.name for path in directory.glob("*/__init__.py")}


def package_maps():
    """Yield the directory and the docstring of each package of the product that needs a map."""
    for path in PACKAGE.rglob("__init__.py"):
        if TESTS in path.parents:
            continue
        docstring = ast.get_docstring(ast.parse(path.read_text("utf-8"))) or ""
        if "\n" in docstring or len(modules_of(path.parent)) >= MODULES_MIN:
            yield path.parent, docstring


class PackageMapTests(SynchronousTestCase):
    def test_every_module_is_on_its_packages_map(self):
        missing = [
            f"{directory.relative_to(PACKAGE)}/{name}"
            for directory, docstring in package_maps()
            for name in modules_of(directory) - mapped_names(docstring)
        ]
        self.assertEqual(sorted(missing), [], "add these to the docstring of their package's __init__.py")

    def test_rows_quotations_and_diagrams_name_modules(self):
        docstring = "A summary.\n\n  a, b/   rows\n  c: A row.\nSee ``d``.\n  e ─▶ f"
        self.assertEqual(mapped_names(docstring), set("abcdef"))

    def test_word_in_a_sentence_names_no_module(self):
        self.assertEqual(mapped_names("The health of a node.\n\n  a   its metrics"), {"a"})
