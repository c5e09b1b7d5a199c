"""Helpers for tests that install relay into an environment of its own."""

import atexit
import shutil
import tempfile
import tomllib
from importlib import metadata as installed_metadata
from pathlib import Path

from packaging.requirements import Requirement

UNCOMPILED_BUILD = {"RELAY_COMPILE": "0"}
"""Environment variables that keep an installation quick."""


def scratch_directory() -> Path:
    """Create a directory that lasts until the process exits, so that tests can share a build."""
    directory = Path(tempfile.mkdtemp(prefix="relay-packaging-"))
    atexit.register(shutil.rmtree, directory)
    return directory


def project(directory: Path) -> dict:
    return tomllib.loads((directory / "pyproject.toml").read_text())["project"]


def link_dependencies(requirements: list[str], target: Path, extras: frozenset[str] = frozenset()) -> None:
    """Link installed distributions and their dependencies into ``target``, so that no package index is needed."""
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or any(requirement.marker.evaluate({"extra": extra}) for extra in ("", *extras)):
            distribution = installed_metadata.distribution(requirement.name)
            for name in {file.parts[0] for file in distribution.files} - {"..", "__pycache__"}:
                if not (target / name).exists():
                    (target / name).symlink_to(distribution.locate_file(name))
            link_dependencies(distribution.requires or [], target, frozenset(requirement.extras))
