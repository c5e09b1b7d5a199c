"""Checks the ``config_sources`` section. ``relay.config.loader.source_overlap`` has the check of paths."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator

from relay.config import Config
from relay.config.config_sources import ConfigSource
from relay.config.loader.own_paths import contains
from relay.config.loader.source_overlap import overlap_message
from relay.config.registry import Registry
from relay.node.data_layout import has_separate_stores


def check_config_sources(config: Config) -> Iterator[str]:
    """Check that each source has one location, and shares neither it nor its names with anything else."""
    if config.config_sources and has_separate_stores(config):
        yield "config_sources: these nodes share no store for $config; use a cluster or store.kind: redis"

    for index, source in enumerate(config.config_sources):
        if bool(source.directory) == bool(source.registry_prefix):
            yield f"config_sources[{index}]: give either directory or registry_prefix"
        elif source.registry_prefix:
            for problem in _check_registry_prefix(source.registry_prefix, config.registry):
                yield f"config_sources[{index}].registry_prefix: {problem}"

    for (first_index, first), (index, second) in itertools.combinations(enumerate(config.config_sources), 2):
        if first.covers(second.realm, f"{second.prefix}.") or second.covers(first.realm, f"{first.prefix}."):
            yield f"config_sources[{index}].prefix: it overlaps that of config_sources[{first_index}]; choose another"
        elif (first.writable or second.writable) and _share_documents(first, second):
            yield (
                f"config_sources[{index}]: it has documents in common with config_sources[{first_index}], and one of "
                "them is writable; give each a location of its own"
            )


def code_overlaps(config: Config) -> Iterator[str]:
    """Yield an error message for each directory that overlaps code. Call this after importing the plugins."""
    for index, source in enumerate(config.config_sources):
        if not source.directory:
            continue
        for name, location in _code_locations():
            if contains(source.directory, location) or contains(location, source.directory):
                yield overlap_message(index, source, f"the code of {name} ({location})")
                break


def _code_locations() -> Iterator[tuple[str, str]]:
    """Yield the name and the directory or file of each top-level module that has been imported."""
    for name, module in list(sys.modules.items()):
        # Some modules import others when an attribute is looked up, so use their dictionaries.
        attributes = getattr(module, "__dict__", {})
        if "." not in name:
            for location in (*attributes.get("__path__", ()), attributes.get("__file__")):
                if isinstance(location, str):
                    yield name, location


def _check_registry_prefix(prefix: str, registry: Registry | None) -> Iterator[str]:
    if registry is None or registry.kind not in ("etcd", "consul"):
        yield "it needs the section registry, with the kind etcd or consul"
    elif any(segment in ("", ".", "..") for segment in prefix.strip("/").split("/")):
        yield f"{prefix!r} is not a prefix such as /config"
    elif registry.config_key and _keys_overlap(prefix, registry.config_key):
        yield "it overlaps registry.config_key, which holds the node's own configuration; choose another"
    elif registry.kind == "etcd" and _keys_overlap(prefix, registry.prefix):
        yield "it overlaps registry.prefix, under which nodes and services register; choose another"


def _share_documents(first: ConfigSource, second: ConfigSource) -> bool:
    if first.directory and second.directory:
        return contains(first.directory, second.directory) or contains(second.directory, first.directory)
    if first.registry_prefix and second.registry_prefix:
        return _keys_overlap(first.registry_prefix, second.registry_prefix)
    return False


def _keys_overlap(first: str, second: str) -> bool:
    first = first.strip("/") + "/"
    second = second.strip("/") + "/"
    return first.startswith(second) or second.startswith(first)
