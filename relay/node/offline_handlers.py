"""Loads the handlers of a configuration's plugins, so that they can be described without a node."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from relay.app import Method
from relay.app.routing import RouteSpec, routes_of
from relay.config import Config
from relay.config.loader.load import review
from relay.errors import ConfigError
from relay.node.checks.plugin_settings import convert_settings, declaration_of
from relay.node.plugins import add_config_directory_to_path, load_plugins
from relay.node.process.directories import visit_working_directory
from relay.util.coroutines import APPLICATION_EXCEPTIONS


def load_handlers(file: str, environ: Mapping[str, str]) -> dict[str, Method]:
    """Return the methods that answer calls, by the name of the procedure. Raises ``ConfigError``.

    Errors outside the section ``handlers`` are ignored, because a build has none of the node's secrets.
    """
    config, errors, bad_paths, _ = review(file, environ)
    if any(path[:1] in ((), ("handlers",)) for path in bad_paths):
        raise ConfigError("\n".join(errors))

    add_config_directory_to_path(os.path.abspath(file))
    methods: dict[str, Method] = {}
    with visit_working_directory(config):
        for plugin in load_plugins(config.handlers):
            for spec in _route_specs(handler_objects(plugin, config)):
                if spec.pull and not spec.unknown:
                    methods |= dict.fromkeys(spec.names, Method(spec))
    return methods


def methods_of(instances: list[Any]) -> list[Method]:
    """Return all the handlers of these objects. Raises ``ConfigError`` if a node would refuse one."""
    return [Method(spec) for spec in _route_specs(instances)]


def _route_specs(instances: list[Any]) -> Iterator[RouteSpec]:
    for instance in instances:
        yield from routes_of(instance, getattr(instance, "prefix", ""))


def handler_objects(plugin: Any, config: Config) -> list[Any]:
    """Return the result of the plugin's ``routes``. Its settings must be valid only if that uses them."""
    if not hasattr(plugin, "routes"):
        return []

    settings_problem = ""
    declared = declaration_of(plugin)
    if declared is not None:
        attribute, _ = declared
        own_config = replace(config, plugin_settings={plugin.name: config.plugin_settings.get(plugin.name, {})})
        try:
            vars(plugin)[attribute] = convert_settings(own_config, [plugin])[plugin.name]
        except ConfigError as error:
            settings_problem = f"; its settings could not be loaded: {error}"

    try:
        return list(plugin.routes())
    except APPLICATION_EXCEPTIONS as error:
        reason = f"{type(error).__name__}: {error}{settings_problem}"
        raise ConfigError(f"routes() of the plugin {plugin.name} failed: {reason}") from error
