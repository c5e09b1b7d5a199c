"""Checks that watchers, queries and webhooks converge to the true members, online status and occupancy.

On each node, one user stays, one leaves during the fault, and one comes. Each is a member of a common room and of a
booth of their own. Truth and beliefs are sets of facts, which are named after the webhook event that announces them.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from relay.client.aio import Client
from relay.client.events import Event
from relay.test.campaigns.faults.clients import patiently
from relay.test.campaigns.faults.receivers import is_phone
from relay.test.campaigns.faults.settings import DAY_S
from relay.test.campaigns.faults.workload import SITES, Workload

SECRET: Final = "the secret that signs the webhooks"
Fact = tuple[str, ...]
FACT_FIELDS: Final = {
    "session_started": ("user", "session"),
    "user_online": ("user",),
    "joined": ("channel", "user", "session"),
    "occupied": ("channel",),
}


def compare_facts(who: str, believed: set[Fact], truth: set[Fact]) -> list[str]:
    """Describe how a belief differs from the truth."""
    differences = {"wrongly believes": believed - truth, "does not know": truth - believed}
    return [f"{who} {verb} {sorted(facts)[:4]}" for verb, facts in differences.items() if facts]


class BackEnd:
    """Receives webhooks, and pairs the events by ID, because those of different nodes can overtake each other."""

    def __init__(self) -> None:
        self.events: dict[str, dict[str, Any]] = {}

    def facts(self) -> set[Fact]:
        """Return what has been announced and not ended, except for the sessions of other workloads."""
        facts = set()
        for event_id, event in self.events.items():
            kind = event["event"]
            if kind in FACT_FIELDS and f"{event_id}-end" not in self.events:
                facts.add((kind, *(event.get(field) for field in FACT_FIELDS[kind])))
        return {fact for fact in facts if all(fact) and not is_phone(fact[1])}

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one HTTP connection."""
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                headers = dict(line.partition(b": ")[::2] for line in head.lower().splitlines())
                body = await reader.readexactly(int(headers[b"content-length"]))
                self.events |= {event["id"]: event for event in json.loads(body)["events"]}
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


class Watcher:
    """A client that watches the room by name, every user's status, and the booths through a pattern."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._first_session = client.welcome.session
        self._booths: set[Fact] = set()

    async def watch(self, room: str, users: list[str]) -> None:
        """Subscribe, before any of the users has connected."""
        self._room = await self._subscribe(room)
        self._statuses = {user: await self._subscribe(f"$user.{user}") for user in users}
        await self._subscribe(f"{room}.*", self._booth_changed)

    def compare(self, who: str, truth: set[Fact]) -> list[str]:
        """Describe how what it was told differs from the truth."""
        room = self._room.name
        believed = _member_facts(room, self._room.members)
        believed |= {("user_online", user) for user, status in self._statuses.items() if status.user.online}
        expected = _listed_facts(room, truth)
        # A pattern has no initial list, so a client with a new session knows that it has to ask.
        if self.client.welcome.session == self._first_session:
            believed |= self._booths
            expected |= {fact for fact in truth if fact[1].startswith(f"{room}.")}
        return compare_facts(who, believed, expected)

    async def query(self) -> set[Fact]:
        """Ask the node for the room's members and the users' status."""
        room = self._room.name
        listing = await patiently(partial(self.client.presence, room))
        statuses = {user: await patiently(partial(self.client.online, user)) for user in self._statuses}
        online = {("user_online", user) for user, status in statuses.items() if status.online}
        return _member_facts(room, listing.members) | online

    async def _subscribe(self, name: str, callback: Callable[[Event], None] = lambda event: None) -> Any:
        return await patiently(partial(self.client.subscribe, name, callback, presence=True))

    def _booth_changed(self, event: Event) -> None:
        if event.kind in ("joined", "left"):
            facts = _member_facts(event.name, [event.member])
        else:
            facts = {("occupied", event.name)}
        if event.kind in FACT_FIELDS:
            self._booths |= facts
        else:
            self._booths -= facts


def _member_facts(channel: str, members: Iterable[Any]) -> set[Fact]:
    return {("joined", channel, member.user, member.session) for member in members if member.user}


def _listed_facts(room: str, truth: set[Fact]) -> set[Fact]:
    return {fact for fact in truth if fact[0] == "user_online" or fact[:2] == ("joined", room)}


class Presence(Workload):
    """Runs the users, a watcher on each node, and the back end."""

    async def prepare(self) -> dict[str, Any]:
        self._back_end = BackEnd()
        port = await self.deployment.serve(self._back_end.accept)
        webhook = {
            "name": "presence",
            "url": f"http://127.0.0.1:{port}/",
            "secret": SECRET,
            "channels": ["room.**"],
            "retry_s_max": 1,
            "age_s_max": 30 * DAY_S,  # longer than any clock is wrong
        }
        return {"webhooks": [webhook], "auth": {"anonymous": {"names": True, "permissions": {"presence": ["**"]}}}}

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._room = f"room.{tag}"
        self._online: dict[str, Client] = {}
        self._watchers = [Watcher(await self.connect(site)) for site in SITES]
        users = [self._user(role, site) for role in ("stays", "leaves", "comes") for site in SITES]
        await asyncio.gather(*(watcher.watch(self._room, users) for watcher in self._watchers))
        await asyncio.gather(*(self._enter(role, site) for role in ("stays", "leaves") for site in SITES))
        self._problems = [f"before the fault, {problem}" for problem in await self.converge(self._compare)]

    async def act(self, site: int) -> None:
        leaver = self._online.pop(self._user("leaves", site))
        await asyncio.gather(leaver.close(), self._enter("comes", site))

    async def end(self) -> list[str]:
        problems = self._problems + await self.converge(self._compare)
        await self.clean_up_round()
        problems += await self.converge(self._find_open_events)
        self.counts["webhook_events"] = len(self._back_end.events)
        if problems:
            self._back_end.events.clear()  # Do not blame the next round too.
        return problems

    def _user(self, role: str, site: int) -> str:
        return f"{self._tag}-{role}-{site}"

    async def _enter(self, role: str, site: int) -> None:
        user = self._user(role, site)
        client = await self.connect(site, user=user)
        self._online[user] = client
        for channel in (self._room, f"{self._room}.{user}"):
            await patiently(partial(client.subscribe, channel, lambda event: None))

    def _truth(self) -> set[Fact]:
        facts = set()
        for user, client in self._online.items():
            session = client.welcome.session
            facts |= {("user_online", user), ("session_started", user, session)}
            for channel in (self._room, f"{self._room}.{user}"):
                facts |= {("occupied", channel), ("joined", channel, user, session)}
        return facts

    async def _compare(self) -> list[str]:
        truth = self._truth()
        problems = compare_facts("the back end", self._back_end.facts(), truth)
        for site, watcher in enumerate(self._watchers):
            problems += watcher.compare(f"watcher {site}", truth)
        if problems:
            return problems
        for site, watcher in enumerate(self._watchers):
            problems += compare_facts(
                f"the node of watcher {site}", await watcher.query(), _listed_facts(self._room, truth)
            )
        return problems

    async def _find_open_events(self) -> list[str]:
        return compare_facts("after everybody has left, the back end", self._back_end.facts(), set())
