"""Sends numbers from every site to every kind of receiver, for the check in ``receiver_ledger``.

plain, memory   channels without and with a history, for live subscribers, stored sessions and a stored group
late            a topic whose first stored subscribers come during the fault, from clean MQTT publishers
queue           jobs
user N          pushes with ``inbox: away``, to a phone at each site whose link falls silent during the fault
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final

from relay.client.aio import Client, connect
from relay.errors import RelayError
from relay.test.campaigns.faults.clients import CLIENT, PATIENT, WAIT_S, cancel, patiently
from relay.test.campaigns.faults.receiver_ledger import Receiver, Sent, check_receivers, find_missing
from relay.test.campaigns.faults.settings import JWT_SECRET
from relay.test.campaigns.faults.workload import SITES, Workload
from relay.test.campaigns.mqtt_device import Device
from relay.test.support.fixtures.token import sign
from relay.test.support.polling import until

CHANNEL_STREAMS: Final = ("plain", "memory")
INTERVAL_S: Final = 0.1
TOKEN_S: Final = 3600
SENDERS_PER_STREAM: Final = 2
"""A second sender keeps publishing while the first waits for a node that does not answer."""


def is_phone(user: str) -> bool:
    """Return whether a user belongs to this workload."""
    return "-phone-" in user


class Receivers(Workload):
    """All names are new in each round."""

    async def open(self) -> None:
        self._numbers = itertools.count(1)

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._acknowledged: dict[int, Sent] = {}
        self._receivers: list[Receiver] = []
        self._devices: list[tuple[Device, Receiver]] = []
        self._stored: dict[str, asyncio.Task[None]] = {}
        self._silent_sites: set[int] = set()
        self._phones: dict[int, tuple[Client, Receiver]] = {}
        self._senders: list[asyncio.Task[None]] = []
        self._jobs = self._add("the queue", ("queue",), is_promised=True)
        self._group = self._add("the stored group", CHANNEL_STREAMS, is_promised=True)
        await asyncio.gather(*map(self._subscribe_at, SITES))
        await asyncio.gather(*map(self._start_senders, SITES))

    def _add(self, name: str, streams: tuple[str, ...], *, is_promised: bool) -> Receiver:
        self._receivers.append(Receiver(name, streams, is_promised))
        return self._receivers[-1]

    # --- receivers ----------------------------------------------------------------------------------------------------

    async def _subscribe_at(self, site: int) -> None:
        tag = self._tag
        live = self._add(f"the pattern at site {site}", CHANNEL_STREAMS, is_promised=False)
        client = await self.connect(site, on_gap=live.tell, on_recovered=lambda name, is_whole: is_whole or live.tell())
        await patiently(partial(client.subscribe, f"all.{tag}.*", lambda event: live.got.add(int(event.body))))

        clean = self._add(f"the clean session at site {site}", CHANNEL_STREAMS, is_promised=False)
        stored = self._add(f"the stored session at site {site}", CHANNEL_STREAMS, is_promised=True)
        await asyncio.gather(
            self._subscribe_device(f"clean-{site}", site, f"all/{tag}/+", clean),
            self._subscribe_device(f"stored-{site}", site, f"all/{tag}/+", stored),
            self._subscribe_device(f"member-{site}", site, f"$share/all/all/{tag}/+", self._group),
            self._connect_phone(site),
        )

    async def _subscribe_device(self, name: str, site: int, topic_filter: str, receiver: Receiver) -> None:
        sites = itertools.count(site)

        def dial() -> Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
            if device.connection_count:
                receiver.tell()  # The end of its session is a clean client's notice.
            return self.dial_mqtt(next(sites))

        def subscribed() -> None:
            if device.connection_count > 1:
                receiver.tell()  # Its new subscription is owed nothing that was sent before it was confirmed.

        name = f"{self._tag}-{name}"
        device = Device(name, dial, topic_filter, clean=not receiver.is_promised, qos=1)
        device.on_subscribed = subscribed
        self._devices.append((device, receiver))
        connection = self.spawn(device.run())
        if receiver.is_promised:
            self._stored[name] = connection
        await until(lambda: device.ready, f"{name} to subscribe", timeout_s=WAIT_S)

    def _token_of(self, site: int) -> str:
        return sign({"sub": f"{self._tag}-phone-{site}", "exp": int(time.time()) + TOKEN_S}, key=JWT_SECRET)

    async def _connect_phone(self, site: int) -> None:
        """Connect through a link that drops everything once the site is in ``_silent_sites``."""
        node = self._nodes_from(site)[0]

        async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError):
                while data := await reader.read(65_536):
                    if site not in self._silent_sites:
                        writer.write(data)

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError):
                node_reader, node_writer = await asyncio.open_unix_connection(node.folder / "socket")
                await asyncio.gather(carry(reader, node_writer), carry(node_reader, writer))

        path = self.deployment.folder / f"phone-{site}"
        link = await asyncio.start_unix_server(accept, path)
        self.spawn(link.serve_forever())
        inbox = self._add(f"the user at site {site}", (f"user {site}",), is_promised=True)
        phone = await patiently(partial(connect, f"unix:{path}", token=self._token_of(site), options=PATIENT))
        phone.on_push("all.text", lambda message: inbox.got.add(int(message.body)))
        self._round_clients.append(phone)
        self._phones[site] = phone, inbox

    # --- senders ------------------------------------------------------------------------------------------------------

    async def _start_senders(self, site: int) -> None:
        tag = self._tag
        client = await self.connect(site, CLIENT)
        target = (site + 1) % len(SITES)
        ways: dict[str, Callable[[bytes], Awaitable[object]]] = {
            "plain": partial(client.publish, f"all.{tag}.plain"),
            "memory": partial(client.publish, f"all.{tag}.memory"),
            "queue": partial(client.enqueue, f"all.{tag}"),
            f"user {target}": partial(client.push, "all.text", user=f"{tag}-phone-{target}"),
        }
        for stream, send in ways.items():
            self._senders += [self.spawn(self._keep_sending(stream, send)) for _ in range(SENDERS_PER_STREAM)]
        self._senders.append(self.spawn(self._keep_sending_late(site)))

    async def _keep_sending(self, stream: str, send: Callable[[bytes], Awaitable[object]]) -> None:
        while True:
            number = next(self._numbers)
            sent = Sent(stream, time.monotonic())
            try:
                await send(b"%d" % number)
            except RelayError:
                self.counts["refused"] += 1
            else:
                self._acknowledged[number] = sent
            await asyncio.sleep(INTERVAL_S * self.slowdown)

    async def _keep_sending_late(self, site: int) -> None:
        device = Device(f"{self._tag}-sender-{site}", partial(self.dial_mqtt, site), clean=True)
        self.spawn(device.run())
        times_s = {}
        while True:
            number = next(self._numbers)
            times_s[number] = time.monotonic()
            await device.publish(f"late/{self._tag}", number, 1)
            await asyncio.sleep(INTERVAL_S * self.slowdown)
            while device.acknowledged:
                number = device.acknowledged.pop()
                self._acknowledged[number] = Sent("late", times_s[number])

    # --- the fault, and the check -------------------------------------------------------------------------------------

    async def act(self, site: int) -> None:
        """Silence the site's phone, and give the late topic a stored subscriber there."""
        if not self.deployment.is_calm:
            self._silent_sites.add(site)
        late = Receiver(f"the late session at site {site}", ("late",), is_promised=True)
        await self._subscribe_device(f"late-{site}", site, f"late/{self._tag}", late)
        late.since_s = time.monotonic()
        self._receivers.append(late)
        await asyncio.sleep(2 * INTERVAL_S * self.slowdown)

    async def end(self) -> list[str]:
        await cancel(self._senders)
        await self._drain(await self.connect(0), f"all.{self._tag}", self._jobs)
        for site, (_, inbox) in self._phones.items():
            await self._drain(await self.connect(site, token=self._token_of(site)), "$inbox", inbox)
        problems = await self.converge(self._find_problems)

        self.counts["acknowledged"] += len(self._acknowledged)
        for receiver in self._receivers:
            self.counts["covered"] += len(find_missing(receiver, self._acknowledged))
            self.counts["told"] += bool(receiver.told_s)
            if receiver.told_s and self.deployment.is_calm:
                problems.append(f"{receiver.name} was told of a gap without a fault")

        self._silent_sites.clear()
        await cancel(self._stored.values())
        await asyncio.gather(*map(self._end_session, self._stored))
        return problems

    async def _drain(self, client: Client, queue: str, receiver: Receiver) -> None:
        async def take(job) -> None:
            receiver.got.add(int(job.body))

        await patiently(partial(client.consume, queue, take, credits=50))

    async def _find_problems(self) -> list[str]:
        for device, receiver in self._devices:
            receiver.got.update(number for number, _ in device.got)
        return check_receivers(self._receivers, self._acknowledged)

    async def _end_session(self, name: str) -> None:
        device = Device(name, partial(self.dial_mqtt, 0), clean=True)
        self.spawn(device.run())
        await until(lambda: device.ready, f"{name} to start afresh", timeout_s=WAIT_S)
