"""Decides what relative paths refer to, when a restart or a setting changes the working directory of the process.

A restart follows a link such as ``current`` to the new release, to which relay's relative paths then refer. Old
releases get deleted, so a node refuses to store anything inside one. The application's own files must stay where they
were, so the process returns to its first directory. ``handlers.working_directory`` names another one instead.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from relay.config import Config
from relay.config._markers import OUTPUT_PATH, has_marker
from relay.config.loader.own_paths import path_settings
from relay.config.loader.paths import Anchors, set_anchors
from relay.errors import ConfigError
from relay.node.endpoints import parse_endpoint

_MOVE_IT_OUT: Final = "stop the node, move it out of the releases, and give its absolute path"


class Directories(msgspec.Struct, frozen=True):
    """Where a process works, without links. One version of relay passes this to the next.

    Attributes:
        start: The directory in which its command was run.
        run: twistd's ``--rundir``, which is the same by default.
    """

    start: str
    run: str

    @classmethod
    def find(cls, twistd: Any = None) -> Directories:
        """Describe the present process, before twistd has changed its directory."""
        try:
            start = os.getcwd()
        except FileNotFoundError:
            start = os.sep
        return cls(start, _run_directory(start, twistd))


def _run_directory(start: str, twistd: Any) -> str:
    """Return the directory that twistd enters if it is started in ``start``."""
    return os.path.realpath(os.path.join(start, (twistd or {}).get("rundir") or os.curdir))


def name_in_shell(directory: str) -> str:
    """Return the name by which the shell has entered ``directory``, which may lead through a link, or ""."""
    name = os.environ.get("PWD", "")
    # A program that changes its directory often leaves PWD as it was.
    return name if os.path.isabs(name) and os.path.realpath(name) == directory else ""


def refuse_paths_in_releases(config: Config, first: Directories, present: Directories, rundir: str) -> None:
    """Raise ``ConfigError`` if a deployment would leave behind something that the node writes.

    Args:
        first: Where the node was first started. If that is not ``present``, both are releases.
        rundir: twistd's ``--rundir``.
    """
    run_name = Path(name_in_shell(present.start) or present.start, rundir)
    has_moved = first.run != present.run
    if not has_moved and not run_name.is_symlink():
        return

    for setting, path in _written_paths(config):
        target = Path(os.path.realpath(Path(present.run, path)))
        is_inside = target.is_relative_to(first.run) or target.is_relative_to(present.run)
        if has_moved:
            first_target = Path(os.path.realpath(Path(first.run, path.removeprefix(present.run + os.sep))))
            if is_inside or (os.path.isdir(first.run) and target != first_target):
                raise ConfigError(f"{setting}: {first_target} would stay behind in an old release; {_MOVE_IT_OUT}")
        elif is_inside and (run_name / path).is_relative_to(run_name):
            raise ConfigError(
                f"{setting}: {target} would stay behind if the link {run_name} moved to another release; "
                f"{_MOVE_IT_OUT}. If that link never moves, the absolute path is enough"
            )


def _written_paths(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the name and the path of each setting that says where the node writes. The log can follow a link."""
    for setting in path_settings(config):
        if has_marker(setting.field, OUTPUT_PATH) and setting.section is not config.log:
            yield setting.name, setting.path
    for index, listener in enumerate(config.listeners):
        socket_path = parse_endpoint(listener.address).options.get("address", "")
        if socket_path and not socket_path.startswith(("\0", "@")):
            yield f"listeners[{index}].address", socket_path


def find_return_directory(first: Directories, present: Directories, twistd: Any = None) -> str:
    """Return the working directory that a restart has left to follow a link, or "" if there is none to return to."""
    # This is not ``first.run``, because a ``--rundir`` that is itself a link moves the application too.
    directory = _run_directory(first.start, twistd)
    can_be_entered = os.path.isdir(os.path.join(directory, os.curdir))
    return directory if can_be_entered and directory != present.run else ""


def anchor_paths(present: Directories) -> None:
    """Make the paths of every configuration that is loaded from now on independent of the working directory."""
    set_anchors(Anchors(run=present.run, log=present.start))


def enter_working_directory(directory: str) -> None:
    """Make ``directory`` the application's working directory, unless it is "". Raises ``ConfigError``."""
    if not directory:
        return
    sys.path[:] = map(os.path.abspath, sys.path)
    try:
        os.chdir(directory)
    except OSError as error:
        raise ConfigError(f"handlers.working_directory: {directory}: {error.strerror}") from None


@contextlib.contextmanager
def visit_working_directory(config: Config) -> Iterator[None]:
    """Run a block in ``handlers.working_directory``, if it is set. Raises ``ConfigError``."""
    if not config.handlers.working_directory:
        yield
        return
    with contextlib.chdir(os.curdir):
        enter_working_directory(config.handlers.working_directory)
        yield
