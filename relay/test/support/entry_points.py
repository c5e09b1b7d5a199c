"""An application that has every entry point, and a test case that makes the node call each of them.

An entry point does nothing until a test gives it a ``Behaviour``, which it then performs once. The application exists
in three styles: plain functions, Twisted coroutines and asyncio tasks.
"""

import asyncio
import inspect
from collections.abc import Callable

import attrs
import msgspec
from autobahn.twisted.wamp import ApplicationSession
from twisted.internet.defer import maybeDeferred
from twisted.internet.interfaces import IReactorThreads
from twisted.internet.task import deferLater
from twisted.python.threadpool import ThreadPool
from zope.interface import implementer

from relay.app import Context, PluginSettings, push, route, singleton, unknown, use_asyncio
from relay.errors import RelayError
from relay.node.core import CoreService
from relay.rooms import Room, backend_method
from relay.test.support.fixtures.in_process import InProcessCase, ThreadedLoopClock
from relay.util.coroutines import drop_driving_frames

PLAIN, TWISTED, ASYNCIO = "plain", "twisted", "asyncio"
TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
TRACED = {"traceparent": f"00-{TRACE_ID}-b7ad6b7169203331-01"}
PAUSE_S = 0.02

HANDLERS = ("call", "push", "unknown", "stream")
MESSAGE_HOOKS = ("before_message", "before_publish", "before_read", "after_message")
SESSION_HOOKS = ("accept", "authenticate", "session_started", "session_lost", "session_resumed", "session_ended")
PLUGIN_METHODS = ("tick", "start", "stop", "changed", "singleton")
CLIENT_CALLBACKS = ("provider", "job", "subscription", "on_push", "on_end", "on_state", "on_unclaimed")
ROOM_METHODS = ("created", "admit", "joined", "asked", "backend_method", "input", "step", "view", "left", "closed")
COMPONENT_CALLBACKS = ("onConnect", "onJoin", "onLeave", "onDisconnect", "procedure", "event")
ENTRY_POINTS = (
    *HANDLERS,
    *MESSAGE_HOOKS,
    *SESSION_HOOKS,
    *PLUGIN_METHODS,
    *CLIENT_CALLBACKS,
    *ROOM_METHODS,
    *COMPONENT_CALLBACKS,
)
ONLY_PLAIN = frozenset(ROOM_METHODS) - {"admit", "closed"}
ONLY_COROUTINES = frozenset(("stream", "singleton"))
AT_START = frozenset(("start", "singleton", "onConnect", "onJoin"))
AT_STOP = frozenset(("stop", "onLeave", "onDisconnect"))


def nothing():
    pass


@attrs.frozen
class Behaviour:
    """A coroutine calls ``first``, waits a moment, and calls ``last``. A plain function calls both at once.

    If ``last`` returns an awaitable, a coroutine awaits it, and a plain function returns it.
    """

    last: Callable
    first: Callable = nothing


class Script:
    """The behaviours that the entry points have yet to perform."""

    current = None
    """The script of the running test. The node imports rooms and components, so they cannot be given one."""

    def __init__(self, style):
        self.style = style
        self.clock = None
        self.pending = {}
        self.finished = []

    def perform(self, name):
        behaviour = self.pending.pop(name, None)
        if behaviour is None:
            return None
        try:
            behaviour.first()
            return behaviour.last()
        finally:
            self.finished.append(name)

    async def perform_slowly(self, name):
        behaviour = self.pending.pop(name, None)
        if behaviour is None:
            return
        try:
            behaviour.first()
            await (asyncio.sleep(PAUSE_S) if self.style == ASYNCIO else deferLater(self.clock, PAUSE_S))
        except BaseException:
            self.finished.append(name)
            raise
        try:
            result = behaviour.last()
        finally:
            self.finished.append(name)
        if inspect.isawaitable(result):
            try:
                await result
            finally:
                del result  # It may hold an error, whose traceback refers to this frame.

    def function(self, name):
        """Return the entry point ``name`` as a function of this script's style, which takes any arguments."""

        def plain(*args, **kwargs):
            return self.perform(name)

        async def coroutine(*args, **kwargs):
            await self.perform_slowly(name)

        return plain if self.style == PLAIN or name in ONLY_PLAIN else coroutine


class Settings(msgspec.Struct):
    version: int = 0


def create_handlers(script):
    if script.style == PLAIN:

        @route("")
        class Handlers:
            def call(self, ctx: Context):
                return script.perform("call")

            @push
            def push(self):
                return script.perform("push")

            @unknown
            def other(self):
                return script.perform("unknown")

        return Handlers()

    @route("")
    class SlowHandlers:
        async def call(self, ctx: Context):
            await script.perform_slowly("call")

        @push
        async def push(self):
            await script.perform_slowly("push")

        @unknown
        async def other(self):
            await script.perform_slowly("unknown")

        async def stream(self):
            await script.perform_slowly("stream")
            yield

    return SlowHandlers()


def create_plugins(script):
    """Return a plugin with all entry points, and one that opens a client with all callbacks."""

    class Shop:
        name = "shop"
        settings = PluginSettings(Settings)
        read_names = ("staff.*",)
        changed = settings.changed(script.function("changed"))

        def routes(self):
            return [create_handlers(script)]

        @singleton(light=True)
        async def task(self):
            await script.perform_slowly("singleton")

    for hook in (*MESSAGE_HOOKS, *SESSION_HOOKS, "tick", "start", "stop"):
        setattr(Shop, hook, script.function(hook))

    class Clients:
        name = "clients"
        client = None

        async def start(self, node):
            callbacks = {name: script.function(name) for name in ("on_state", "on_unclaimed")}
            client = await node.connect(user="inside", **callbacks)
            await client.register("provided", script.function("provider"))
            await client.consume("jobs", script.function("job"))
            await client.subscribe("events", script.function("subscription"))
            client.on_push("note", script.function("on_push"))
            self.client = client

    return [(use_asyncio(cls) if script.style == ASYNCIO else cls)() for cls in (Clients, Shop)]


def create_room_class(script):
    class Game(Room):
        pattern = "game.*"

    for name in ROOM_METHODS:
        setattr(Game, name, script.function(name))
    Game.backend_method = backend_method(lambda self: script.perform("backend_method"))
    Game.input = lambda self, player, value: script.perform("input")
    Game.view = lambda self, member: script.perform("view") or {}
    return use_asyncio(Game) if script.style == ASYNCIO else Game


def create_component_class(script):
    def after(step, name):
        """Return a lifecycle method that does what Autobahn needs, and then performs the behaviour."""

        def plain(self, *args):
            step(self, *args)
            return script.perform(name)

        async def coroutine(self, *args):
            step(self, *args)
            await script.perform_slowly(name)

        return plain if script.style == PLAIN else coroutine

    def register(session, details):
        session.register(script.function("procedure"), "component.procedure")
        session.subscribe(script.function("event"), "component.event")

    class Backend(ApplicationSession):
        onConnect = after(ApplicationSession.onConnect, "onConnect")
        onJoin = after(register, "onJoin")
        onLeave = after(ApplicationSession.onLeave, "onLeave")
        onDisconnect = after(ApplicationSession.onDisconnect, "onDisconnect")

    return use_asyncio(Backend) if script.style == ASYNCIO else Backend


def __getattr__(name):
    """Give the node the room and the component of the running test."""
    factories = {"Game": create_room_class, "Backend": create_component_class}
    if name not in factories or Script.current is None:
        raise AttributeError(name)
    return factories[name](Script.current)


def wrap_tasks(loop):
    """Have a task factory await each coroutine in its own, as Sentry's does. Return the exceptions that it sees."""
    previous = loop.get_task_factory() or (lambda loop, steps, **options: asyncio.Task(steps, loop=loop, **options))
    seen = []

    async def watch(coroutine):
        try:
            return await coroutine
        except Exception as error:
            seen.append(error)
            raise

    loop.set_task_factory(lambda loop, coroutine, **options: previous(loop, watch(coroutine), **options))
    return seen


@implementer(IReactorThreads)
class PooledClock(ThreadedLoopClock):
    """A fake reactor with a real thread pool."""

    def __init__(self, pool):
        super().__init__()
        self._pool = pool

    def getThreadPool(self):  # noqa: N802 - Twisted's name
        return self._pool


class EntryPointCase(InProcessCase):
    """Subclasses set ``style``. ``invoke`` makes the node call one entry point."""

    style = None
    real_step_s = 0.0002

    def setUp(self):
        self.script = Script(self.style)
        self.patch(Script, "current", self.script)
        self.pool = ThreadPool(0, 2)
        self.pool.start()
        self.addCleanup(self.pool.stop)
        self.addCleanup(self.flushLoggedErrors)
        self.settings = {}
        self.service = None
        self._numbers = iter(range(1, 10_000))

    @property
    def entry_points(self):
        """The entry points that exist in this style."""
        return [name for name in ENTRY_POINTS if name not in (ONLY_COROUTINES if self.style == PLAIN else ONLY_PLAIN)]

    @property
    def core(self):
        return self.service.parts[CoreService]

    def create_clock(self):
        clock = self.script.clock = PooledClock(self.pool)
        self.addCleanup(clock.close)
        return clock

    def stop(self):
        if self.service.running:
            super().stop()

    def start_node(self, *, waits=True):
        if self.service is not None:
            self.stop()
        self.plugins = create_plugins(self.script)
        self.start(
            *self.plugins,
            rooms={"classes": [f"{__name__}:Game"]},
            components=[{"classname": f"{__name__}.Backend", "realm": "default", "role": "trusted"}],
            queues=[{"pattern": "jobs", "deliveries_max": 1}],
            **self.settings,
        )
        self._outside = None
        self.is_usable = waits
        if waits:
            self.wait_until(lambda: self.core.hooks.has_started(self.plugins[-1]))
            self.pass_time(0.1)

    @property
    def outside(self):
        """A client that has logged in through the listener."""
        if self._outside is None:
            self._outside = self.connect_outside()
        return self._outside

    def prepare(self, name):
        """Make sure that a node is running in which ``name`` can be invoked."""
        if name not in AT_START and name != "on_state":
            if self.service is None or not self.is_usable:
                self.start_node()
            self.outside  # noqa: B018 - its login must not be taken for the invocation

    def invoke(self, name, behaviour):
        """Make the node call the entry point, and return when that has performed ``behaviour``."""
        self.prepare(name)
        performed = self.script.finished.count(name)
        self.script.pending[name] = behaviour
        trigger = getattr(self, f"_trigger_{name.replace(' ', '_')}", None) or self._trigger_of_group(name)
        maybeDeferred(trigger).addErrback(drop_driving_frames).addErrback(lambda failure: failure.trap(RelayError))
        try:
            self.wait_until(lambda: self.script.finished.count(name) > performed)
        except self.failureException:
            self.fail(f"the node has not called {name}")
        self.pass_time(0.1)

    def _trigger_of_group(self, name):
        if name in AT_START or name == "on_state":
            return lambda: self.start_node(waits=False)
        if name in AT_STOP:
            return self._stop_node
        if name == "backend_method":
            return self._call_room
        if name in ROOM_METHODS:
            return self._play
        if name in SESSION_HOOKS:
            return self._visit
        if name in MESSAGE_HOOKS:
            return lambda: self.outside.publish("news", 1, **TRACED)
        return nothing  # A timer calls it.

    def _stop_node(self):
        self.is_usable = False
        return self.service.stopService()

    async def _call_room(self):
        room = await self.outside.rooms.create(f"game.{next(self._numbers)}")
        try:
            await self.node.operate("room.call", {"room": room.name, "method": "backend_method"})
        finally:
            await room.leave()

    async def _play(self):
        room = await self.outside.rooms.create(f"game.{next(self._numbers)}")
        try:
            room.input(1)
            await deferLater(self.clock, 0.1)
            await room.ask("score")
        finally:
            await room.leave()

    async def _visit(self):
        client = await self.open_outside()
        self.session_of(client).peer.abort()
        await deferLater(self.clock, 0.1)
        await client.publish("news", 1)  # This waits for the session to be resumed.
        await client.close()

    def _trigger_call(self):
        return self.outside.call("call", **TRACED)

    def _trigger_push(self):
        return self.outside.push("push", **TRACED)

    def _trigger_unknown(self):
        return self.outside.call("anything", **TRACED)

    def _trigger_stream(self):
        return self.outside.call("stream", **TRACED)

    async def _trigger_before_read(self):
        subscription = await self.outside.subscribe(f"staff.{next(self._numbers)}", nothing)
        await subscription.unsubscribe()

    def _trigger_changed(self):
        self.reload(plugin_settings={"shop": {"version": next(self._numbers)}})

    def _trigger_provider(self):
        return self.outside.call("provided", **TRACED)

    def _trigger_job(self):
        return self.outside.enqueue("jobs", 1, **TRACED)

    def _trigger_subscription(self):
        return self.outside.publish("events", 1, **TRACED)

    def _trigger_on_push(self):
        return self.outside.push("note", 1, user="inside", **TRACED)

    def _trigger_on_unclaimed(self):
        return self.outside.push("other", 1, user="inside")

    async def _trigger_on_end(self):
        subscription = await self.plugins[0].client.subscribe("brief", nothing, on_end=self.script.function("on_end"))
        await subscription.unsubscribe()

    def _trigger_procedure(self):
        return self.outside.call("component.procedure")

    def _trigger_event(self):
        return self.outside.publish("component.event", 1)
