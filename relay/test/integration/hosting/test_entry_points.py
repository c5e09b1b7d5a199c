"""What the application can rely on, tested at every place where relay calls it.

``docs/reference/plugin-behavior.md`` lists these properties. Each test takes one of them through all entry points.
``test_endings`` does the same for the ways in which a real process ends.
"""

import ast
import asyncio
import contextlib
import contextvars
import inspect
import json
import logging
import sys
import threading

from opentelemetry.trace import get_current_span
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThreadPool
from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from relay import app
from relay.config import Log
from relay.hooks import HOOKS
from relay.hosting.host import OVERRUN_S
from relay.hosting.stacks import describe_wait
from relay.node.checks.declarations import declaration_warnings
from relay.node.health import HealthService
from relay.node.in_process.component_callbacks import LIFECYCLE_METHODS
from relay.node.in_process.service import CALLBACKS
from relay.node.process.logs import LogLevelFilter, json_line
from relay.node.process.stdlib_logging import LoggingBridge
from relay.rooms import Room
from relay.test.support import entry_points
from relay.test.support.entry_points import (
    ASYNCIO,
    AT_STOP,
    ENTRY_POINTS,
    ONLY_PLAIN,
    PLAIN,
    TRACE_ID,
    TWISTED,
    Behaviour,
    EntryPointCase,
)
from relay.test.support.fixtures.otel import SpanCollector
from relay.test.support.paths import TESTS
from relay.util.coroutines import CANCELLATIONS

TENANT = contextvars.ContextVar("tenant", default="nobody")
REGION = contextvars.ContextVar("region", default="nowhere")

EXEMPT = {
    "on_gap": "It is called as on_state is, and needs a fault between nodes.",
    "on_recovered": "It is called as on_state is, and needs a session that the node has ended.",
    "on_notice": "It is called as on_state is.",
    "away": "It is called as left is.",
    "back": "It is called as left is.",
    "save": "It is called as created is, and needs a second node.",
    "restore": "It is called as created is, and needs a second node.",
    "routes": "Like imports and constructors, it runs once in the base context, and its exception stops the node.",
    "Worker": "It runs in a process of its own. test_backend_application has the same tests for it.",
    "collect": "A Prometheus collector runs in a thread of relay's, and is no invocation.",
    "protocols": "A custom protocol's parser runs for each byte, and is no invocation.",
}
"""The places where relay calls the application that are not tested here, each with the reason."""

MODULES_WITH_ENTRIES = {
    "app/application.py": entry_points.HANDLERS,
    "core/auth/plugin_hook.py": ["authenticate"],
    "core/rooms/runner.py": entry_points.ROOM_METHODS,
    "hooks.py": ["start", "stop"],
    "hosting/plugin_hook.py": list(HOOKS),
    "node/in_process/callback_host.py": entry_points.CLIENT_CALLBACKS,
    "node/in_process/component_callbacks.py": entry_points.COMPONENT_CALLBACKS,
    "node/in_process/runtime.py": [],  # The client's own background tasks.
    "node/plugin_settings.py": ["changed"],
    "node/singletons/task.py": ["singleton"],
}

TRACED = {*entry_points.HANDLERS, *entry_points.MESSAGE_HOOKS, "provider", "job", "subscription", "on_push"}
TRACED -= {"before_read"}
"""The entry points that handle a message with a ``traceparent``. WAMP carries none."""


class CompletenessTests(SynchronousTestCase):
    def test_every_hook_and_callback_is_tested_or_exempt(self):
        room_methods = {name for name, value in vars(Room).items() if inspect.isfunction(value)}
        room_callbacks = room_methods - {"send", "kick", "close", "near"}
        names = {*HOOKS, *CALLBACKS, *LIFECYCLE_METHODS, *room_callbacks}
        self.assertEqual(names - {*ENTRY_POINTS, *EXEMPT}, set())

    def test_every_module_that_creates_an_entry_is_tested(self):
        package = TESTS.parent
        modules = set()
        for path in package.rglob("*.py"):
            text = "" if TESTS in path.parents else path.read_text("utf-8")
            if "relay.hosting.entry" in text:
                calls = (node.func for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call))
                if any(getattr(function, "id", "") == "Entry" for function in calls):
                    modules.add(path.relative_to(package).as_posix())
        self.assertEqual(modules, set(MODULES_WITH_ENTRIES))
        self.assertEqual({name for names in MODULES_WITH_ENTRIES.values() for name in names}, set(ENTRY_POINTS))


class Tracker(logging.Handler):
    """Listens to ``logging`` as an error tracker does, and notes the tenant at the time of each exception."""

    def __init__(self):
        super().__init__(logging.ERROR)
        self.events = []

    def emit(self, record):
        if record.exc_info:
            self.events.append((str(record.exc_info[1]), TENANT.get()))


class Properties:
    """The tests, which are run for each style."""

    def check(self, observe, expected, names=None):
        """Assert that ``observe(name)`` returns ``expected`` for each entry point, and show all that differ."""
        names = [name for name in self.entry_points if names is None or name in names]
        self.assertTrue(names)
        outcomes = {name: contextvars.copy_context().run(observe, name) for name in names}
        self.assertEqual({name: outcome for name, outcome in outcomes.items() if outcome != expected}, {})

    def read(self, name, getter):
        """Return what ``getter`` returns inside the entry point."""
        seen = []
        self.invoke(name, Behaviour(lambda: seen.append(getter())))
        return seen[0]

    def observe_log(self, convert):
        entries = []

        def observer(event):
            entries.append(convert(event))

        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)
        return entries

    def test_variable_does_not_pass_to_a_later_invocation(self):
        def observe(name):
            self.invoke(name, Behaviour(first=lambda: TENANT.set("ann"), last=lambda: TENANT.set("bea") and None))
            return TENANT.get(), self.read(name, TENANT.get), self.read("call", TENANT.get)

        self.check(observe, ("nobody", "nobody", "nobody"))

    def test_variable_of_the_embedding_program_reaches_every_invocation(self):
        self.addCleanup(REGION.reset, REGION.set("north"))
        self.check(lambda name: self.read(name, REGION.get), "north")

    def test_one_context_lasts_from_the_first_step_to_the_last(self):
        def observe(name):
            tokens, seen = [], []

            def last():
                seen.append(TENANT.get())
                TENANT.reset(tokens[0])
                seen.append(TENANT.get())

            self.invoke(name, Behaviour(first=lambda: tokens.append(TENANT.set("ann")), last=last))
            return seen

        self.check(observe, ["ann", "nobody"])

    def test_context_reaches_threads_and_does_not_stay_in_them(self):
        def observe(name):
            seen = []

            def in_thread():
                seen.append(TENANT.get())
                TENANT.set("left behind")

            def last():
                deferToThreadPool(self.clock, self.pool, in_thread)
                app.run_in_thread(in_thread)

            self.invoke(name, Behaviour(first=lambda: TENANT.set("ann"), last=last))
            self.wait_until(lambda: len(seen) == 2)
            return seen, self.wait(deferToThreadPool(self.clock, self.pool, TENANT.get))

        self.check(observe, (["ann", "ann"], "nobody"))

    def test_exception_is_reported_once_and_inside_its_context(self):
        tracker = Tracker()
        self.patch(logging.root, "handlers", [tracker])
        logged = self.observe_log(lambda event: f"{formatEvent(event)} {event.get('log_failure', '')}")

        def observe(name):
            text = f"<{name} has failed>"

            def last():
                raise LookupError(text)

            self.invoke(name, Behaviour(first=lambda: TENANT.set("ann"), last=last))
            listed = sum(error.count for error in self.core.errors if text in error.message)
            tenants = [tenant for message, tenant in tracker.events if message == text]
            # A node whose plugin has not started also says why it stops.
            entries = [entry for entry in logged if text in entry and "LookupError" in entry]
            return listed, tenants, len(entries)

        self.check(observe, (1, ["ann"], 1))

    def test_log_record_keeps_its_name_level_and_traceback(self):
        self.patch(logging, "lastResort", None)
        self.patch(logging.root, "handlers", [])
        self.addCleanup(logging.setLogRecordFactory, logging.getLogRecordFactory())
        LoggingBridge(LogLevelFilter(Log())).install(self.create_clock())
        entries = self.observe_log(lambda event: json.loads(json_line(event)))

        def observe(name):
            def last():
                logging.getLogger("shop.orders").warning(name, exc_info=LookupError("out of stock"))

            self.invoke(name, Behaviour(last))
            own = [entry for entry in entries if entry["message"] == name]
            return [(entry["logger"], entry["level"], "out of stock" in str(entry)) for entry in own]

        self.check(observe, [("shop.orders", "warn", True)])

    def test_log_and_opentelemetry_see_the_callers_trace(self):
        collector = SpanCollector()
        self.addCleanup(collector.close)
        self.settings = {"tracing": {"url": collector.url, "one_in": 0}}

        def traces():
            entry = json.loads(json_line({"log_format": "", "log_time": 0}))
            return entry.get("trace_id"), f"{get_current_span().get_span_context().trace_id:032x}"

        self.check(lambda name: self.read(name, traces), (TRACE_ID, TRACE_ID), TRACED)

    def test_exit_ends_only_its_invocation(self):
        def observe(name):
            self.invoke(name, Behaviour(sys.exit))
            is_reported = any("SystemExit" in error.message for error in self.core.errors)
            loop_errors = self.clock.loop_errors
            return is_reported, loop_errors, self.read(name, lambda: "called again")

        self.check(observe, (True, [], "called again"))

    def test_full_pool_is_a_problem_and_does_not_hold_up_the_node(self):
        self.settings = {"store": {"kind": "sqlite"}}

        def observe(name):
            release = threading.Event()
            self.addCleanup(release.set)
            occupied_threads = []

            def occupy_thread():
                occupied_threads.append(threading.get_ident())
                release.wait()

            def last():
                for _ in range(self.pool.max + 1):
                    deferToThreadPool(self.clock, self.pool, occupy_thread)

            self.invoke(name, Behaviour(last))
            self.wait_until(lambda: len(occupied_threads) == self.pool.max)
            client = self.connect()
            self.wait(client.keys.put("key", "value"))
            self.wait(client.call("$admin.node.show", {}))
            self.clock.advance(2)
            messages = [problem.message for problem in self.core.problems() if problem.kind == "application"]
            labels = {invocation.entry.label for invocation in self.core.host.running if invocation.threads}
            release.set()
            self.wait_until(lambda: len(occupied_threads) > self.pool.max and not self.pool.working)
            return [any(f"busy mostly with {label};" in message for label in labels) for message in messages]

        self.check(observe, [True], set(ENTRY_POINTS) - AT_STOP)  # Then the node serves nobody.

    def test_running_work_is_listed_with_where_it_waits(self):
        def observe(name):
            release = threading.Event()
            self.addCleanup(release.set)

            def wait_for_the_supplier():
                release.wait()

            def last():
                waiting = app.run_in_thread(wait_for_the_supplier)
                return None if name in ONLY_PLAIN else waiting

            def stacks():
                page = self.wait(self.node.operate("application.running", {"longer_than_s": 0}))
                return [work.stack for work in page.running if "wait_for_the_supplier" in work.stack]

            self.invoke(name, Behaviour(last))
            self.wait_until(stacks)
            shows_coroutine = self.style == PLAIN or "in perform_slowly" in stacks()[0]
            release.set()
            self.wait_until(lambda: not stacks())
            return shows_coroutine

        self.check(observe, True, set(ENTRY_POINTS) - AT_STOP)  # Then the admin service has stopped.

    def hang(self, name, wait):
        """Leave an invocation of the entry point waiting in the coroutine function ``wait``, and return it."""
        self.invoke(name, Behaviour(wait))
        [invocation] = [each for each in self.core.host.running if f"in {wait.__name__}" in describe_wait(each)]
        return invocation

    def test_cancelled_work_that_goes_on_is_a_problem(self):
        def observe(name):
            gate = Deferred()

            async def swallow_cancellation():
                with contextlib.suppress(*CANCELLATIONS):
                    await Deferred()
                await gate

            def is_reported():
                return any(
                    f"{invocation.entry.label} is still running" in each.message for each in self.core.problems()
                )

            invocation = self.hang(name, swallow_cancellation)
            invocation.cancel()
            was_reported_at_once = is_reported()
            invocation.cancelled_at -= OVERRUN_S  # Timeouts would cancel it again if that time really passed.
            was_reported_later = is_reported()
            self.settle()
            gate.callback(None)
            self.pass_time(0.1)
            return was_reported_at_once, was_reported_later, is_reported()

        # test_singletons has the stricter rule for a task.
        self.check(observe, (False, True, False), set(ENTRY_POINTS) - ONLY_PLAIN - AT_STOP - {"singleton"})

    def test_clean_up_finishes_before_stop_which_runs_once(self):
        self.settings = {"timing": {"stop_max_s": 6}}  # Without a deadline, endless work leaves no time for this.
        self.settings["handlers"] = {"discover": False}

        def observe(name):
            events = []

            async def wait_and_clean_up():
                try:
                    await Deferred()
                finally:
                    await deferLater(self.clock, 0.1)
                    events.append("cleaned up")

            def stop():
                events.append("stop")
                self.script.pending["stop"] = Behaviour(stop)

            self.hang(name, wait_and_clean_up)
            self.script.pending["stop"] = Behaviour(stop)
            self.is_usable = False
            self.stop()
            self.script.pending.clear()
            return events

        # A plugin's ``stop`` may use its client, and Autobahn has no way to cancel a component's callbacks.
        exempt = {*entry_points.CLIENT_CALLBACKS, *entry_points.COMPONENT_CALLBACKS}
        self.check(observe, ["cleaned up", "stop"], set(ENTRY_POINTS) - ONLY_PLAIN - AT_STOP - exempt)

    def test_node_is_not_ready_until_start_has_returned(self):
        gate = Deferred()
        self.invoke("start", Behaviour(lambda: gate))
        health = self.service.parts[HealthService]
        self.assertEqual(health.reported_state(), "starting")
        gate.callback(None)
        self.wait_until(lambda: health.reported_state() == "ready")


class PlainFunctionTests(Properties, EntryPointCase):
    style = PLAIN


class TwistedCoroutineTests(Properties, EntryPointCase):
    style = TWISTED


class AsyncioTaskTests(Properties, EntryPointCase):
    style = ASYNCIO

    def test_asyncio_works_and_any_task_can_await_relay(self):
        self.settings = {
            "store": {"kind": "sqlite"},
            "channels": [{"pattern": "orders", "history": {"kind": "durable"}}],
        }

        def observe(name):
            results = []

            async def use_relay():
                results.append(await app.run_in_thread(len, "four"))
                if name not in AT_STOP:
                    await self.service.parts.api.publish("orders", 1)

            async def last():
                async with asyncio.timeout(600):
                    await asyncio.Task(use_relay())  # As aiohttp does, this bypasses the loop's task factory.
                results.append("done")

            self.invoke(name, Behaviour(last))
            self.wait_until(lambda: "done" in results or self.flushLoggedErrors())
            return results

        self.check(observe, [4, "done"])


class WrappedTaskTests(AsyncioTaskTests):
    """A library's task factory stands between the tasks and relay's coroutines, and must see no exception."""

    def create_clock(self):
        clock = super().create_clock()
        self.addCleanup(self.assertEqual, entry_points.wrap_tasks(clock.loop), [])
        return clock


class DeclarationTests(EntryPointCase):
    style = TWISTED

    def test_task_and_settings_that_relay_will_not_use_are_reported(self):
        holders = {"Handlers": object, "Game": Room, "Backend": entry_points.ApplicationSession}
        self._classes = []
        for name, base in holders.items():

            async def nightly(self): ...

            nightly.__qualname__ = f"{name}.nightly"
            namespace = {"nightly": app.singleton(nightly), "settings": app.PluginSettings(entry_points.Settings)}
            self._classes.append(type(name, (base,), namespace))
        self.addCleanup(self._classes.clear)

        class Shop:
            name = "shop"

        warnings = declaration_warnings([Shop()], [__name__])
        for name in holders:
            self.assertEqual(sum(f"{name}.nightly has @singleton" in warning for warning in warnings), 1)
            self.assertEqual(sum(f".{name}, where relay will not load it" in warning for warning in warnings), 1)
