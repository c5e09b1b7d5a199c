"""Rejects published directories that contain the node's own files, and warns about files that relay's own hide."""

from __future__ import annotations

import os
from collections.abc import Iterator

from relay.admin.site import DEMO, REPLACEABLE, pages_of, static_paths
from relay.config import Config
from relay.config.loader.own_paths import contains, private_paths, published_directories
from relay.util.own_files import OwnFiles


def check_published_directories(config: Config) -> Iterator[str]:
    """Reject each such directory. relay never serves its private files, but it cannot recognize a copy of one."""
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
                "Anybody could download their copies, your code and everything else there; give the public files a "
                "directory of their own"
            )


def hidden_file_warnings(config: Config) -> Iterator[str]:
    """Yield a message for each file in a listener's ``http.files`` at whose path relay serves a file of its own."""
    for index, listener in enumerate(config.listeners):
        if "http" not in listener.protocols or not listener.http.files:
            continue
        setting = f"listeners[{index}].http"
        pages = pages_of(listener)
        paths_without_demo = static_paths(pages - {DEMO})
        for path in static_paths(pages):
            file = os.path.join(listener.http.files, path)
            if path in REPLACEABLE or not os.path.isfile(file):
                continue
            remedy = "rename your file" if path in paths_without_demo else f"set {setting}.demo to false"
            yield f"{setting}.files: {file} is not served, because relay has a file of its own at /{path}; {remedy}"
