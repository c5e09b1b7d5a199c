"""Runs a plugin's coroutines as the plugin has chosen: eagerly on Twisted, or as asyncio tasks."""

from __future__ import annotations

import asyncio
import inspect
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Final, TypeVar

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.errors import ConfigError
from relay.hosting import asyncio_tasks
from relay.util.coroutines import run_eagerly

if TYPE_CHECKING:
    from relay.hosting.call_timing import CallTimer

T = TypeVar("T")
PluginClass = TypeVar("PluginClass", bound=type)

CLEANUP_S_MAX: Final = 5.0
"""How long a stopping plugin's cancelled tasks may take to end."""

_ASYNCIO_PACKAGES: Final = ("asyncio", "anyio", "sniffio")
_ASYNCIO_MESSAGES: Final = ("await wasn't used with future", "no running event loop", "inside a task")

log = Logger()

# The running tasks and their plugins. The event loop itself keeps only weak references to tasks.
_plugin_by_task: dict[asyncio.Task[Any], object] = {}


class _UsesAsyncio:
    """Marks the class of a plugin that is decorated with ``use_asyncio``."""


def use_asyncio(plugin_class: PluginClass) -> PluginClass:
    """Make a plugin's coroutines run as asyncio tasks, so that they can use libraries such as httpx and asyncpg.

    This class decorator applies to the plugin's hooks and tasks, and to the handlers that its ``routes()`` returns.
    They can still await Deferreds. When they are cancelled, they get ``asyncio.CancelledError``.
    """
    if not isinstance(plugin_class, type):
        raise TypeError(f"@use_asyncio decorates the class of a plugin, not {plugin_class!r}")
    plugin_class.__relay_asyncio__ = _UsesAsyncio()  # type: ignore[attr-defined]
    return plugin_class


def uses_asyncio(plugin: object) -> bool:
    """Return whether the class of ``plugin``, or a base class, is decorated with ``use_asyncio``."""
    return any(type(value) is _UsesAsyncio for base in type(plugin).__mro__ for value in vars(base).values())


class PluginRunner:
    """Runs the code of a plugin on Twisted, which is the default."""

    start: Callable[..., Any] = staticmethod(run_eagerly)
    """Start a coroutine. This has the arguments and the result of ``run_eagerly``."""

    def call(self, function: Callable[..., Any], *args: Any) -> Deferred[Any]:
        """Call a plain or asynchronous function, and return a Deferred for its result.

        Cancelling the Deferred cancels the function. It fires only when the function has ended.
        """
        return Deferred.fromCoroutine(_call(function, args))

    def adapt(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a version of a handler or hook whose result ``start`` or Twisted can wait for."""
        return function

    async def wait_for_cancelled(self) -> None:
        """Wait until the plugin's cancelled coroutines have had the chance to clean up."""
        # Twisted resumes a coroutine while it is being cancelled, so there is nothing to wait for.


class AsyncioRunner(PluginRunner):
    """Runs the code of a plugin in asyncio tasks."""

    def __init__(self, plugin: object, loop: asyncio.AbstractEventLoop) -> None:
        self._plugin = plugin
        self.loop = loop
        asyncio_tasks.allow_deferreds_in_tasks(loop)

    def start(self, coroutine: Coroutine[Any, Any, T], timer: CallTimer | None = None, label: str = "") -> Deferred[T]:
        """Run ``coroutine`` in a new task, and return a Deferred for its result."""
        context = copy_context()
        context.run(_current_runner.set, self)
        task = context.run(asyncio_tasks.start_task, self.loop, coroutine, timer, label)
        _plugin_by_task[task] = self._plugin
        task.add_done_callback(_plugin_by_task.pop)
        return Deferred.fromCoroutine(asyncio_tasks.wait_for_task(task))

    def call(self, function: Callable[..., Any], *args: Any) -> Deferred[Any]:
        return self.start(_call(function, args))

    def adapt(self, function: Callable[..., Any]) -> Callable[..., Any]:
        if inspect.iscoroutinefunction(function):
            return function

        def call_and_wrap_future(*args: Any, **kwargs: Any) -> Any:
            result = function(*args, **kwargs)
            return _wait_for_future(result) if isinstance(result, asyncio.Future) else result

        return call_and_wrap_future

    async def wait_for_cancelled(self) -> None:
        await self.start(self._wait_for_cancelled())

    async def _wait_for_cancelled(self) -> None:
        cancelled = [task for task, plugin in _plugin_by_task.items() if plugin is self._plugin and task.cancelling()]
        if not cancelled:
            return
        _, pending = await asyncio.wait(cancelled, timeout=CLEANUP_S_MAX)
        for task in pending:
            log.warn("{label} is still running {s:g} s after it was cancelled", label=task.get_name(), s=CLEANUP_S_MAX)


EAGER: Final = PluginRunner()
_current_runner: ContextVar[PluginRunner] = ContextVar("relay_plugin_runner", default=EAGER)


def current_runner() -> PluginRunner:
    """Return the runner of the plugin whose asyncio task, or child task, is running. Otherwise return ``EAGER``."""
    runner = _current_runner.get()
    # A reactor timer inherits the context of the code that scheduled it, so the variable alone is not enough.
    if isinstance(runner, AsyncioRunner) and asyncio.current_task(runner.loop) is None:
        return EAGER
    return runner


def runner_for(plugin: Any, reactor: object) -> PluginRunner:
    """Return the runner that ``plugin`` has chosen.

    Raises:
        ConfigError: The plugin uses asyncio, but ``reactor`` has no event loop.
    """
    if not uses_asyncio(plugin):
        return EAGER
    loop = asyncio_tasks.event_loop_of(reactor)
    if loop is None:
        raise ConfigError(
            f"the plugin {plugin.name} has @use_asyncio, but {type(reactor).__name__} has no asyncio event loop; "
            "set 'reactor: asyncio' in the configuration, run trial or twistd with --reactor=asyncio, "
            "or call twisted.internet.asyncioreactor.install() before your program imports the reactor"
        )
    return AsyncioRunner(plugin, loop)


def asyncio_advice(error: BaseException | None) -> str:
    """Return advice to append to a message about ``error`` if it comes from using asyncio outside a task, or ""."""
    if not isinstance(error, RuntimeError | TypeError | AssertionError | AttributeError):
        return ""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not modules or asyncio_tasks.__name__ in modules:
        return ""
    is_raised_by_asyncio = modules[-1].partition(".")[0] in _ASYNCIO_PACKAGES
    passes_through_anyio = any(module.startswith("anyio.") for module in modules)
    text = error.args[0] if error.args and type(error.args[0]) is str else ""
    has_known_message = any(message in text for message in _ASYNCIO_MESSAGES)
    if is_raised_by_asyncio or passes_through_anyio or has_known_message:
        return "; to await asyncio code, decorate the plugin's class with @relay.app.use_asyncio"
    return ""


async def _wait_for_future(future: asyncio.Future[T]) -> T:
    return await future


async def _call(function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    result = function(*args)
    return await result if isinstance(result, Awaitable) else result
