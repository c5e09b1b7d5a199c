"""Keeps relay's relative paths in place when the working directory of the process changes.

A restart follows a link such as ``current`` to the new release, from which it takes code and configuration. What relay
writes must stay where it was, or the node would start with an empty data directory. ``handlers.working_directory``
changes the directory for the application only, so the paths that relay reads stay in place too.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Any

import msgspec

from relay.config import Config
from relay.config.loader.paths import Anchors, expand_all_paths, set_anchors
from relay.errors import ConfigError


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
        rundir = (twistd or {}).get("rundir") or os.curdir
        return cls(start, os.path.realpath(os.path.join(start, rundir)))


def keep_written_paths(first: Directories, present: Directories) -> None:
    """Make the relative paths that relay writes refer to the directories of the node's first start."""
    if first != present:
        # A path that need not change stays relative: the user may not be allowed to search the directories above.
        outputs = first.run if first.run != present.run else ""
        set_anchors(Anchors(outputs=outputs, log=first.start if first.start != present.start else ""))


def keep_all_paths(config: Config, first: Directories, present: Directories) -> Config:
    """Make all of relay's paths independent of the working directory, in ``config`` and in later reloads."""
    set_anchors(Anchors(inputs=present.run, outputs=first.run, log=first.start))
    return expand_all_paths(config, os.environ)


def enter_working_directory(config: Config) -> None:
    """Change to ``handlers.working_directory``, if it is set. Raises ``ConfigError``."""
    directory = config.handlers.working_directory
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
        enter_working_directory(config)
        yield
