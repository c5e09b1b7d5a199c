"""Gives an import a version of the defaults, without changing what the original server's clients may do.

If a node would refuse the resulting settings, an import with a version above 0 fails without a result. With version 0,
it only names those settings, unless a value is invalid.
"""

from __future__ import annotations

import copy
from typing import Any, Final

import msgspec

from relay.config import Config
from relay.config.imports.source_file import Json
from relay.config.loader.default_relevance import is_relevant
from relay.config.loader.schema import Path
from relay.config.loader.versioned_defaults import default_at, fill_defaults, row_name

ACCESS_SETTINGS: Final = frozenset(
    ("permissions", "require_expiry", "jwks_recheck_sessions", "allow_unrestricted", "local_sys_topics", "uris")
)
"""The last names of the rows that decide who may log in to another server, and which names they may use there.

The importers rely on their values in version 0. The other rows about access guard what only relay has, such as queues.
"""


def with_defaults_version(converted: Json, version: int) -> tuple[Json, list[str]]:
    """Return ``converted`` with ``version``, and a note for each setting that keeps its value of version 0."""
    config = msgspec.convert(converted, Config)
    # Unlike a deep copy, this separates the sections that several entries share, and turns tuples into lists.
    settings: Json = msgspec.json.decode(msgspec.json.encode(converted))
    if "defaults_version" in settings:  # A plugin's importer may have chosen its own.
        return settings, []

    notes = []
    for path in fill_defaults(copy.deepcopy(settings), version):
        if path[-1] in ACCESS_SETTINGS and is_relevant(config, path, bool(config.handlers.plugins)):
            _write_oldest_default(settings, path)
            name = row_name(path).replace(".*", "[]")
            notes.append(f"{name}: this differs from version {version}'s default, so that clients keep their access")
    return {"defaults_version": version} | settings, list(dict.fromkeys(notes))


def _write_oldest_default(settings: Json, path: Path) -> None:
    section: Any = settings
    for depth, step in enumerate(path, 1):
        if isinstance(step, str) and step not in section:
            section[step] = default_at(path[:depth], 0)
        section = section[step]
