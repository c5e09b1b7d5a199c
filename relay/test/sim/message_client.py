"""A client for the ``messages`` simulation. It checks what it receives, and starts a new session if its own is lost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay import errors
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.handshake import Resume, Welcome, read
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.test.sim.messages import World

LOOKS: Final = 8
"""How many ticks to wait for the reply to a call. This covers a round trip on the slowest link."""
ANSWERS: Final = (kinds.REPLY, kinds.ERROR)


class Client:
    """A client that tracks its requests and checks the frames that it receives."""

    def __init__(self, world: World, node: int, user: str, device: str) -> None:
        self.world = world
        self.node = node
        self.user = user
        self.guest = FakeClient(world.cluster.cores[node])
        self.wanted: set[str] = set()  # Active and pending subscriptions.
        self.open: dict[int, str] = {}  # Requests that await a reply.
        self.watched: dict[str, set[str]] = {}  # Members by channel: the initial list plus later changes.
        self.heard: dict[tuple[str, str], int] = {}  # The last number received, by publisher and channel.
        self.published: Counter[str] = Counter()
        self.absent = 0  # The last request that failed with NoReceiver.
        self.provides = False
        self.owed: list[tuple[float, Message]] = []  # Incoming calls, with the time to reply to each.
        self.device = device
        self.welcome: Welcome | None = None
        self.received = 0
        self.hello()

    def hello(self, resume: Resume | None = None) -> None:
        """Send the handshake request."""
        more = {} if resume is None else {"resume": resume}
        said = {"user": self.user, "device": self.device, "features": ["resume"], **more}
        self.guest.send(kinds.HELLO, "", said, seq=0)

    def move(self, node: int) -> None:
        """Break the connection, and resume the session on ``node``."""
        assert self.welcome is not None
        self.take()
        self.guest.disconnect()
        seq = self.guest.seq
        self.guest, self.node = FakeClient(self.world.cluster.cores[node]), node
        self.guest.seq = seq
        self.hello(Resume(self.welcome.session, self.welcome.secret, self.received))

    def welcomed(self, message: Message) -> None:
        """Handle a welcome frame, resetting the client's state if the session was not resumed."""
        welcome = read(message, Welcome)
        if not welcome.resumed:
            if self.welcome is not None:
                self.world.counts["lost"] += 1
            self.received = 0
            self.wanted.clear()
            self.open.clear()
            self.watched.clear()
            self.owed.clear()
            self.provides = False
        elif self.welcome is not None:
            self.world.counts["moved"] += 1
            if self.world.dice.random() < self.world.unlucky / 2:
                self.world.cluster.clock.callLater(0, self.world.move, self)
            welcome = msgspec.structs.replace(welcome, secret=self.welcome.secret)
        self.welcome = welcome

    @property
    def here(self) -> bool:
        """Whether the client has a session and is connected."""
        return self.guest.connection.session is not None and self.guest.peer.closed is None

    def ask(self, kind: int, name: str = "", body: object = None, **more: Any) -> None:
        """Send a request, and record it as pending."""
        seq = self.guest.send(kind, name, body, **more)
        self.open[seq] = f"{kinds.KINDS[kind]} {name}"

    def call(self, user: str, tick: Callable[[], object]) -> None:
        """Call ``user``, checking after each ``tick()`` that a user on the same node is not reported as absent."""
        guest = self.guest
        self.ask(kinds.PULL, "hi", [], user=user, deadline_ms=3000)
        seq, sessions = guest.seq, guest.core.hub.sessions
        for _ in range(LOOKS):
            if seq not in self.open or guest.inbox or guest is not self.guest:
                return
            there = [each for each in sessions.values() if each.user == user and each.migration is None]
            tick()
            if self.absent == seq and guest is self.guest:
                self.world.check(not any(each.id in sessions for each in there), f"{user} is here, and called absent")

    def take(self) -> None:
        """Check the frames that have arrived, and reply to the calls that are due."""
        if not (self.guest.inbox or self.owed):
            return
        got, now_s = self.guest.inbox[:], self.world.cluster.clock.seconds()
        self.guest.inbox.clear()
        for message in got:
            if message.kind == kinds.WELCOME:
                self.welcomed(message)
            self.received += message.kind >= kinds.SESSION_KIND_MIN or message.get(kinds.SKIPPED, 0)
            if message.kind in ANSWERS and message.seq and not message.flags & kinds.MORE:
                self.world.check(message.seq in self.open, f"{self.user}: a second answer to {message.seq}")
                if message.get(kinds.ERROR_CODE) == errors.NoReceiver.code:
                    self.absent = message.seq
                asked = self.open.pop(message.seq, "")
                if asked.startswith("subscribe") and message.codec == kinds.JSON and b'"presence"' in message.body:
                    listed = msgspec.json.decode(message.body)["presence"]
                    self.watched[asked.split()[1]] = {each.get("id", each["session"]) for each in listed}
            elif message.kind in (kinds.JOINED, kinds.LEFT) and message.name in self.watched:
                member = msgspec.json.decode(message.body)
                change = set.add if message.kind == kinds.JOINED else set.discard
                change(self.watched[message.name], member.get("id", member["session"]))
            elif message.kind == kinds.EVENT:
                self._event(message)
            elif message.kind == kinds.PULL:
                self.owed.append((now_s + self.world.dice.choice((0, 0, 0.3, 2.0)), message))
        for each in [each for each in self.owed if each[0] <= now_s]:
            if self.here:
                self.owed.remove(each)
                self.guest.send(kinds.REPLY, "", each[1].body, seq=each[1].seq)

    def _event(self, event: Message) -> None:
        matching = any(matches(wanted, event.name) for wanted in self.wanted)
        self.world.check(matching, f"{self.user} got {event.name}, and wants {self.wanted}")
        publisher, number = msgspec.json.decode(event.body)
        key = (publisher, event.name)
        last = self.heard.get(key, 0)
        self.world.check(number > last, f"{self.user} got {number} of {publisher} in {event.name} behind {last}")
        self.heard[key] = number


def matches(wanted: str, name: str) -> bool:
    """Return whether the subscription ``wanted`` matches the channel ``name``."""
    return wanted in (name, "**") or (wanted == "c.*" and name.startswith("c."))
