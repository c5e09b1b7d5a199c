"""Finds the plugins, room classes and components that do not exist, without importing code into a running node."""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec

from relay.config import Config


def missing_code(config: Config, started: Config) -> Iterator[str]:
    """Yield a message for each reference that a restart would not find, apart from those that are in ``started``."""
    importlib.invalidate_caches()
    loaded = set(_references(started))
    for setting, reference in _references(config):
        if (setting, reference) in loaded:
            continue
        module, _, attribute = reference.partition(":")
        if not attribute or "" in module.split("."):
            yield f"{setting}, {reference!r}: write it as module:attribute"
        elif (spec := _find_module(module)) is None:
            yield f"{setting}, {reference!r}: there is no module {module}; put it beside the file, or install it"
        elif not _may_define(spec, attribute.partition(".")[0]):
            yield f"{setting}, {reference!r}: {module} has no {attribute!r}"


def _references(config: Config) -> Iterator[tuple[str, str]]:
    yield from (("handlers.plugins", reference) for reference in config.handlers.plugins)
    yield from (("rooms.classes", reference) for reference in config.rooms.classes)
    # A component may also be written as ``module.Class``.
    yield from (("components", each.classname) for each in config.components if ":" in each.classname)


def _find_module(name: str) -> ModuleSpec | None:
    """Like ``find_spec``, which would import the packages above the module."""
    package, _, module = name.rpartition(".")
    if not package:
        return find_spec(name)
    parent = _find_module(package)
    if parent is None or parent.submodule_search_locations is None:
        return None
    return PathFinder.find_spec(module, list(parent.submodule_search_locations))


def _may_define(spec: ModuleSpec, name: str) -> bool:
    if not isinstance(spec.loader, SourceFileLoader):
        return True
    source = spec.loader.get_data(spec.loader.path).decode(errors="replace")
    return re.search(rf"\b{re.escape(name)}\b|import \*|__getattr__|globals\(\)", source) is not None
