"""Loads the application's plugins, in this order:

1. Discovered plugins, sorted by name: objects in ``relay.plugins`` that provide ``IPlugin`` and ``IRelayPlugin``.
2. The ``module:attribute`` entries of ``handlers.plugins``. Each is an object, or a class to instantiate. The
   module may be in the configuration file's directory.
3. The objects that an embedding application has passed to ``RelayService.add_plugin``.

If a module cannot be imported, the node does not start, because its plugin may be the one that checks access. A
misspelled hook would never be called, so it prevents start-up if its name has one of ``HOOK_PREFIXES``, or narrowly
misses that of a guard (``relay.node.checks.hook_names``).
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterable
from typing import Any, Final

from twisted.logger import Logger
from twisted.plugin import getPlugins, pluginPackagePaths
from twisted.python.modules import getModule

from relay import plugins as drop_ins
from relay.config import Handlers
from relay.errors import BadName, ConfigError
from relay.hooks import HOOKS
from relay.interfaces import IRelayPlugin
from relay.node.checks.hook_names import check_hook_names
from relay.node.checks.plugin_settings import declaration_of
from relay.node.checks.read_hooks import check_read_hook, has_read_hook
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.wire.names import check_pattern
from relay.wire.spelling import closest_name

NAME_CHARACTERS_MAX: Final = 64
TICK_S_MIN: Final = 0.001
TICK_S_MAX: Final = 86_400
# Attributes with these prefixes must be hooks, so plugins cannot use the prefixes for anything else.
HOOK_PREFIXES: Final = ("before_", "after_", "session_")

log = Logger()


def load_plugins(handlers: Handlers, host_plugins: Iterable[object] = ()) -> list[Any]:
    """Return all plugins in the order in which their hooks are called. May raise ``ConfigError``."""
    plugins: list[Any] = []
    if handlers.discover:
        drop_ins.__path__ += [path for path in pluginPackagePaths(drop_ins.__name__) if path not in drop_ins.__path__]
        _import_drop_ins()
        plugins += sorted(getPlugins(IRelayPlugin, drop_ins), key=lambda plugin: str(plugin.name))
    plugins += [_load_plugin(reference) for reference in handlers.plugins]
    plugins += host_plugins
    # A plugin may be both discovered and listed.
    plugins = list({id(plugin): plugin for plugin in plugins}.values())

    names: set[str] = set()
    for plugin in plugins:
        _check_plugin(plugin)
        if plugin.name in names:
            raise ConfigError(f"handlers: two plugins have the name {plugin.name!r}")
        names.add(plugin.name)
    return plugins


def _import_drop_ins() -> None:
    """Import each module in ``relay.plugins``, or raise ``ConfigError``. Twisted's discovery only logs a failure."""
    for module in getModule(drop_ins.__name__).iterModules():
        try:
            importlib.import_module(module.name)
        except APPLICATION_EXCEPTIONS as error:
            log.failure("importing {module} failed", module=module.name)
            raise ConfigError(
                f"handlers.discover: importing {module.name} failed: {type(error).__name__}: {error}; correct or "
                "remove that module, or set `discover: false` and list your plugins in handlers.plugins"
            ) from error


def add_config_directory_to_path(path: str | None) -> None:
    """Append the directory of the configuration file ``path`` to ``sys.path``."""
    directory = os.path.dirname(os.path.abspath(path)) if path else ""
    if directory and directory not in sys.path:
        sys.path.append(directory)


def import_attribute(reference: str, setting: str) -> Any:
    """Import and return the object named by ``module:attribute``.

    On failure, raise a ``ConfigError`` that names ``setting``.
    """
    where = f"{setting}, {reference!r}"
    module_name, _, attribute = reference.partition(":")
    if not module_name or not attribute:
        raise ConfigError(f"{where}: write it as module:attribute")

    try:
        target: Any = importlib.import_module(module_name)
    except APPLICATION_EXCEPTIONS as error:
        log.failure("importing {module} failed", module=module_name)
        raise ConfigError(f"{where}: importing {module_name} failed: {type(error).__name__}: {error}") from error

    for part in attribute.split("."):
        if not hasattr(target, part):
            closest = closest_name(part, dir(target))
            hint = f", did you mean {closest!r}?" if closest else ""
            raise ConfigError(f"{where}: {module_name} has no {attribute!r}{hint}")
        target = getattr(target, part)
    return target


def _load_plugin(reference: str) -> Any:
    """Return the plugin that ``reference`` names, instantiating it if it is a class."""
    plugin = import_attribute(reference, "handlers.plugins")
    if not isinstance(plugin, type):
        return plugin
    try:
        return plugin()
    except APPLICATION_EXCEPTIONS as error:
        log.failure("creating {reference} failed", reference=reference)
        raise ConfigError(f"handlers.plugins, {reference!r}: {type(error).__name__}: {error}") from error


def _check_patterns(plugin: Any, attribute: str) -> None:
    label = f"the plugin {plugin.name}: {attribute}"
    patterns = getattr(plugin, attribute, None)
    if patterns is None:
        return
    if not isinstance(patterns, list | tuple | set | frozenset) or not all(
        isinstance(pattern, str) for pattern in patterns
    ):
        raise ConfigError(f"{label} must be a list such as ['chat.**'], not {patterns!r}")
    for pattern in patterns:
        try:
            check_pattern(pattern)
        except BadName as error:
            raise ConfigError(f"{label} has the pattern {pattern!r}: {error}") from error


def _check_plugin(plugin: Any) -> None:
    label = f"the plugin {type(plugin).__name__}"
    name = getattr(plugin, "name", None)
    if not isinstance(name, str) or not name.isprintable() or "." in name or not 0 < len(name) <= NAME_CHARACTERS_MAX:
        raise ConfigError(f"{label} needs a name: 1-{NAME_CHARACTERS_MAX} characters without '.'")

    tick_s = getattr(plugin, "tick_s", TICK_S_MIN)
    if not isinstance(tick_s, int | float) or not TICK_S_MIN <= tick_s <= TICK_S_MAX:
        raise ConfigError(
            f"the plugin {name}: tick_s must be the seconds between ticks, {TICK_S_MIN} to {TICK_S_MAX}, not {tick_s!r}"
        )

    if hasattr(plugin, "before_subscribe"):
        raise ConfigError(
            f"the plugin {name}: relay has no hook 'before_subscribe', because a refused client could still read the "
            "channel through a pattern or its history. To guard channels, use before_read with read_names; to count "
            "or limit subscriptions, use before_message"
        )

    declaration_of(plugin)
    _check_patterns(plugin, "message_names")
    if has_read_hook(plugin):
        _check_patterns(plugin, "read_names")
        check_read_hook(plugin)
    for attribute in dir(plugin):
        if attribute.startswith(HOOK_PREFIXES) and attribute not in HOOKS:
            closest = closest_name(attribute, HOOKS)
            hint = f", did you mean {closest!r}?" if closest else ""
            raise ConfigError(f"the plugin {name}: relay has no hook {attribute!r}{hint}")
    for text in check_hook_names(plugin):
        log.warn("{sentence}", sentence=text)
