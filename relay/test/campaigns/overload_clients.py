"""The ``overload`` campaign's client process for one transport.

Each command sets the call rate and the number of calls allowed in flight, and the reply is the number completed so far.
The final statistics have one row per second of the monotonic clock, which all processes share.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Any, Final

import msgspec

from relay.client.aio import Client, connect
from relay.client.options import ClientOptions, TlsFiles
from relay.client.protocol.effects import Changed
from relay.errors import RelayError
from relay.test.campaigns.helper_process import Lag, on_order, run, say, task
from relay.test.campaigns.transports import KCP

STEP_S: Final = 0.01
SETTLE_S: Final = 30.0
ASKED_AT_ONCE: Final = 100
"""The number of calls to verify per request, so that the list fits into a datagram."""


class Asked(msgspec.Struct, frozen=True):
    """The task of one client process. ``first`` starts a range of call numbers that no other process uses."""

    url: str
    sessions: int
    outstanding: int
    first: int
    certificate: str


class Second(msgspec.Struct):
    """The number of replies in one second, and their median and maximum latency."""

    at: int
    answered: int
    median_s: float
    longest_s: float


class Session:
    """One client, with its number of calls in flight and of publications sent and received."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.client: Client | None = None
        self.in_flight = 0
        self.published = 0
        self.got = 0


class Clients:
    """The clients of one process."""

    def __init__(self, order: Asked) -> None:
        self.asked = order
        self.sessions = [Session(number) for number in range(order.sessions)]
        self.rate = 0.0
        self.most = 0
        self.questions = order.first
        self.answered: list[int] = []
        self.refused: list[int] = []
        """The calls that failed with the outcome ``not_done``."""
        self.errors: Counter[str] = Counter()
        self.wrong: list[str] = []
        self.took: dict[int, list[float]] = {}
        self.held = 0
        self.lost: Counter[str] = Counter()
        """The number of lost connections, by reason."""
        self.resumed = 0
        self.tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Connect, call at the commanded rate, check the results, and report them."""
        lag = Lag()
        options = ClientOptions(kcp=KCP, tls=TlsFiles(ca=self.asked.certificate), request_timeout_s=60)
        for session in self.sessions:
            session.client = await connect(self.asked.url, options=options, on_state=self._changed)
            await session.client.subscribe(f"{self.asked.first}.{session.number}", self._listener(session))
        self.lost.clear()
        say("ready")
        over = asyncio.Event()

        def told(order: tuple[float, int] | None) -> None:
            if order is None:
                over.set()
                return
            self.rate, self.most = order
            say(len(self.answered))

        on_order(told)
        await self._ask(over)
        await self._settle()
        await self._compare()
        rows = [
            Second(at, len(durations), sorted(durations)[len(durations) // 2], max(durations))
            for at, durations in sorted(self.took.items())
        ]
        say(
            {
                "answered": len(self.answered),
                "refused": len(self.refused),
                "errors": dict(self.errors),
                "held": self.held,
                "connections_lost": dict(self.lost),
                "resumed": self.resumed,
                "lag_s": round(lag.most_s, 3),
                "wrong": self.wrong[:10],
                "seconds": msgspec.to_builtins(rows),
            }
        )

    def _changed(self, changed: Changed) -> None:
        if changed.state == "waiting":
            self.lost[changed.reason] += 1
        self.resumed += bool(changed.state == "ready" and changed.resumed)

    def _listener(self, session: Session) -> Any:
        def event(event: Any) -> None:
            if event.value != session.got + 1:
                self.wrong.append(f"session {session.number} got {event.value} after {session.got}")
            session.got = event.value

        return event

    async def _ask(self, over: asyncio.Event) -> None:
        """Send calls from each session in turn, skipping sessions that have too many in flight."""
        due = time.monotonic()
        turn = 0
        while not over.is_set():
            now = time.monotonic()
            due = max(due, now - 2 * STEP_S) if self.rate else now
            while self.rate and due <= now:
                due += 1 / self.rate
                turn = (turn + 1) % len(self.sessions)
                if len(self.tasks) >= self.most:
                    self.held += int(STEP_S * self.rate)
                    due = now + STEP_S
                elif self.sessions[turn].in_flight < self.asked.outstanding:
                    task = asyncio.create_task(self._question(self.sessions[turn]))
                    self.tasks.add(task)
                    task.add_done_callback(self.tasks.discard)
                else:
                    self.held += 1
            await asyncio.sleep(STEP_S)

    async def _question(self, session: Session) -> None:
        assert session.client is not None
        session.in_flight += 1
        self.questions += 1
        question = self.questions
        began = time.monotonic()
        try:
            answer = await session.client.pull("work.do", question)
            if answer.value != question + 1:
                self.wrong.append(f"question {question} was answered by {answer.value}")
            self.answered.append(question)
            session.published += 1
            other = (session.number + 1) % len(self.sessions)
            await session.client.publish(f"{self.asked.first}.{other}", session.published)
        except RelayError as error:
            self.errors[f"{error.label} ({error.outcome})"] += 1
            if error.outcome == "not_done" and self.answered[-1:] != [question]:
                self.refused.append(question)
        else:
            now = time.monotonic()
            self.took.setdefault(int(now), []).append(now - began)
        finally:
            session.in_flight -= 1

    async def _settle(self) -> None:
        """Wait until every call is answered and every publication has arrived, or report a problem."""
        until = time.monotonic() + SETTLE_S
        while (self.tasks or self._missing()) and time.monotonic() < until:  # noqa: ASYNC110
            await asyncio.sleep(STEP_S)
        if self.tasks:
            self.wrong.append(f"{len(self.tasks)} questions have no answer")
        if self._missing():
            self.wrong.append(f"{self._missing()} publications are missing")

    def _missing(self) -> int:
        return sum(
            session.published - self.sessions[(session.number + 1) % len(self.sessions)].got
            for session in self.sessions
        )

    async def _compare(self) -> None:
        """Check that each answered call ran once, and that no rejected call ran."""
        client = self.sessions[0].client
        assert client is not None
        for questions, times in ((self.answered, 1), (self.refused, 0)):
            for first in range(0, len(questions), ASKED_AT_ONCE):
                some = questions[first : first + ASKED_AT_ONCE]
                numbers = {"first": some[0], "after": [call - some[0] for call in some]}
                timings = (await client.pull("work.times", numbers)).value
                self.wrong += [
                    f"question {call} was done {timing} times, expected {times}"
                    for call, timing in zip(some, timings, strict=True)
                    if timing != times
                ]


if __name__ == "__main__":
    run(Clients(task(Asked)).run())
