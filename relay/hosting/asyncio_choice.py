"""Lets the application choose to have its coroutines run as asyncio tasks.

A plain function still runs at once, except that ``start``, ``stop``, ``authenticate`` and ``changed`` methods run in a
task. A streaming handler runs in one task from its first reply to its last, and a subscription's callback handles its
events one after another in one task.
"""

from __future__ import annotations

import asyncio
import traceback
from typing import Final

from relay.errors import ConfigError
from relay.hosting import asyncio_tasks

_ASYNCIO_PACKAGES: Final = ("asyncio", "anyio", "sniffio")
_ASYNCIO_MESSAGES: Final = ("await wasn't used with future", "no running event loop", "inside a task")


class _UsesAsyncio:
    """Marks a class that is decorated with ``use_asyncio``."""


def use_asyncio[PluginClass: type](plugin_class: PluginClass) -> PluginClass:
    """Make a plugin's coroutines run as asyncio tasks, so that they can use libraries such as httpx and asyncpg.

    This class decorator applies to the plugin's hooks and tasks, and to the handlers that its ``routes()`` returns.
    They can still await Deferreds. When they are cancelled, they get ``asyncio.CancelledError``. The class of a room or
    of a component can have it too.
    """
    if not isinstance(plugin_class, type):
        raise TypeError(f"@use_asyncio decorates the class of a plugin, not {plugin_class!r}")
    plugin_class.__relay_asyncio__ = _UsesAsyncio()  # type: ignore[attr-defined]
    return plugin_class


def uses_asyncio(cls: type) -> bool:
    """Return whether ``cls``, or a base class, is decorated with ``use_asyncio``."""
    return any(type(value) is _UsesAsyncio for base in cls.__mro__ for value in vars(base).values())


def chosen_loop(cls: type, description: str, reactor: object) -> asyncio.AbstractEventLoop | None:
    """Return the event loop on which the coroutines of ``cls`` run as tasks, or None if they run on Twisted.

    Args:
        description: Names the class in the error, as in "the plugin shop".

    Raises:
        ConfigError: The class uses asyncio, but ``reactor`` has no event loop.
    """
    if not uses_asyncio(cls):
        return None
    loop = asyncio_tasks.event_loop_of(reactor)
    if loop is None:
        raise ConfigError(
            f"{description} has @use_asyncio, but {type(reactor).__name__} has no asyncio event loop; "
            "set 'reactor: asyncio' in the configuration, run trial or twistd with --reactor=asyncio, "
            "or call twisted.internet.asyncioreactor.install() before your program imports the reactor"
        )
    asyncio_tasks.allow_deferreds_in_tasks(loop)
    return loop


def is_asyncio_misuse(error: BaseException | None) -> bool:
    """Return whether ``error`` seems to come from using asyncio outside a task."""
    if not isinstance(error, RuntimeError | TypeError | AssertionError | AttributeError):
        return False
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not modules:
        return False
    is_raised_by_asyncio = modules[-1].partition(".")[0] in _ASYNCIO_PACKAGES
    passes_through_anyio = any(module.startswith("anyio.") for module in modules)
    text = error.args[0] if error.args and type(error.args[0]) is str else ""
    has_known_message = any(message in text for message in _ASYNCIO_MESSAGES)
    return is_raised_by_asyncio or passes_through_anyio or has_known_message
