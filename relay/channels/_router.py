"""Routes messages to the channels and groups of one process. This runs in the background loop.

A consumer's channel is named ``PREFIX.PROCESS!RANDOM``, and only that process, its *owner*, knows which groups it is
in. So a group's message crosses the network once for each process, and a dead process leaves no members behind.

To send to a channel or change its groups, another process publishes a request to the owner, and waits for the reply.
That is not a procedure call, because a history must be able to keep the request while the owner is reconnecting.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final

from channels.exceptions import ChannelFull

from relay.channels._connection import Connection, Envelope, is_replayed, log
from relay.channels._mailboxes import Mailboxes
from relay.channels._queues import NamedChannels
from relay.client import Client, Event, Subscription
from relay.errors import RelayError, Unavailable

REPLY_WAIT_S: Final = 2.0
"""How long to wait for an owner's reply. A killed process seems present until its session expires."""
SWEEP_INTERVAL_S: Final = 10.0


def owner_of(channel: str) -> str | None:
    """Return the ID of the process that has created a channel, or None for a named channel."""
    head, mark, _ = channel.partition("!")
    return head.rpartition(".")[2] if mark else None


class _Group:
    """A group's members in this process. The tables give the times at which they expire, in ascending order."""

    def __init__(self) -> None:
        self.consumers: dict[str, float] = {}
        self.named: dict[str, float] = {}

    def table_for(self, channel: str) -> dict[str, float]:
        return self.consumers if "!" in channel else self.named

    def list_expired(self, now: float) -> list[str]:
        expired = []
        for table in (self.consumers, self.named):
            for channel, expires_at in table.items():
                if expires_at > now:
                    break
                expired.append(channel)
        return expired


class Router:
    """The state of a layer in one process. It lasts as long as its connection."""

    def __init__(self, prefix: str, expiry_s: float, group_expiry_s: float, capacity_of: Callable[[str], int]) -> None:
        self._group_expiry_s = group_expiry_s
        self._groups: dict[str, _Group] = {}
        self._groups_by_channel: dict[str, set[str]] = {}
        self._subscriptions: dict[str, asyncio.Future[Subscription]] = {}
        self._replies: dict[str, asyncio.Future[Envelope]] = {}
        self._opening: asyncio.Future[None] | None = None

        self.id = secrets.token_hex(12)
        self.mailboxes = Mailboxes(capacity_of, self._groups_by_channel.__contains__)
        self.connection = Connection(prefix, expiry_s, self.mailboxes.fail)
        self.named_channels = NamedChannels(self.connection, self.mailboxes, capacity_of)

    async def open(self, connect: Callable[..., Awaitable[Client]]) -> None:
        """Connect, unless that has been done. Await this before any other method."""
        if self._opening is None:
            self._opening = asyncio.create_task(self.connection.open(connect))
            self._opening.add_done_callback(lambda _: self._sweep())
        await asyncio.shield(self._opening)

    async def new_channel(self, prefix: str) -> str:
        """Return a new channel's name, once other processes can reach it."""
        await self._subscribe(self.connection.name_of("process", self.id), self._on_request)
        return f"{prefix}.{self.id}!{secrets.token_hex(12)}"

    async def send(self, channel: str, body: bytes) -> None:
        """Send a message to a channel of any process, or raise ``ChannelFull``."""
        envelope = Envelope("send", body, channel)
        if "!" in channel:
            await self._request(envelope)
        else:
            await self.named_channels.send(channel, envelope)

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel of any process to a group."""
        await self._request(Envelope("add", channel=channel, group=group))

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel of any process from a group."""
        request = Envelope("discard", channel=channel, group=group)
        await self._request(request)
        if "!" not in channel:  # A named channel has no owner, so any subscriber of the group may have added it.
            await self.connection.publish(self.connection.name_of("group", group), request)

    async def group_send(self, group: str, body: bytes) -> None:
        """Send a message to a group's members in all processes."""
        await self.connection.publish(self.connection.name_of("group", group), Envelope("send", body))

    async def flush(self) -> None:
        """Delete this process's members and messages."""
        for channel in list(self._groups_by_channel):
            self._leave_all(channel)
        self.mailboxes.clear()
        await self.named_channels.purge()

    # --- requests to a channel's owner ------------------------------------------------------------------------------

    async def _request(self, request: Envelope) -> None:
        request.sender = self.id
        owner = owner_of(request.channel)
        if owner is None or owner == self.id:
            await self._perform(request)
            return

        reply = await self._ask(owner, request)
        if reply is not None and reply.action == "full":
            raise ChannelFull(reply.body.decode())
        if reply is not None and reply.action == "failed":
            raise Unavailable(f"the process that has {request.channel} reports: {reply.body.decode()}")

    async def _ask(self, owner: str, request: Envelope) -> Envelope | None:
        """Return the owner's reply, or None if it is away. That is no error: stored names outlive their consumers."""
        connection = self.connection
        name = connection.name_of("process", owner)
        await self._subscribe(connection.name_of("reply", self.id), self._on_reply)

        reply = self._replies[request.id] = asyncio.get_running_loop().create_future()
        try:
            published = await connection.publish(name, request)
            # ``reached`` leaves out the subscribers on other nodes.
            if published.reached or reply.done() or await self._has_subscriber(name):
                await asyncio.wait([reply], timeout=REPLY_WAIT_S)
            return reply.result() if reply.done() else None
        finally:
            del self._replies[request.id]

    async def _has_subscriber(self, name: str) -> bool:
        members = await self.connection.retry(partial(self.connection.client.presence, name, count_only=True))
        return members.count > 0

    def _on_reply(self, envelope: Envelope, event: Event) -> None:
        reply = self._replies.get(envelope.id)
        if reply is not None and not reply.done():
            reply.set_result(envelope)

    def _on_request(self, request: Envelope, event: Event) -> None:
        # Tasks start in order, and each changes the tables before it first waits.
        self.connection.spawn(self._answer(request, event))

    async def _answer(self, request: Envelope, event: Event) -> None:
        try:
            await self._perform(request, event)
            reply = Envelope("done", id=request.id)
        except ChannelFull as error:
            reply = Envelope("full", str(error).encode(), id=request.id)
        except RelayError as error:
            reply = Envelope("failed", str(error).encode(), id=request.id)

        if reply.action != "done":  # The sender may have stopped waiting.
            log.info("refusing another process's request: %s", reply.body.decode())
        try:
            await self.connection.publish(self.connection.name_of("reply", request.sender), reply)
        except RelayError as error:
            log.info("cannot reply to another process: %s", error)

    async def _perform(self, request: Envelope, event: Event | None = None) -> None:
        if request.action == "add":
            await self._join(request.group, request.channel)
        elif request.action == "discard":
            self._leave(request.group, request.channel)
        elif request.action == "send":
            letter = self.connection.letter_of(request, event)
            # The sender of a replayed message is no longer waiting, and would not learn that the channel is full.
            is_late = event is not None and is_replayed(event)
            if self.mailboxes.put([request.channel], letter, is_stored=is_late):
                raise ChannelFull(f"{request.channel} has too many unread messages; read faster, or raise capacity")

    # --- groups -----------------------------------------------------------------------------------------------------

    async def _join(self, group: str, channel: str) -> None:
        table = self._groups.setdefault(group, _Group()).table_for(channel)
        table.pop(channel, None)  # A renewed member moves to the end.
        table[channel] = monotonic() + self._group_expiry_s
        self._groups_by_channel.setdefault(channel, set()).add(group)
        try:
            await self._subscribe(self.connection.name_of("group", group), partial(self._on_group_message, group))
        except RelayError:
            self._leave(group, channel)
            raise

    def _leave(self, group: str, channel: str) -> None:
        groups = self._groups_by_channel.get(channel)
        if groups is None or group not in groups:
            return
        groups.remove(group)
        if not groups:
            del self._groups_by_channel[channel]
            self.mailboxes.release(channel)

        members = self._groups[group]
        del members.table_for(channel)[channel]
        if not members.consumers and not members.named:
            del self._groups[group]
            subscribing = self._subscriptions.pop(self.connection.name_of("group", group))
            self.connection.spawn(_unsubscribe(subscribing))

    def _leave_all(self, channel: str) -> None:
        for group in list(self._groups_by_channel.get(channel, ())):
            self._leave(group, channel)

    def _expire_members(self, group: str) -> None:
        for channel in self._groups[group].list_expired(monotonic()):
            self._leave(group, channel)

    def _on_group_message(self, group: str, envelope: Envelope, event: Event) -> None:
        if envelope.action == "discard" and envelope.sender != self.id:
            self._leave(group, envelope.channel)
        members = self._groups.get(group)
        if envelope.action != "send" or members is None:
            return

        self._expire_members(group)
        letter = self.connection.letter_of(envelope, event)
        full_count = self.mailboxes.put(members.consumers, letter, is_stored=event.offset is not None)
        if full_count:
            # Sites look for this wording, which channels_redis logs too.
            log.info("%s of %s channels over capacity in group %s", full_count, len(members.consumers), group)
        for channel in members.named:
            self.named_channels.forward(channel, envelope)

    async def _subscribe(self, name: str, on_envelope: Callable[[Envelope, Event], None]) -> None:
        """Subscribe to ``name``, or wait for an earlier attempt unless that has failed."""
        subscribing = self._subscriptions.get(name)
        if subscribing is None or (subscribing.done() and subscribing.exception() is not None):
            subscribing = self.connection.spawn(self.connection.subscribe(name, on_envelope))
            self._subscriptions[name] = subscribing
        await asyncio.shield(subscribing)

    def _sweep(self) -> None:
        if self.connection.error is not None:
            return
        asyncio.get_running_loop().call_later(SWEEP_INTERVAL_S, self._sweep)
        for group in list(self._groups):
            self._expire_members(group)
        for channel in self.mailboxes.sweep():
            self._leave_all(channel)


async def _unsubscribe(subscribing: asyncio.Future[Subscription]) -> None:
    # ``group_add`` has reported a failure to subscribe, and the client unsubscribes even if the wait for that fails.
    with suppress(RelayError):
        subscription = await subscribing
        await subscription.unsubscribe()
