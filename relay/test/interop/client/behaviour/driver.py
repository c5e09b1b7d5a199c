"""``python driver.py asyncio|twisted`` drives the Python client."""

import asyncio
import contextlib
import itertools
import json
import sys
import traceback
import urllib.error
import urllib.request
from functools import partial

from relay import errors
from relay.client import ClientOptions, aio

REPLAYS = {
    "since": {"since": 0},
    "last": {"last": 1000},
    "newest": {"last": 1},
    "since_time": {"since_time": 1},
    "retained": {"retained": True},
    "newest and retained": {"last": 1, "retained": True},
}


def write(**line):
    print(json.dumps(line), flush=True)


def code_of(error):
    return None if error is None else errors.number_of(error)


def fetch_token(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url, timeout=60) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        if error.code == 401:
            raise errors.Unauthenticated("signed out") from None
        raise


class AsyncioLoop:
    cancelled = asyncio.CancelledError
    connect = staticmethod(aio.connect)
    spawn = staticmethod(asyncio.create_task)
    in_thread = staticmethod(asyncio.to_thread)
    create_queue = asyncio.Queue
    put = staticmethod(asyncio.Queue.put_nowait)

    def run(self):
        with asyncio.Runner() as runner:
            runner.get_loop().set_exception_handler(lambda _, context: write(unhandled=repr(context)))
            runner.run(serve(self))


class TwistedLoop:
    def run(self):
        # Imported here, because each scenario starts an asyncio driver, which would take much longer.
        from twisted.internet import defer, task, threads
        from twisted.logger import LogLevel, formatEvent, globalLogBeginner

        from relay.client import tx

        self.cancelled = defer.CancelledError
        self.spawn = defer.Deferred.fromCoroutine
        self.in_thread = threads.deferToThread
        self.create_queue = defer.DeferredQueue
        self.put = defer.DeferredQueue.put

        def observe(event):
            if event["log_level"] == LogLevel.critical and event["log_namespace"].startswith("twisted."):
                write(unhandled=f"{formatEvent(event)} {event.get('log_failure')}")

        def start(reactor):
            self.connect = partial(tx.connect, reactor)
            return serve(self)

        globalLogBeginner.beginLoggingTo([observe], redirectStandardIO=False)
        task.react(start)


class Application:
    """One client, and what it has joined, by handle. Handle 0 is the latest subscription or consumer."""

    def __init__(self, name):
        self.name = name
        self.client = None
        self.subscriptions = {}
        self.registrations = {}
        self.consumers = {}
        self.rooms = {}
        self.tasks = {}
        self.questions = {}
        self.question_numbers = itertools.count(1)


class Command:
    """One command of an application. The methods after ``run`` are the operations."""

    def __init__(self, loop, app, number):
        self.loop = loop
        self.app = app
        self.number = number

    @property
    def client(self):
        return self.app.client

    def emit(self, event, value, **more):
        write(app=self.app.name, handle=self.number, event=event, value=value, **more)

    def emit_end(self, error):
        self.emit("ended", code_of(error))

    async def ask(self, event, value=None, ignored=()):
        """Emit a question, and wait for its answer in spite of the ``ignored`` exceptions."""
        number = next(self.app.question_numbers)
        answers = self.app.questions[number] = self.loop.create_queue()
        self.emit(event, value, question=number)
        while True:
            with contextlib.suppress(ignored):
                return await answers.get()

    def token_of(self, token="", token_url="", asks_token=False):
        """Return a fixed token, or a function that gets tokens from a URL or with the question ``token``."""
        if asks_token:
            return partial(self.ask, "token")
        return partial(self.loop.in_thread, fetch_token, token_url) if token_url else token

    async def run(self, op, **arguments):
        respond = partial(write, app=self.app.name, id=self.number)
        try:
            respond(result=await getattr(self, op)(**arguments))
        except errors.RelayError as error:
            respond(error={"code": code_of(error), "outcome": error.outcome, "text": str(error)})
        except self.loop.cancelled:
            respond(error={"code": errors.Cancelled.code, "outcome": "unknown", "text": "aborted"})
        except Exception:  # noqa: BLE001 - the test fails with this traceback
            respond(error={"code": 1, "outcome": "unknown", "text": traceback.format_exc()})

    async def ping(self):
        """Do nothing. The response shows that the driver has read the earlier commands."""

    async def answer(self, question, value):
        self.loop.put(self.app.questions.pop(question), value)

    async def abort(self, handle):
        """Stop waiting for another command. JavaScript can abort only calls."""
        self.app.tasks[handle].cancel()

    async def connect(
        self, url, timeout_ms, request_timeout_ms=30_000, heartbeat_ms=0, device="", keep_trying=False, **tokens
    ):
        """Connect. Emits ``connected``, ``session``, ``missed``, ``notice`` and ``closed``."""

        def on_state(change):
            self.emit("connected", change.state == "ready")
            if change.state == "ready" and not change.resumed:
                self.emit("session", None)

        async def report_close():
            self.emit("closed", code_of(await self.client.wait_closed()))

        self.app.client = await self.loop.connect(
            url,
            token=self.token_of(**tokens),
            device=device,
            keep_trying=keep_trying,
            options=ClientOptions(
                connect_timeout_s=timeout_ms / 1000,
                request_timeout_s=request_timeout_ms / 1000,
                heartbeat_s=heartbeat_ms / 1000,
                backoff_s_max=0.3,
            ),
            on_state=on_state,
            on_recovered=lambda name, is_recovered: is_recovered or self.emit("missed", name),
            on_notice=lambda name, error: self.emit("notice", code_of(error), text=f"{name}: {error}"),
        )
        self.app.tasks["closed"] = self.loop.spawn(report_close())

    async def session(self):
        return self.client.welcome.session

    async def publish(self, name, value, no_ack=False, no_count=False):
        await self.client.publish(name, value, ack=not no_ack, count=not no_count)

    async def call(self, name, value):
        return (await self.client.call(name, value)).value

    async def call_stream(self, name, value):
        """Call a procedure, and return all of its replies."""
        async with self.client.call_stream(name, value) as replies:
            return [reply.value async for reply in replies]

    async def bind(self, value):
        await self.client.bind(token=value)

    async def refresh(self, value):
        await self.client.refresh(value)

    async def set_will(self, name, value, delay_ms=0):
        await self.client.set_will(name, value, delay_s=delay_ms / 1000)

    async def provide(self, name, waits=False):
        """Provide a procedure that returns its argument once the question ``called`` is answered. Emits ``ended``.

        The answer is ``return`` or ``raise``. The handler ignores cancellation. If the argument's ``streams`` is true,
        it replies twice.
        """

        async def handle(call):
            ending = await self.ask("called", call.value, self.loop.cancelled)
            if ending == "raise":
                raise errors.ApplicationError("as requested", app_code=1400, data=call.value)
            return call.value

        async def stream(call):
            yield await handle(call)
            yield call.value

        def dispatch(call):
            return stream(call) if call.value["streams"] else handle(call)

        registration = await self.client.register(name, dispatch, on_end=self.emit_end, wait_for_name=waits)
        self.app.registrations[self.number] = registration

    async def unregister(self, handle):
        await self.app.registrations[handle].unregister()

    async def register(self, name):
        """Provide a procedure whose argument says how it should fail."""

        async def handle(call):
            match call.value:
                case "nested call":
                    await self.client.call("nobody.provides.this")
                case "invalid request":
                    await self.client.publish("x" * 300, 1)
                case "own refusal":
                    raise errors.ApplicationError("busy", app_code=1400, outcome="not_done")
                case "invalid data":
                    raise errors.ApplicationError("bad quantity", app_code=1400, data={"cause": ValueError()})
                case "malformed error":
                    raise errors.ApplicationError("\ud800", app_code="E14", outcome="maybe")
                case "huge error":
                    raise errors.ApplicationError("x" * 2_000_000)
                case "invalid result":
                    return object()
                case "huge result":
                    return "x" * 2_000_000
                case "crash":
                    raise asyncio.CancelledError
            return "ok"

        await self.client.register(name, handle)

    async def subscribe(self, name, replay="", value=None, **tokens):
        """Subscribe with presence and the info ``value``. Emits ``event``, ``updated`` and ``ended``."""

        def receive(event):
            if event.kind == "event":
                self.emit("event", event.value)
            elif event.kind == "updated":
                self.emit("updated", event.member.info)

        subscription = self.client.subscribe(
            name,
            receive,
            presence=True,
            updates=True,
            info=value,
            token=self.token_of(**tokens),
            on_end=self.emit_end,
            **REPLAYS.get(replay, {}),
        )
        self.app.subscriptions[self.number] = self.app.subscriptions[0] = subscription
        try:
            await subscription
        except self.loop.cancelled:
            subscription.cancel()  # The program has the handle already, so only its wait was cancelled.
            raise
        return subscription.recovered

    async def set_info(self, value, handle=0):
        await self.app.subscriptions[handle].set_info(value)

    async def unsubscribe(self, handle):
        await self.app.subscriptions[handle].unsubscribe()

    async def consume(self, name, waits=False):
        """Consume a queue with a handler. Emits ``job`` and ``ended``.

        If the handler ``waits``, ``job`` is a question. Its answer is ``return``, ``raise`` or a method of the job.
        """

        async def work(job):
            ending = await self.ask("job", job.value, self.loop.cancelled)
            if ending == "raise":
                raise errors.ApplicationError("as requested")
            if ending != "return":
                await getattr(job, ending)()

        handler = work if waits else lambda job: self.emit("job", job.value)
        consumer = self.client.consume(name, handler, on_end=self.emit_end)
        self.app.consumers[self.number] = self.app.consumers[0] = consumer
        try:
            await consumer
        except self.loop.cancelled:
            await consumer.stop()  # The program has the handle already, so only its wait was cancelled.
            raise

    async def stop(self, handle=0):
        await self.app.consumers[handle].stop()

    async def join_room(self, name, method, value):
        """Take a seat with a method of ``client.rooms`` and the info ``value``. Emits ``ended``. Go has no rooms."""
        join = getattr(self.client.rooms, method)
        self.app.rooms[self.number] = await join(name, info=value, on_left=partial(self.emit, "ended"))

    async def leave_room(self, handle):
        await self.app.rooms[handle].leave()

    async def close(self, value=""):
        """Close the client. ``value`` can be ``release``, or ``drain``, which makes a difference only in Go."""
        await self.client.close(release_jobs=value == "release")


async def serve(loop):
    apps = {}
    rest = b""
    while data := await loop.in_thread(sys.stdin.buffer.read1):
        *lines, rest = (rest + data).split(b"\n")
        for request in map(json.loads, lines):
            name = request.pop("app")
            if name not in apps:
                apps[name] = Application(name)
            command = Command(loop, apps[name], request.pop("id"))
            apps[name].tasks[command.number] = loop.spawn(command.run(**request))


if __name__ == "__main__":
    {"asyncio": AsyncioLoop, "twisted": TwistedLoop}[sys.argv[1]]().run()
