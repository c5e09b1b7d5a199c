"""Lists the source modules and their imports, without importing them."""

import ast
import functools
from pathlib import Path

import attrs

from relay.test.support.paths import PACKAGE, TESTS


@attrs.frozen
class Module:
    name: str
    path: Path
    is_package: bool = False

    @property
    def tree(self):
        return parse(self.path)


@functools.cache
def parse(path):
    return ast.parse(path.read_text("utf-8"), str(path))


@functools.cache
def nodes(tree):
    """Return all nodes of a tree. Walking it costs more than most checks do, so they share the result."""
    return list(ast.walk(tree))


@functools.cache
def modules():
    """Return every source module by name. Tests are not included."""
    found = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        if not path.is_relative_to(TESTS):
            name = ".".join(("relay", *path.relative_to(PACKAGE).with_suffix("").parts)).removesuffix(".__init__")
            found[name] = Module(name, path, path.stem == "__init__")
    return found


def within(name, package):
    return name == package or name.startswith(f"{package}.")


def walk(node, skip):
    """Like ``ast.walk``, but leave out the nodes for which ``skip`` is true, and everything below them."""
    for child in ast.iter_child_nodes(node):
        if not skip(child):
            yield child
            yield from walk(child, skip)


def is_type_checking_block(node):
    return isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"


def is_function(node):
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)


@functools.cache
def imports(module, run_time_only=False):
    """Return the sorted names of the modules that ``module`` imports, including those imported inside functions."""

    def is_skipped(node):
        # Most nodes are inside expressions, which cannot contain an import statement.
        return isinstance(node, ast.expr) or (run_time_only and is_type_checking_block(node))

    found = set()
    for node in walk(module.tree, is_skipped):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parts = module.name.split(".")
                parts = parts[: len(parts) - node.level + module.is_package]
                base = ".".join([*parts, base] if base else parts)
            found.update(name if (name := f"{base}.{alias.name}") in modules() else base for alias in node.names)
    return sorted(found)
