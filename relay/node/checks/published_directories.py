"""Warns about published directories that contain the node's own files."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Config
from relay.config.loader.own_paths import contains, private_paths, published_directories
from relay.util.own_files import OwnFiles


def published_directory_warnings(config: Config) -> Iterator[str]:
    """Yield a message for each such directory. A copy of a private file cannot be recognized."""
    directories = published_directories(config)
    if not directories:
        return
    own_files = OwnFiles()
    own_files.add(private_paths(config))
    for directory in directories:
        inside = [private.setting for private in own_files.paths if contains(directory.path, private.path)]
        if inside:
            yield (
                f"{directory.name}: {directory.path} contains relay's own files ({', '.join(dict.fromkeys(inside))}). "
                "relay does not serve those, but it serves their copies, your code and everything else there; give the "
                "public files a directory of their own"
            )
