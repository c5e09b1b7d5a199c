"""The private parts of libraries that relay uses still exist, and ``data/library_internals.toml`` lists them.

A library may rename such a part in any release. relay would then fail somewhere else, or silently lose an override.
These tests check only the names; the tests of each module check the behaviour.
"""

import ast
import dis
import inspect
import pkgutil
import re
import tomllib

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import TESTS
from relay.test.support.source_tree import modules, within

INTERNALS = tomllib.loads((TESTS / "data" / "library_internals.toml").read_text("utf-8"))
DOCUMENTED_NAMES = {"_asdict", "_current_frames", "_exit", "_field_defaults", "_getframe", "_make", "_missing_"}
"""Python documents these in spite of their underscore."""
OPTIONAL_NAMES = {"_Session__binds", "_connDone"}
"""These may disappear. SQLAlchemy 2.1 has made the first public, and the second is a parameter that relay ignores."""
PRIVATE_NAME = re.compile(r"_\w*[a-z]\w*(?<!__)")
"""This leaves out names in capitals, which is how confluent_kafka spells its public error codes."""
TWISTED_STYLE = re.compile(r"_[a-z]+[A-Z]\w*")


def assigned_attributes(cls):
    """Return the attributes that a class's methods assign. Many of these classes cannot be created without a socket."""
    methods = [value for base in cls.__mro__ for value in vars(base).values() if inspect.isfunction(value)]
    return {step.argval for method in methods for step in dis.get_instructions(method) if step.opname == "STORE_ATTR"}


def names_of(owner):
    """Return the attributes of ``owner`` and of its instances, and its parameters."""
    names = set(dir(owner))
    if inspect.isclass(owner):
        names |= assigned_attributes(owner)
    if callable(owner):
        names.update(inspect.signature(owner).parameters)
    return names


def find_missing(path, names):
    """Return the full names of the parts that the installed library lacks."""
    try:
        owner = pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return [path]
    return [f"{path}.{name}" for name in sorted(set(names) - names_of(owner))]


def scan_private_names(tree):
    """Return the private names that a module defines, and those that it uses."""
    defined = set()
    used = set()
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.arg(name):
                defined.add(name)
            case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self"), name, ast.Store()):
                defined.add(name)
            case ast.Attribute(attr=name) | ast.keyword(str(name)):
                used.add(name)
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(str(name)), *_]):
                used.add(name)
            case ast.ImportFrom(str(source), aliases, 0) if not within(source, "relay"):
                used.update(source.split("."), (alias.name for alias in aliases))
    return set(filter(PRIVATE_NAME.fullmatch, defined)), set(filter(PRIVATE_NAME.fullmatch, used))


def listed_names(module):
    owners = INTERNALS.get(module, {})
    return {name for path, names in owners.items() for name in (*re.split("[.:]", path), *names)}


class LibraryInternalsTests(SynchronousTestCase):
    def assert_none(self, findings, remedy):
        if findings:
            self.fail("\n".join(["", *findings, remedy]))

    def test_installed_libraries_have_every_listed_part(self):
        findings = [
            f"{module} uses {part}, which the installed library does not have."
            for module, owners in INTERNALS.items()
            for path, names in owners.items()
            for part in find_missing(path, names)
        ]
        self.assert_none(findings, "Adapt relay to this version, or install the one in constraints.txt.")

    def test_every_listed_part_is_still_used(self):
        findings = []
        for module, owners in INTERNALS.items():
            source = modules()[module].path.read_text("utf-8")
            for path, names in owners.items():
                findings += [f"{module} does not use {name}." for name in names or [path] if name not in source]
        self.assert_none(findings, "Remove these from library_internals.toml, and any upper bound that they caused.")

    def test_private_names_that_are_not_relays_own_are_listed(self):
        """This cannot see a library's name that relay also defines, unless it is spelled in Twisted's style."""
        scans = {name: scan_private_names(module.tree) for name, module in modules().items()}
        own_names = {name for defined, _ in scans.values() for name in defined if not TWISTED_STYLE.fullmatch(name)}
        allowed = own_names | DOCUMENTED_NAMES | OPTIONAL_NAMES

        findings = []
        for module, (defined, used) in scans.items():
            unlisted = (defined | used) - allowed - listed_names(module)
            findings += [f"{module} uses {name}." for name in sorted(unlisted)]
        self.assert_none(findings, "Use a public equivalent, or list these in library_internals.toml.")

    def test_missing_attribute_is_reported(self):
        missing = find_missing("twisted.internet.defer:DeferredQueue", ["waiting", "_renamed"])
        self.assertEqual(missing, ["twisted.internet.defer:DeferredQueue._renamed"])

    def test_missing_module_is_reported(self):
        self.assertEqual(find_missing("twisted._renamed", []), ["twisted._renamed"])
