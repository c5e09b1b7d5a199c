"""Changes a running node's clock, and checks that no connection closes and no timer fires early or over a second late.

    python -m relay.test.campaigns.clock_jumps [--seconds 10] [--sessions 70] [--reactors uv,epoll] [--json]

The node's clock jumps forward and back by an hour and by a day, once every ``--seconds``. Only ``time.time`` in the
node's process is replaced; the system clock is untouched. Meanwhile, sessions on every transport publish to each other
or idle between heartbeats, and one of each of these probes is always running:

- newcomer: connects and authenticates.
- silent: connects, sends nothing, and is closed after ``handshake_timeout_s``.
- broken: loses its connection and resumes its session.
- lease: never settles a message, which is redelivered after the lease and the backoff.
- put off: returns a message with a delay of one second.
- scheduled: enqueues a message that is due in two seconds by the node's clock.
- kept: publishes to a channel with one day's retention, and checks that its first publication is still there.

``lag_s`` is the campaign's own maximum scheduling delay. That much extra lateness is not blamed on the node.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from relay.client.aio import Client, connect
from relay.client.protocol.effects import Changed
from relay.errors import RelayError
from relay.test.campaigns.transports import Way, client_options, every_transport
from relay.test.support.faults.settable_clock import SteppedClock
from relay.test.support.servers.node_process import NodeProcess, report

HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S
STEPS: Final = (0, HOUR_S, 0, -HOUR_S, 0, DAY_S, 0, -DAY_S, 0)
LATE_S: Final = 1.0
EARLY_S: Final = 0.01
"""The protocol reports times in whole milliseconds."""
PUBLISH_EVERY_S: Final = 0.25
HANDSHAKE_S: Final = 2.0
LEASE_S: Final = 1.0
BACK_OFF_S: Final = 0.5
PUT_OFF_S: Final = 1.0
SCHEDULED_S: Final = 2.0
CONFIG: Final[dict[str, Any]] = {
    "timing": {"drain_s": 0.2, "heartbeat_s": 1, "handshake_timeout_s": HANDSHAKE_S, "resume_window_s": 10},
    "limits": {"frames_per_s_max": 200, "bytes_per_s_max": 1_000_000},
    "channels": [{"pattern": "kept", "history": {}}],
    "queues": [{"pattern": "**", "backoff_s_min": BACK_OFF_S, "deliveries_max": 1000}],
    "log": {"level": "warn"},
}
EXPECTED: Final = frozenset({"client", "lost", "handshake_timeout", "normal"})
"""The close reasons that the campaign causes itself."""


class NodeClock:
    """Sets the node's clock, and remembers each step so that its readings can be mapped to monotonic time."""

    def __init__(self, node: NodeProcess) -> None:
        self._clock = SteppedClock(node.folder)
        self._set: list[tuple[float, float]] = [(0.0, time.time() - time.monotonic())]

    def set(self, ahead_s: float) -> None:
        """Set the clock ``ahead_s`` seconds ahead of the system clock."""
        self._clock.set(ahead_s)
        self._set.append((time.monotonic(), time.time() + ahead_s - time.monotonic()))

    def now(self) -> float:
        """Return the node's Unix time in seconds."""
        return time.monotonic() + self._set[-1][1]

    def reached(self, at: float, since: float) -> float | None:
        """Return the first monotonic time from ``since`` on when the clock showed at least ``at``, or None."""
        ends = [begin for begin, _ in self._set[1:]] + [time.monotonic()]
        for (begin, ahead), end in zip(self._set, ends, strict=True):
            moment = max(begin, since, at - ahead)
            if moment < end + EARLY_S:
                return moment
        return None


class Line:
    """A raw JSON session over TCP. The real client is avoided because its retries would hide failures."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, port: int) -> Line:
        return cls(*await asyncio.open_connection("127.0.0.1", port))

    def say(self, kind: str, **more: Any) -> None:
        """Send a frame."""
        self._writer.write(json.dumps({"kind": kind, **more}).encode() + b"\n")

    async def hear(self, kind: str) -> dict[str, Any]:
        """Return the next frame of ``kind``, answering pings. Raise ``ConnectionError`` on an error or close."""
        while line := await self._reader.readline():
            frame: dict[str, Any] = json.loads(line)
            if frame["kind"] == kind:
                return frame
            if frame["kind"] == "ping":
                self.say("pong")
            elif frame["kind"] in ("error", "goodbye"):
                raise ConnectionError(frame)
        raise ConnectionError(f"closed, {kind} expected")

    def close(self) -> None:
        self._writer.close()


class Run:
    """Runs the campaign against one node."""

    def __init__(self, reactor: str, sessions: int, seconds: float) -> None:
        self.node = NodeProcess(CONFIG, reactor)
        self.clock = NodeClock(self.node)
        self.ways: Sequence[Way] = tuple(every_transport(self.node).values())
        self.sessions = sessions
        self.seconds = seconds
        self.wrong: list[str] = []
        self.done: Counter[str] = Counter()
        self.latest: dict[str, float] = {}
        self.lag_s = 0.0
        self._over = False

    def check(self, what: str, due: float, now: float) -> None:
        """Record how late an event was, and report it as a problem if it was early or too late."""
        late_s = now - due
        self.done[what] += 1
        self.latest[what] = max(self.latest.get(what, 0.0), round(late_s, 3))
        if late_s < -EARLY_S:
            self.wrong.append(f"{what}: {-late_s:.3f} s early")
        elif late_s > LATE_S + self.lag_s:
            self.wrong.append(f"{what}: {late_s:.3f} s late")

    async def run(self, steps: Sequence[int] = STEPS) -> dict[str, Any]:
        """Start the node, step its clock through ``steps``, and return the results."""
        self.node.start()
        clients = [await self._talker(number) for number in range(self.sessions)]
        probes = (self._newcomer, self._silent, self._broken, self._lease, self._put_off, self._scheduled, self._kept)
        tasks = [asyncio.create_task(self._publish(client, number)) for number, client in enumerate(clients)]
        tasks += [asyncio.create_task(self._again(probe)) for probe in probes]
        tasks.append(asyncio.create_task(self._lag()))
        for ahead_s in steps:
            self.clock.set(ahead_s)
            await asyncio.sleep(self.seconds)
        self._over = True
        await asyncio.gather(*tasks)
        closes = {
            name.partition('reason="')[2].rstrip('"}'): int(value)
            for name, value in self.node.metrics().items()
            if name.startswith("relay_closes_total{") and value
        }
        self.wrong += [f"{count} closed as {reason}" for reason, count in closes.items() if reason not in EXPECTED]
        await asyncio.gather(*(client.close() for client in clients), return_exceptions=True)
        errors = self.node.log.count("Traceback")
        return {
            "done": dict(self.done),
            "latest_s": self.latest,
            "lag_s": round(self.lag_s, 3),
            "closes": closes,
            "node_errors": errors,
            "wrong": self.wrong[:20],
            "ok": not (self.wrong or errors) and len(self.done) == len(probes) + 1,
        }

    async def _lag(self) -> None:
        while not self._over:
            due = time.monotonic() + PUBLISH_EVERY_S
            await asyncio.sleep(PUBLISH_EVERY_S)
            self.lag_s = max(self.lag_s, time.monotonic() - due)

    # --- sessions that publish to each other --------------------------------------------------------------------------

    async def _talker(self, number: int) -> Client:
        way = self.ways[number % len(self.ways)]
        last = 0

        def state(changed: Changed) -> None:
            if changed.state == "waiting":
                self.wrong.append(f"session {number} over {way.name} was closed")

        def event(event: Any) -> None:
            nonlocal last
            count, sent = event.value
            if count != last + 1:
                self.wrong.append(f"session {number} over {way.name} got {count} after {last}")
            last = count
            self.check("published", sent, time.monotonic())

        client = await connect(way.url(), options=client_options(self.node), on_state=state)
        await client.subscribe(f"to.{number}", event)
        return client

    async def _publish(self, client: Client, number: int) -> None:
        """Publish to the next session periodically. Every third session stays idle."""
        count = 0
        while number % 3 and not self._over:
            count += 1
            try:
                await client.publish(f"to.{(number + 1) % self.sessions}", [count, time.monotonic()])
            except RelayError as error:
                self.wrong.append(f"session {number} publishes: {error!r}")
            await asyncio.sleep(PUBLISH_EVERY_S)

    # --- probes -------------------------------------------------------------------------------------------------------

    async def _again(self, probe: Callable[[str], Awaitable[None]]) -> None:
        number = 0
        while not self._over:
            number += 1
            try:
                async with asyncio.timeout(self.seconds + 10):
                    await probe(f"{probe.__name__[1:]}.{number}")
            except (OSError, RelayError) as error:
                self.wrong.append(f"{probe.__name__}: {error!r}")
                await asyncio.sleep(LATE_S)

    async def _session(self) -> Line:
        line = await Line.open(self.node.stream)
        line.say("hello", body={"user": "probe"})
        await line.hear("welcome")
        return line

    async def _newcomer(self, name: str) -> None:
        began = time.monotonic()
        line = await self._session()
        self.check("newcomer", began, time.monotonic())
        line.close()
        await asyncio.sleep(PUBLISH_EVERY_S)

    async def _silent(self, name: str) -> None:
        began = time.monotonic()
        line = await Line.open(self.node.stream)
        try:
            await line.hear("welcome")
        except ConnectionError:
            self.check("silent", began + HANDSHAKE_S, time.monotonic())
        line.close()

    async def _broken(self, name: str) -> None:
        changes: asyncio.Queue[Changed] = asyncio.Queue()
        options = client_options(self.node, backoff_s_min=0.01, backoff_s_max=0.1)
        async with await connect(self.node.tcp, options=options, on_state=changes.put_nowait) as client:
            await asyncio.sleep(PUBLISH_EVERY_S)
            line = client._driver._adapter
            assert line is not None and line.transport is not None
            while not changes.empty():
                changes.get_nowait()
            began = time.monotonic()
            line.transport.abort()
            while (changed := await changes.get()).state != "ready":
                pass
            if not changed.resumed:
                self.wrong.append("broken: the session was not resumed")
            self.check("broken", began, time.monotonic())

    async def _kept(self, name: str) -> None:
        async with await connect(self.node.tcp) as client:
            began = time.monotonic()
            await client.publish("kept", name)
            (first,) = (await client.history("kept", limit=1)).events
            self.check("kept", began, time.monotonic())
            if first.offset != 1:
                self.wrong.append(f"kept: {first.offset} is the first that is left")
        await asyncio.sleep(PUBLISH_EVERY_S)

    async def _held(self, name: str, settle: Callable[[Line, int], float]) -> None:
        """Check that an unacknowledged message is redelivered after the delay that ``settle`` returns."""
        line = await self._session()
        line.say("push", seq=1, name="job", queue=name, text="x")
        # An expired lease does not return its credit, so the redelivery needs a second one.
        line.say("consume", seq=2, name=name, credits=2, lease_ms=int(LEASE_S * 1000))
        first = await line.hear("push")
        due = time.monotonic() + settle(line, first["offset"])
        again = await line.hear("push")
        self.check(name.partition(".")[0], due, time.monotonic())
        line.say("ack", name=name, offset=again["offset"])
        line.say("goodbye", body={"reason": 0})
        line.close()

    async def _lease(self, name: str) -> None:
        await self._held(name, lambda line, offset: LEASE_S + BACK_OFF_S)

    async def _put_off(self, name: str) -> None:
        def put_off(line: Line, offset: int) -> float:
            line.say("nack", name=name, offset=offset, body={"delay_ms": int(PUT_OFF_S * 1000)})
            return PUT_OFF_S

        await self._held(name, put_off)

    async def _scheduled(self, name: str) -> None:
        line = await self._session()
        line.say("consume", seq=1, name=name, credits=1)
        since = time.monotonic()
        at = self.clock.now() + SCHEDULED_S
        line.say("push", seq=2, name="job", queue=name, text="x", deliver_at=int(at * 1000))
        try:
            async with asyncio.timeout(SCHEDULED_S + LATE_S):
                pushed = await line.hear("push")
        except TimeoutError:
            # If the clock was set back meanwhile, the message is not due for hours.
            moment = self.clock.reached(at, since)
            if moment is not None and time.monotonic() > moment + LATE_S:
                self.wrong.append("scheduled: it did not come")
        else:
            moment = self.clock.reached(at, since)
            self.check("scheduled", time.monotonic() + 1 if moment is None else moment, time.monotonic())
            line.say("ack", name=name, offset=pushed["offset"])
        line.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10, help="between two steps of the clock")
    parser.add_argument("--sessions", type=int, default=70)
    parser.add_argument("--reactors", default="uv,epoll")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    figures: dict[str, Any] = {}
    for reactor in options.reactors.split(","):
        run = Run(reactor, options.sessions, options.seconds)
        try:
            figures[reactor] = asyncio.run(run.run())
            if not figures[reactor]["ok"]:
                print(run.node.log[-4000:], file=sys.stderr)
        finally:
            run.node.close()
    figures["ok"] = all(result["ok"] for result in figures.values())
    return report(figures, options.json)


if __name__ == "__main__":
    sys.exit(main())
