"""Finds each ``@singleton`` and ``PluginSettings`` in the application that relay will not use.

relay reads both only from the attributes of a plugin's class. Another decorator can hide one completely, so they are
not searched for: each adds itself to a set when it is created, and those that no plugin has are reported.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from types import FunctionType, ModuleType
from typing import Any

from relay.app.settings import PluginSettings, declared_settings
from relay.app.tasks import SingletonMethod, singletons_of
from relay.errors import is_own_module
from relay.interfaces import IRelayPlugin

Finding = tuple[str, str]
"""The name of the module that has the declaration, and the warning."""


def declaration_warnings(plugins: Sequence[Any], loaded_modules: Iterable[str]) -> list[str]:
    """Return a warning, with the remedy, for each declaration that has no effect.

    Args:
        loaded_modules: The names of the modules that were imported for the node. A process that embeds a node can
            have other code, which is left out unless these modules or the plugins refer to it.
    """
    findings = [*_unused_singletons(plugins), *_unused_settings(plugins), *_hidden_listeners(plugins)]
    if not findings:
        return []
    plugin_modules = [base.__module__ for plugin in plugins for base in type(plugin).__mro__]
    modules = _with_their_imports([*plugin_modules, *loaded_modules])
    return sorted({warning for module, warning in findings if module in modules})


def _unused_singletons(plugins: Sequence[Any]) -> Iterator[Finding]:
    used = {method for plugin in plugins for method in singletons_of(plugin).values()}
    for method in set(SingletonMethod.instances) - used:
        remedy = _remedy_for_singleton(method, plugins)
        if remedy:
            function = method.function
            where = f"{function.__module__}.{function.__qualname__}"
            yield function.__module__, f"{where} has @singleton, but relay will not run it; {remedy}"


def _remedy_for_singleton(method: SingletonMethod, plugins: Sequence[Any]) -> str:
    """Return what to do about a task that no plugin has, or "" if that is evidently intended."""
    if method.owner is None:
        return "make @singleton the outermost decorator of a method in the plugin's class"

    heirs = [type(plugin) for plugin in plugins if method.owner in type(plugin).__mro__]
    if not heirs:
        return "" if _is_part_of_a_plugin(method.owner) else "move it to the class of a plugin that the node loads"

    for heir in heirs:
        override = next((vars(base)[method.name] for base in heir.__mro__ if method.name in vars(base)), None)
        if type(override) is FunctionType:
            return f"add @singleton to its override in {heir.__name__}, or write '{method.name} = None' there"
    return ""


def _unused_settings(plugins: Sequence[Any]) -> Iterator[Finding]:
    used = {declaration for plugin in plugins for declaration in declared_settings(plugin).values()}
    plugin_classes = {base for plugin in plugins for base in type(plugin).__mro__}
    for declaration in set(PluginSettings._instances) - used:
        owner = declaration._owner
        if owner is not None and (owner in plugin_classes or _is_part_of_a_plugin(owner)):
            continue  # A subclass has replaced it, or its plugin is meant for another node.

        struct = declaration.struct
        place = "outside a class body" if owner is None else f"in {owner.__module__}.{owner.__qualname__}"
        warning = (
            f"PluginSettings({struct.__name__}) is declared {place}, where relay will not load it; "
            "make it an attribute of the plugin's class, and pass the plugin to the code that needs the settings"
        )
        yield (owner or struct).__module__, warning


def _hidden_listeners(plugins: Sequence[Any]) -> Iterator[Finding]:
    for plugin in plugins:
        for name, declaration in declared_settings(plugin).items():
            classes = {*type(plugin).__mro__, *_with_subclasses(declaration._owner or type(plugin))}
            attributes = {id(value) for class_ in classes for value in vars(class_).values()}
            for listener in declaration._listeners:
                if id(listener) not in attributes:
                    where = getattr(listener, "__qualname__", "a method")
                    warning = (
                        f"{where} has @{name}.changed, but relay will not call it; "
                        f"make that the outermost decorator of a method of the plugin {plugin.name}"
                    )
                    yield type(plugin).__module__, warning


def _is_part_of_a_plugin(class_: type) -> bool:
    """Return whether ``class_`` or a subclass says that it is a plugin. Nodes need not load all of a module's."""
    return any(IRelayPlugin.implementedBy(each) for each in _with_subclasses(class_))


def _with_subclasses(class_: type) -> Iterator[type]:
    yield class_
    subclasses: list[type] = type.__subclasses__(class_)
    for subclass in subclasses:
        yield from _with_subclasses(subclass)


def _with_their_imports(names: Iterable[str]) -> set[str]:
    """Return ``names``, and the modules that their globals lead to, other than through relay or Python's library."""
    found: set[str] = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        if name in found or name == "relay" or is_own_module(name) or name.partition(".")[0] in sys.stdlib_module_names:
            continue
        found.add(name)
        module = sys.modules.get(name)
        if type(module) is ModuleType:  # Reading any other kind of module could run its code.
            origins = map(_module_of, list(vars(module).values()))
            pending += [origin for origin in origins if isinstance(origin, str)]
    return found


def _module_of(value: Any) -> object:
    """Return the name of the module that is or defines ``value``. ``isinstance`` would evaluate a lazy object."""
    if type(value) is ModuleType:
        return vars(value).get("__name__")
    if type(value) is FunctionType:
        return value.__module__
    class_ = value if issubclass(type(value), type) else type(value)
    return vars(class_).get("__module__")
