"""Declares interfaces that are zope interfaces at run time, and protocols for type checkers.

Without a plugin, a type checker takes the first parameter of a zope interface's method for ``self``, and rejects every
call. So an interface that applications call is written as a protocol:

    class IExample(Protocol, metaclass=ZopeInterface):
        def greet(self, name: str) -> str: ...

A member under ``if TYPE_CHECKING`` is known to type checkers, but zope does not require it of an implementation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

__all__ = ["Attribute", "ZopeInterface", "implementer"]

if TYPE_CHECKING:
    from abc import ABCMeta
    from collections.abc import Callable
    from typing import Any, TypeVar

    Class = TypeVar("Class", bound=type)

    class ZopeInterface(ABCMeta):
        """The methods that every zope interface has."""

        def providedBy(cls, instance: object) -> bool:
            """Return whether ``instance`` declares that it provides the interface."""

        def implementedBy(cls, class_: type) -> bool:
            """Return whether ``class_`` declares that it implements the interface."""

    def Attribute(description: str) -> Any:
        """Declare an attribute of any type. This is ``zope.interface.Attribute``."""

    def implementer(*interfaces: object) -> Callable[[Class], Class]:
        """Declare the interfaces of a class. This is ``zope.interface.implementer``, which has no annotations."""

else:
    from inspect import isfunction
    from typing import Protocol

    from zope.interface import Attribute, Interface, implementer
    from zope.interface.interface import InterfaceClass, fromFunction

    def ZopeInterface(name, bases, namespace):
        """Create a zope interface from the body of a protocol. Its methods lose their ``self``."""
        members = {
            key: fromFunction(value, imlevel=1, name=key) if isfunction(value) and not key.startswith("__") else value
            for key, value in namespace.items()
        }
        interfaces = tuple(base for base in bases if base is not Protocol)
        return InterfaceClass(name, interfaces or (Interface,), members)
