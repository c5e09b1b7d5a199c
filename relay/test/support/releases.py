"""The released versions of relay, and their sources from the repository's history."""

import functools

from relay.test.campaigns import upgrade
from relay.test.support.installing import scratch_directory

RELEASES = ("5983718", "f7e17f4", "74fe0f7d", "d7422b0b", "021dae59", "0ee5e3be", "bcab778b", "ad32bd94e")


@functools.cache
def sources_of(commit):
    """Return a directory with the files of a commit."""
    directory = scratch_directory() / commit
    upgrade.extract(commit, directory)
    return directory
