"""Compares what a page shows with what the node holds, once the faults of its sequence have ended."""

from relay.test.interop.client.model.checks import Examination
from relay.test.interop.client.model.react.steps import CHANNEL_KINDS


def compare_sets(subject, on_node, on_page):
    if on_node - on_page:
        yield f"only the node holds: {subject}", on_node - on_page
    if on_page - on_node:
        yield f"only the page holds: {subject}", on_page - on_node


class PageExamination(Examination):
    async def find_problems(self):
        player = self._player
        if self._program.is_closed:
            return {"the client closes by itself": self._program.connection}
        views = (self._compare_events, self._compare_members, self._compare_followed_jobs)

        # 1. The page catches up without the help of a further event.
        problems = await self._converge(self._compare_holdings, *views)
        if problems:
            return problems

        # 2. Its hooks still work.
        self._began_at = self._program.tick()
        await player.take_step("feed")
        await player.take_step("visit")
        player.release_handlers()
        problems = await self._converge(*views, self._probe_room)

        # 3. Unmounting leaves nothing behind.
        while player.components and not problems:
            await player.take_step("unmount")
        return problems or await self._converge(self._compare_holdings)

    def _views(self, *kinds):
        return [(component, self._player.view_of(component)) for component in self._player.mounted(*kinds)]

    def _renderings(self, component):
        """Return everything that a component has shown, by tick."""
        return {event.tick: event.value.get(str(component.id), {}) for event in self._program.events("view")}

    async def _compare_holdings(self):
        shown = await self._show_session()
        if shown is None:
            yield "the client does not come back", self._program.connection.values("notice")
            return
        channels = {component.target for component in self._player.mounted(*CHANNEL_KINDS)}
        for difference in compare_sets("subscription", set(shown["channels"]), channels):
            yield difference
        for component, view in self._views(*CHANNEL_KINDS):
            if not view.get("subscribed"):
                yield "a hook does not subscribe", (component, view)

        taken = {(room, info) for room in self._player.rooms for info in await self._deployment.list_players(room)}
        wanted = {(component.target, component.id) for component in self._player.mounted("room")}
        for difference in compare_sets("seat", taken, wanted):
            yield difference

    async def _compare_events(self):
        for component, view in self._views("history", "replay"):
            stored = [event.value for event in await self._deployment.history(component.target)]
            if view.get("values") != stored or "error" in view:
                yield f"the page shows the wrong {component.kind}", (component, view, stored)

        for component, view in self._views("subscription"):
            values = view.get("values", [])
            subscribed_at = [tick for tick, each in self._renderings(component).items() if each.get("subscribed")]
            # Values are ticks, so this is every event since the hook's first event or its confirmation.
            start = min([*values, *subscribed_at], default=0)
            expected = [value for value in self._player.fed[component.target] if value >= start]
            if values != expected:
                yield "a hook misses or repeats events", (component, view, expected)

    async def _compare_members(self):
        for component, view in self._views("presence"):
            members = {member.session: member.info for member in await self._deployment.members(component.target)}
            if view.get("members") != members:
                yield "the page shows the wrong members", (component, view, members)
            infos = {each.info for each in self._player.mounted("presence") if each.target == component.target}
            if members.get(self._session) not in infos:
                yield "the member has the wrong info", (members, infos)

    async def _compare_followed_jobs(self):
        for component, view in self._views("job"):
            [job] = [job for job in self._player.tracked_jobs if job.handle == component.target]
            expected = {"state": "running", "progress": job.progress, "error": None}
            if job.may_finish.is_set():
                expected = {"state": "done", "result": job.handle, "error": None}
            if {key: view.get(key) for key in expected} != expected:
                status = await self._deployment.observer.job_status(job.handle)
                yield "the page shows the wrong status of a job", (view, expected, status)

    async def _probe_room(self):
        for component, view in self._views("room"):
            states = {each.get("tick") for tick, each in self._renderings(component).items() if tick > self._began_at}
            if len(states - {None}) < 2:
                yield "a room's state stands still", view
