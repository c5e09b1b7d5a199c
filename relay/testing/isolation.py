"""Keeps a test's node away from the servers and files that the application's real nodes use.

A bridge would take the rows of the real outbox, and a peer or a registry would add the test's node to the real site. So
such settings apply only if the test's own settings name them.

What decides about access still applies, because a test would otherwise pass where production refuses: ``auth``,
``http_hooks``, and the ``egress_proxy`` through which they are asked.
"""

from __future__ import annotations

import copy
import enum
from collections.abc import Mapping
from typing import Any, Final

from relay.config.loader.load import value_at
from relay.config.loader.schema import default_at, dotted
from relay.errors import ConfigError

Settings = dict[str, Any]


class _Marker(enum.Enum):
    FROM_FILE = enum.auto()


FROM_FILE: Final = _Marker.FROM_FILE
"""A value in a test's settings that stands for the file's own, as in ``{"bridges": FROM_FILE}``."""

OMITTED: Final = (
    ("bridges",),
    ("bus",),
    ("cluster",),
    ("due_cluster",),
    ("files", "directory"),
    ("log", "file"),
    ("log", "otlp"),
    ("log", "syslog"),
    ("majula",),
    ("mesh",),
    ("proxy",),  # It checks its back ends, and may reload an nginx or run an ACME client.
    ("redis",),
    ("registry",),
    ("store", "file"),
    ("teleport_servers",),
    ("tracing",),
    ("webhooks",),
)
"""The settings that have their defaults in a test, unless the test names them."""


def isolate(file: Settings, extra: Mapping[str, Any]) -> Settings:
    """Return the settings of ``file`` without the outside connections that the test's ``extra`` does not name.

    Raises:
        ConfigError: If the file keeps a part of its settings in a registry, and the test does not say what to do.
    """
    if value_at(file, ("registry", "config_key")) and "registry" not in extra:
        raise ConfigError(
            "registry.config_key: a part of the configuration is in a registry, which a test's node does not reach; "
            'add "registry": None to the test\'s settings to do without that part, or "registry": FROM_FILE to use it'
        )

    settings = copy.deepcopy(file)
    for *parents, name in OMITTED:
        section = value_at(settings, tuple(parents))
        is_named = name in (value_at(extra, tuple(parents)) or ())
        if isinstance(section, dict) and name in section and not is_named:
            section[name] = default_at((*parents, name))

    def is_omitted(name: str) -> bool:
        return file.get(name) is not None and extra.get(name, settings[name]) is None

    for name in filter(is_omitted, ("redis", "cluster")):
        _use_own_store(settings, file, name)
    if settings.get("config_sources"):
        sources = settings["config_sources"]
        if is_omitted("registry"):
            sources = [source for source in sources if not source.get("registry_prefix")]
        settings["config_sources"] = [{**source, "writable": False} for source in sources]
    return settings


def _use_own_store(settings: Settings, file: Settings, omitted: str) -> None:
    """Have the node's SQLite store keep what the ``omitted`` section, ``redis`` or ``cluster``, keeps in production."""
    store = settings.get("store") or {}
    if omitted == "cluster" or store.get("kind") == "redis":
        keys_api = value_at(file, (omitted, "api")) or default_at((omitted, "api"))
        settings["store"] = {**store, "kind": "sqlite", "keys_api": keys_api}

    for rule in settings.get("channels") or ():
        if omitted == "redis" and value_at(rule, ("history", "kind")) == "redis":
            rule["history"]["kind"] = "durable"


def fill_from_file(extra: Mapping[str, Any], file: Settings, parents: tuple[str, ...] = ()) -> Settings:
    """Return a test's settings with the file's value for each ``FROM_FILE``. Raises ``ConfigError`` if it has none."""
    filled = dict(extra)
    for name, value in extra.items():
        path = (*parents, name)
        if value is FROM_FILE:
            filled[name] = value_at(file, path)
            if filled[name] is None:
                raise ConfigError(f"settings: {dotted(path)} is FROM_FILE, but the configuration file does not set it")
        elif isinstance(value, Mapping):
            filled[name] = fill_from_file(value, file, path)
    return filled
