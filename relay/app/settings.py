"""Lets a plugin declare typed settings, which come from its entry under ``plugin_settings`` in the configuration."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Self, overload
from weakref import WeakSet

import msgspec

from relay.util.redaction import MASK
from relay.wire.typed.pydantic_bodies import is_model_class


class Secret(str):
    """The type of a setting such as a password. It is a ``str`` whose ``repr`` is masked."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(MASK)


class PluginSettings[SettingsT]:
    """Declares the settings of a plugin, as a class attribute with any name.

    On the plugin, that attribute holds the current settings from the time that ``routes`` is called. A reload replaces
    them. A test that runs no node can assign to the attribute.

    Args:
        struct: The ``msgspec.Struct`` or pydantic model that describes the plugin's entry in ``plugin_settings``.
    """

    # The node warns about the instances that no plugin has.
    _instances: ClassVar[WeakSet[PluginSettings[Any]]] = WeakSet()
    _owner: type | None = None

    def __init__(self, struct: type[SettingsT]) -> None:
        if not (isinstance(struct, type) and issubclass(struct, msgspec.Struct)) and not is_model_class(struct):
            raise TypeError(f"PluginSettings takes a subclass of msgspec.Struct or pydantic.BaseModel, not {struct!r}")
        self.struct = struct
        self._listeners: list[Callable[..., Any]] = []
        self._instances.add(self)

    def __set_name__(self, owner: type, name: str) -> None:
        self._owner = owner

    def changed[F: Callable[..., Any]](self, method: F) -> F:
        """Decorate a method to call with the previous settings after a reload has changed them. It may be async."""
        self._listeners.append(method)
        return method

    @overload
    def __get__(self, plugin: None, owner: type) -> Self: ...

    @overload
    def __get__(self, plugin: object, owner: type) -> SettingsT: ...

    def __get__(self, plugin: object, owner: type) -> Self | SettingsT:
        if plugin is None:
            return self
        # The node stores the settings in the plugin's own dictionary, which hides this descriptor.
        raise AttributeError(f"the settings of {owner.__name__} are not loaded yet; use them in routes() or start()")


def declared_settings(plugin: object) -> dict[str, PluginSettings[Any]]:
    """Return the ``PluginSettings`` attributes of the plugin's class, by name."""
    attributes: dict[str, Any] = {}
    for base in reversed(type(plugin).__mro__):
        attributes.update(vars(base))
    # isinstance() would read ``__class__``, which a lazy object in the user's class may compute.
    return {name: value for name, value in attributes.items() if issubclass(type(value), PluginSettings)}


def change_listeners(plugin: object, declaration: PluginSettings[Any]) -> list[Callable[..., Any]]:
    """Return the plugin's methods that are decorated with ``declaration.changed``, or that override such a method."""
    names = [
        name
        for base in reversed(type(plugin).__mro__)
        for name, value in vars(base).items()
        if any(value is listener for listener in declaration._listeners)
    ]
    return [getattr(plugin, name) for name in dict.fromkeys(names)]
