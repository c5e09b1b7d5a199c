"""Helps to avoid reference cycles, which keep their memory until the next full garbage collection."""

from __future__ import annotations

from collections.abc import Callable
from types import MethodType
from typing import cast
from weakref import ProxyTypes, proxy, ref


def weak_proxy[T](owner: T) -> T:
    """Return a stand-in for ``owner``, for a part of it that is never used without it. ``owner`` may be one already."""
    return cast(T, owner if type(owner) in ProxyTypes else proxy(owner))


def weak_callback[**P, T](callback: Callable[P, T]) -> Callable[P, T | None]:
    """Return a callback that does not keep the object of a bound method alive, and does nothing once that is gone.

    Any other callable is returned as it is.
    """
    if not isinstance(callback, MethodType):
        return callback
    owner_ref = ref(callback.__self__)
    function: Callable[..., T] = callback.__func__

    def call(*args: P.args, **kwargs: P.kwargs) -> T | None:
        owner = owner_ref()
        return None if owner is None else function(owner, *args, **kwargs)

    return call


def copy_error[Error: BaseException](error: Error) -> Error:
    """Return a copy of a stored error, to be raised in its place.

    The original's traceback would grow each time that it is raised, and would refer to the object that stores it. Only
    relay's own classes are copied, because another may have state outside its dictionary.
    """
    cls = type(error)
    if not cls.__module__.startswith("relay."):
        return error
    copy = cls.__new__(cls, *error.args)
    copy.__dict__.update(error.__dict__)
    copy.__cause__ = error.__cause__
    copy.__context__ = error.__context__
    copy.__suppress_context__ = error.__suppress_context__
    return copy.with_traceback(error.__traceback__)
