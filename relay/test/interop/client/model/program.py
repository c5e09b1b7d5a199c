"""Records what one application has requested and was told, and derives what it may believe.

One counter numbers its requests, their responses, its events and the values that others send to it. Comparing two such
*ticks* tells which came first.
"""

import asyncio
import contextlib
import itertools
import math
from dataclasses import dataclass, field

LEAVES = {"subscribe": "unsubscribe", "provide": "unregister", "consume": "stop", "join_room": "leave_room"}
"""The command that undoes each kind of join."""


@dataclass(eq=False)
class Event:
    """What a callback has seen. ``session`` counts the client's sessions up to then."""

    tick: int
    session: int
    request: "Request"
    kind: str
    value: object
    question: int | None
    answer: str | None = None
    answered_at: float = math.inf


@dataclass(eq=False)
class Request:
    """A command to the driver. For a join, it also stands for the handle.

    Attributes:
        meaning: What the checks need to know besides the arguments, such as the user of a token.
        left_at: When the program began to leave this handle.
    """

    tick: int
    op: str
    arguments: dict
    meaning: object = None
    settled_at: float = math.inf
    result: object = None
    error: dict | None = None
    is_aborted: bool = False
    left_at: float = math.inf
    events: list[Event] = field(default_factory=list)

    @property
    def name(self):
        return self.arguments.get("name")

    @property
    def value(self):
        return self.arguments.get("value")

    @property
    def is_pending(self):
        return self.settled_at == math.inf

    @property
    def has_succeeded(self):
        return not self.is_pending and self.error is None

    @property
    def is_not_done(self):
        return self.error is not None and self.error.get("outcome") == "not_done"

    @property
    def has_ended(self):
        return self.left_at < math.inf or bool(self.values("ended"))

    def values(self, kind):
        return [event.value for event in self.events if event.kind == kind]

    def __repr__(self):
        return f"<{self.op} {self.tick}{f' {self.error}' if self.error else ''}>"


class Program:
    """One application in a driver. ``on_question`` is called with each event that waits for an answer."""

    def __init__(self, driver, name, on_question):
        self.name = name
        self.language = driver.language
        self.is_connected = False
        self.session_count = 0
        self.requests = {}
        self.transcript = []
        self._events = []
        self._driver = driver
        self._on_question = on_question
        self._ticks = itertools.count(1)
        self._changed = asyncio.Event()
        driver.receivers[name] = self._receive

    def tick(self):
        return next(self._ticks)

    def send(self, op, meaning=None, **arguments):
        request = Request(self.tick(), op, arguments, meaning)
        self.requests[request.tick] = request
        if op != "ping":
            self.transcript.append(("  >", request.tick, op, meaning or "", arguments))
        self._driver.send(app=self.name, id=request.tick, op=op, **arguments)
        return request

    def answer(self, event, value):
        event.answer = value
        event.answered_at = self.send("answer", question=event.question, value=value).tick

    def detach(self):
        """Ignore all further output, so that the record can be freed."""
        self._driver.receivers[self.name] = lambda line: None

    def _receive(self, line):
        if "id" not in line or self.requests[line["id"]].op not in ("ping", "answer"):
            self.transcript.append(("  <", line))
        if "id" in line:
            request = self.requests[line["id"]]
            request.settled_at = self.tick()
            request.result = line.get("result")
            request.error = line.get("error")
        else:
            self._receive_event(self.requests[line["handle"]], line["event"], line.get("value"), line.get("question"))
        self.notify()

    def _receive_event(self, request, kind, value, question):
        if kind == "session":
            self.session_count += 1
        elif kind == "connected":
            self.is_connected = value
        event = Event(self.tick(), self.session_count, request, kind, value, question)
        request.events.append(event)
        self._events.append(event)
        if question is not None:
            self._on_question(event)

    def notify(self):
        """Make ``wait`` test its condition again."""
        self._changed.set()

    async def wait(self, condition, timeout_s):
        """Return whether ``condition()`` becomes true in time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        return bool(condition())

    def sent(self, *ops):
        return [request for request in self.requests.values() if request.op in ops]

    def pending(self):
        return [request for request in self.requests.values() if request.is_pending]

    def events(self, *kinds):
        return [event for event in self._events if event.kind in kinds]

    def unanswered(self, *kinds):
        return [event for event in self.events(*kinds) if event.answer is None]

    @property
    def connection(self):
        return self.sent("connect")[0]

    @property
    def closed_at(self):
        """When the program began to close the client, or learnt that it had closed."""
        ticks = [each.tick for each in self.sent("close") + self.events("closed")]
        if self.connection.error is not None:
            ticks.append(self.connection.settled_at)
        return min(ticks, default=math.inf)

    @property
    def is_closed(self):
        return self.closed_at < math.inf

    def held(self, op):
        """Return the handles of one kind of join that the program believes to be in effect."""
        handles = [request for request in self.sent(op) if request.has_succeeded]
        if op == "provide" and self.language == "javascript":
            handles = handles[-1:]  # Registering again replaces the handler, where the other clients refuse.
        return [handle for handle in handles if not handle.has_ended]

    def precedes(self, first, second):
        """Return whether two requests must take effect in this order. In Go, each runs in its own goroutine."""
        return (first.settled_at if self.language == "go" else first.tick) < second.tick

    def possible_values(self, writes, initial=()):
        """Return the meanings of the ``writes`` that may be in effect, and the ``initial`` ones if none succeeded."""
        confirmed = [write for write in writes if write.has_succeeded]
        possible = set() if confirmed else set(initial)
        for write in writes:
            is_overwritten = any(self.precedes(write, later) for later in confirmed)
            if not is_overwritten and not write.is_not_done:
                possible.add(write.meaning)
        return possible
