"""Performs the steps of one sequence in a page."""

import asyncio
import dataclasses

from relay.test.interop.client.model.deployment import retried
from relay.test.interop.client.model.player import HASTY_MS, Player

SIDES = ("a", "b")
"""A sequence has two channels, two rooms and two jobs, between which its components switch."""
TIMEOUT_S = HASTY_MS / 1000 + 1.2
"""The client waits a second longer than its request timeout."""


@dataclasses.dataclass
class Component:
    """A mounted component's props. A new ``key`` makes React mount it afresh. ``id`` also changes with the target."""

    kind: str
    target: str
    key: int
    id: int
    info: int


@dataclasses.dataclass
class Job:
    """A tracked job, on which the observer works until it ``may_finish``."""

    handle: str = ""
    delivery: object = None
    progress: int | None = None
    may_finish: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class PagePlayer(Player):
    """One sequence in one React root. It inherits the faults and repairs."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.components = []
        self.channels = [f"{self.name}.{side}" for side in SIDES]
        self.rooms = [f"table.{self.name}{side}-ticking" for side in SIDES if "mount:room" in self.sequence]
        self.tracked_jobs = [Job() for _ in SIDES if "mount:job" in self.sequence]
        self._visits = []
        self._consumer = None

    async def play(self):
        observer = self.deployment.observer
        queue = f"{self.name}.queue"
        for index, job in enumerate(self.tracked_jobs):
            queued = await retried(lambda index=index: observer.enqueue(queue, index, track=True))
            job.handle = queued.handle
        if self.tracked_jobs:
            self._consumer = await retried(lambda: observer.consume(queue, self._work, track=True))
        await super().play()

    async def clean_up(self):
        await super().clean_up()
        await self._end_visits()
        for room in self.rooms:
            await self.deployment.close_room(room)
        if self._consumer is not None:
            await self._consumer.stop()

    def release_handlers(self):
        for job in self.tracked_jobs:
            job.may_finish.set()

    def mounted(self, *kinds):
        return [component for component in self.components if component.kind in kinds]

    def view_of(self, component):
        """Return what a component has rendered most recently."""
        views = self.program.connection.values("view") or [{}]
        return views[-1].get(str(component.id), {})

    async def _work(self, delivery):
        job = self.tracked_jobs[delivery.value]
        job.delivery = delivery
        delivery.progress(job.progress)
        await job.may_finish.wait()
        return job.handle

    async def _end_visits(self):
        while self._visits:
            await self._visits.pop().unsubscribe()

    def _targets(self, kind):
        return {"job": [job.handle for job in self.tracked_jobs], "room": self.rooms}.get(kind, self.channels)

    def _choose(self, newest):
        return self.components[-1:] if newest else self.components[:1]

    async def _render(self):
        self.program.send("render", components=[dataclasses.asdict(each) for each in self.components])
        await self._ping()

    # --- The page's steps ---

    async def mount(self, kind):
        if kind == "room" and self.mounted("room"):
            return  # A session can have only one seat in a room.
        tick = self.program.tick()
        self.components.append(Component(kind, self._targets(kind)[0], key=tick, id=tick, info=tick))
        await self._render()

    async def unmount(self, newest=""):
        for component in self._choose(newest):
            self.components.remove(component)
        await self._render()

    async def remount(self):
        """Replace all components with equal ones in one commit, as a change of route does."""
        for component in self.components:
            component.key = component.id = self.program.tick()
        await self._render()

    async def retarget(self, newest=""):
        """Give a component the other channel, room or job."""
        for component in self._choose(newest):
            [component.target] = set(self._targets(component.kind)) - {component.target}
            component.id = self.program.tick()
        await self._render()

    async def change_info(self):
        for component in self.mounted("presence")[:1]:
            component.info = self.program.tick()
        await self._render()

    async def settle(self):
        """Wait until each component shows something from the node, unless a fault may prevent that."""

        def has_loaded(component):
            view = self.view_of(component)
            return view.get("subscribed") or "tick" in view or view.get("state", "unknown") != "unknown"

        await self._expect(lambda: all(map(has_loaded, self.components)))

    async def time_out(self):
        """The hooks do not show their requests, so this waits for as long as one takes to time out."""
        if "hasty" in self.sequence:
            await asyncio.sleep(TIMEOUT_S)
        await super().time_out()

    # --- Other clients ---

    async def feed(self):
        for channel in self.channels:
            value = self.program.tick()
            await self.deployment.publish(channel, value)
            self.fed[channel].append(value)

    async def visit(self):
        """Make the observer join both channels, or leave them."""
        if self._visits:
            await self._end_visits()
            return
        observer = self.deployment.observer
        for channel in self.channels:
            self._visits.append(await retried(lambda name=channel: observer.subscribe(name, info="visitor")))

    async def progress(self):
        for job in self.tracked_jobs:
            if job.delivery is not None and not job.may_finish.is_set():
                job.progress = self.program.tick()
                job.delivery.progress(job.progress)

    async def finish(self):
        for job in self.tracked_jobs[:1]:
            job.may_finish.set()
