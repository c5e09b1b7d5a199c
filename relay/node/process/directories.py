"""Keeps relay's relative paths in place when the working directory of the process changes.

A restart follows a link such as ``current`` to the new release, from which it takes code and configuration. What relay
writes must stay where it was, or the node would start with an empty data directory. The same goes for the application's
files, so the process then returns to its first directory. ``handlers.working_directory`` names another one instead.
Neither move affects the paths that relay reads.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from relay.config import Config
from relay.config.loader.paths import Anchors, set_anchors
from relay.errors import ConfigError
from relay.interfaces.problems import Problem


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
    return os.path.realpath(name_run_directory(start, twistd))


def name_run_directory(start: str, twistd: Any) -> str:
    """Return the same directory with its links, which may later lead to another release."""
    rundir: str = (twistd or {}).get("rundir") or os.curdir
    return os.path.join(start, rundir)


def old_release_problems(data: str, first: Directories, run_directory_name: str) -> Iterator[Problem]:
    """Yield a problem if ``data`` is in the release of the first start, and the link to that release has moved on."""
    current_release = os.path.realpath(run_directory_name)
    if current_release == first.run or not os.path.isdir(current_release):
        return
    path = Path(os.path.realpath(os.path.join(first.run, data)))
    if not path.is_relative_to(first.run) or path.is_relative_to(current_release):
        return
    advice = (
        "is in a release that is no longer current, and is lost if that release is deleted; stop the node, move the "
        "directory out of the releases, and set `data` to that absolute path"
    )
    yield Problem("application", f"the data directory {path} {advice}", public_message=f"the data directory {advice}")


def find_return_directory(first: Directories, present: Directories, twistd: Any = None) -> str:
    """Return the working directory that a restart has left to follow a link, or "" if there is none to return to."""
    # This is not ``first.run``, because a ``--rundir`` that is itself a link moves the application too.
    directory = _run_directory(first.start, twistd)
    can_be_entered = os.path.isdir(os.path.join(directory, os.curdir))
    return directory if can_be_entered and directory != present.run else ""


def keep_written_paths(first: Directories, present: Directories) -> None:
    """Make the relative paths that relay writes refer to the directories of the node's first start."""
    if first != present:
        # A path that need not change stays relative: the user may not be allowed to search the directories above.
        outputs = first.run if first.run != present.run else ""
        set_anchors(Anchors(outputs=outputs, log=first.start if first.start != present.start else ""))


def keep_all_paths(first: Directories, present: Directories) -> None:
    """Make the paths of every configuration that is loaded from now on independent of the working directory."""
    set_anchors(Anchors(inputs=present.run, outputs=first.run, log=first.start))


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
