"""Declares interfaces that are zope interfaces at run time, and ordinary classes for type checkers.

Without a plugin, a type checker takes the first parameter of a zope interface's method for ``self``, and rejects every
call. So an interface that applications call is written like this:

    class IExample(TypedInterface, metaclass=ZopeInterface):
        def greet(self, name: str) -> str: ...

The plugin mypy-zope recognises it by its metaclass. It must not be a ``Protocol``, because mypy would then ignore which
classes have declared that they implement it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

__all__ = ["Attribute", "TypedInterface", "ZopeInterface", "implementer"]

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, TypeVar

    MYPY = False  # mypy takes this for true.
    if MYPY:
        from zope.interface.interface import InterfaceClass as _ZopeMetaclass
    else:
        # pyright would read zope's source, in which that class is no metaclass.
        class _ZopeMetaclass(type): ...

    Class = TypeVar("Class", bound=type)

    class ZopeInterface(_ZopeMetaclass, type):
        """The methods that every zope interface has."""

        def providedBy(cls, instance: object) -> bool:
            """Return whether ``instance`` declares that it provides the interface."""

        def implementedBy(cls, class_: type) -> bool:
            """Return whether ``class_`` declares that it implements the interface."""

    class TypedInterface:
        """Stands for ``zope.interface.Interface``, whose subclasses plain mypy would allow to have any attribute."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            """Adapt an object to the interface."""

    def Attribute(description: str) -> Any:
        """Declare an attribute of any type. This is ``zope.interface.Attribute``."""

    def implementer(*interfaces: object) -> Callable[[Class], Class]:
        """Declare the interfaces of a class. This is ``zope.interface.implementer``, which has no annotations."""

else:
    from inspect import isfunction

    from zope.interface import Attribute, Interface, implementer
    from zope.interface.interface import InterfaceClass, fromFunction

    TypedInterface = Interface

    def ZopeInterface(name, bases, namespace):
        """Create a zope interface from the body of a class. Its methods lose their ``self``."""
        members = {
            key: fromFunction(value, imlevel=1, name=key) if isfunction(value) and not key.startswith("__") else value
            for key, value in namespace.items()
        }
        return InterfaceClass(name, bases, members)
