"""The defaults that ``defaults_version`` selects. They fill in only what a configuration leaves out.

The defaults in the sections' classes are version 0, which released configurations rely on. A better default is a row of
the newest version in ``DEFAULTS``. A version includes all earlier ones, and never changes once it has been released.

Only the loader reads the version. All other code reads the ordinary settings that the table names, so users can adopt
or decline each row by itself. ``docs/reference/defaults.md`` explains the rows.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

from msgspec.structs import replace

from relay.config import Config
from relay.config.loader import schema
from relay.config.loader.coercion import coerce_to_type
from relay.config.loader.parsers import Tree
from relay.config.loader.schema import Path
from relay.errors import ConfigError

EACH_ENTRY: Final = "*"


class Version(IntEnum):
    """A version of the defaults. In a ``Config``, this type shows that the loader has applied the version."""

    ONE = 1
    TWO = 2


NEWEST_VERSION: Final = int(max(Version))

DEFAULTS: Final[dict[Version, dict[str, Tree]]] = {
    Version.ONE: {
        # Access
        "auth.keys.*.permissions": {},
        "auth.static.*.permissions": {},
        "auth.wamp.*.permissions": {},
        "auth.jwt.*.permissions": {},
        "auth.http.*.permissions": {},
        "auth.janus.permissions": {},
        "redis.users.permissions": {},
        "auth.push_implies_enqueue": False,
        "auth.jwt.*.require_expiry": True,
        "auth.anonymous.beside_plugins": False,
        "auth.procedures.allow_unrestricted": False,
        "auth.local_sys_topics": False,
        "cluster.api": "auto",
        "redis.api": "auto",
        "rooms.false_refuses": True,
        # Plugins
        "handlers.validate_results": True,
        "handlers.serialize_results": True,
        "handlers.stable_schema_names": True,
        "handlers.keep_empty_text": True,
        "handlers.running_per_client_max": 1000,
        "handlers.hook_timeout_s": 30,
        "handlers.cancel_start": True,
        "handlers.cancel_jobs": True,
        "handlers.wait_in_tests": True,
        "handlers.export_metrics": True,
        "rooms.await_closed": True,
        "log.extra_fields": True,
        "log.levels.twisted": "warn",
        "log.levels.log_legacy": "warn",
        # Queues
        "queue_limits.pause_for_results": True,
        # Tunnels
        "tunnels.reopen_s": 15,
        # Names and documents
        "listeners.*.wamp.uris": "verbatim",
        "standby_listeners.*.wamp.uris": "verbatim",
        "limits.realm_documents_percent": 10,
        "yaml_1_2_documents": True,
    },
    Version.TWO: {
        "api.keys.*.confined": True,
        "api.certificates.*.confined": True,
        "auth.full_permissions_imply_enqueue": False,
        "auth.http.*.all_proxy_fields": True,
        "http_hooks.*.all_proxy_fields": True,
        "rooms.expand_as_subscriber": True,
        "auth.allow_empty_bind": False,
        "auth.allow_publisher_info": False,
        "auth.anonymous.any_realm": False,
        "auth.jwt.*.jwks_recheck_sessions": True,
        "handlers.costly_body_bytes_max": 16_384,
        "handlers.strict_annotations": True,
        "rooms.require_hidden_fields": True,
        "rooms.validate_requests": True,
        "handlers.strict_key_arguments": True,
        "handlers.decompress_for_hooks": True,
        "handlers.terminate_forks": True,
        "log.journal_priorities": True,
        "config_sources.*.allow_empty": False,
        "majula.use_base_overtime": True,
        "stored_sessions.discard_after_gap": False,
        "stored_sessions.require_replication": True,
        "store.keep_memberships": True,
        "queue_limits.deliveries_include_restarts": True,
        "queue_limits.require_node_to_cancel": True,
        "listeners.*.mqtt.packet_items_max": 1000,
        "standby_listeners.*.mqtt.packet_items_max": 1000,
        "listeners.*.wamp.testaments_max": 10,
        "standby_listeners.*.wamp.testaments_max": 10,
        "listeners.*.wamp.testament_bytes_max": 16_384,
        "standby_listeners.*.wamp.testament_bytes_max": 16_384,
        "listeners.*.wamp.strict_map_keys": True,
        "standby_listeners.*.wamp.strict_map_keys": True,
    },
}
"""A row never turns on an optional section, such as ``cluster``. It applies only if that section is present."""


def version_of(tree: Tree) -> int:
    """Return the version that unvalidated settings ask for. An invalid one is left for validation to report."""
    written = tree.get("defaults_version") if isinstance(tree, dict) else None
    version = coerce_to_type(written, schema.at(("defaults_version",)))
    return version if isinstance(version, int) else 0


def row_name(path: Path) -> str:
    """Return the name that the setting at ``path`` would have in ``DEFAULTS``."""
    return ".".join(EACH_ENTRY if isinstance(step, int) else step for step in path)


def default_at(path: Path, version: int) -> Tree:
    """Return a setting's default as a file would write it, or None if it has none."""
    name = row_name(path)
    rows = _rows_of(version)
    if name in rows:
        return copy.deepcopy(rows[name])

    parent = schema.at(path[:-1])
    section = schema.section(parent) if parent is not None else None
    setting = schema.field(section, str(path[-1])) if section is not None else None
    if setting is None or setting.required:
        return None
    return schema.as_written(schema.default(setting))


def default_for(config: Config, path: Path, original: object) -> object:
    """Return the default at ``path`` in the version that ``config`` has chosen. ``original`` is that of version 0."""
    name = row_name(path)
    rows = _rows_of(config.defaults_version)
    if name in rows:
        return copy.deepcopy(rows[name])
    if isinstance(original, dict):
        prefix = f"{name}."
        return original | {row.removeprefix(prefix): value for row, value in rows.items() if row.startswith(prefix)}
    return original


def is_default(config: Config, path: Path, value: object) -> bool:
    """Return whether ``config`` would have ``value`` at ``path`` if that setting were left out."""
    return bool(schema.as_written(value) == default_at(path, config.defaults_version))


def fill_defaults(tree: Tree, version: int) -> dict[Path, Tree]:
    """Add the rows of ``version`` that ``tree`` lacks, and return them by their paths."""
    added = {}
    for name, value in _rows_of(version).items():
        *steps, setting = name.split(".")
        for path, section in _find_sections(tree, (), steps, version):
            if setting not in section:
                section[setting] = copy.deepcopy(value)
                added[(*path, setting)] = value
    return added


def changes_in_newest_version(tree: Tree) -> dict[Path, Tree]:
    """Return the settings to which the newest version would give another value, with those values."""
    current = fill_defaults(copy.deepcopy(tree), version_of(tree))
    newest = fill_defaults(copy.deepcopy(tree), NEWEST_VERSION)
    return {path: value for path, value in newest.items() if path not in current or current[path] != value}


def mark_applied(config: Config) -> Config:
    """Record that ``config`` was converted from a tree that ``fill_defaults`` had completed."""
    if not config.defaults_version:
        return config
    return replace(config, defaults_version=Version(config.defaults_version))


def check_applied(config: Config) -> None:
    """Raise ``ConfigError`` if ``config`` names a version, but was constructed in code and so has the old defaults."""
    if config.defaults_version and not isinstance(config.defaults_version, Version):
        raise ConfigError(
            "defaults_version: a Config object cannot tell which settings were left out; "
            "use RelayService.from_settings or RelayService.from_file"
        )


def _rows_of(version: int) -> dict[str, Tree]:
    return {name: value for number, rows in DEFAULTS.items() if number <= version for name, value in rows.items()}


def _find_sections(tree: Tree, path: Path, steps: list[str], version: int) -> Iterator[tuple[Path, dict[str, Tree]]]:
    """Yield the sections to which ``steps`` lead from ``tree``, and write out those that exist only by default."""
    if not steps:
        if isinstance(tree, dict):
            yield path, tree
        return

    step, *rest = steps
    if isinstance(tree, list) and step == EACH_ENTRY:
        for index, entry in enumerate(tree):
            yield from _find_sections(entry, (*path, index), rest, version)
    elif isinstance(tree, dict):
        default = default_at((*path, step), version)
        if isinstance(default, dict | list):
            tree.setdefault(step, default)
        yield from _find_sections(tree.get(step), (*path, step), rest, version)
