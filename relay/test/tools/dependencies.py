"""Reads the dependencies in ``pyproject.toml``, and their pins in ``constraints.txt``.

``bin/newest`` runs this file as a script before relay is installed, so it imports nothing from relay:

    dependencies.py unbounded    prints what the tests need, without upper bounds
    dependencies.py changed      prints the installed libraries that differ from their pins
"""

import sys
import tomllib
from importlib.metadata import distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[3]


def read_project():
    return tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]


def read_constraints():
    lines = (ROOT / "constraints.txt").read_text("utf-8").splitlines()
    return [line for line in lines if not line.startswith("#")]


def applicable(lines, environment=None):
    """Parse the requirements whose markers fit ``environment``, which by default describes this interpreter."""
    return [each for each in map(Requirement, lines) if each.marker is None or each.marker.evaluate(environment)]


def pinned_versions(environment=None):
    """Return the pinned version of each library, by its canonical name."""
    return {pin.name: str(pin.specifier).removeprefix("==") for pin in applicable(read_constraints(), environment)}


def remove_upper_bound(line):
    """Return a requirement without its upper bound. An exact version, as the linters have, stays."""
    requirement = Requirement(line)
    kept = [str(bound) for bound in requirement.specifier if bound.operator not in ("<", "<=")]
    requirement.specifier = SpecifierSet(",".join(kept))
    return str(requirement)


def print_unbounded():
    project = read_project()
    for line in project["dependencies"] + project["optional-dependencies"]["test"]:
        print(remove_upper_bound(line))


def print_changed():
    installed = {canonicalize_name(each.name): each.version for each in distributions()}
    changes = [
        f"{name} {installed[name]} instead of {pinned}"
        for name, pinned in pinned_versions().items()
        if installed.get(name, pinned) != pinned
    ]
    print("differences from constraints.txt:", ", ".join(changes) or "none")


if __name__ == "__main__":
    commands = {"unbounded": print_unbounded, "changed": print_changed}
    commands[sys.argv[1]]()
