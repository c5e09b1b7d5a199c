"""Checks that the will of a clean MQTT session is published once, and never after its device has reconnected.

Each device reports its status on a durable channel of its own: ``online N`` when its connection N is up, and
``offline N`` as the will of that connection. Half of the devices reconnect at once, and the others never do.

WAMP sessions leave two testaments in another durable channel, of which the first is for one user only. A publication
with restricted receivers is never added to a history, so one that appears there has lost its restriction.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any, Final

from relay.test.campaigns.faults.clients import WAIT_S, cancel, read_history
from relay.test.campaigns.faults.workload import SITES, Workload
from relay.test.support.fixtures.mqtt import connect, publish
from relay.test.support.fixtures.wamp_socket import RAWSOCKET_JSON_HANDSHAKE
from relay.test.support.samples.wamp_codes import CALL, HELLO, RESULT, WELCOME

RECONNECT_S: Final = 0.02
ACCEPTED: Final = b"\x20\x02\x00\x00"
PUBACK_BYTES: Final = 4
RAWSOCKET_HEADER_BYTES: Final = 4
WAMP_SESSIONS: Final = 12
"""Enough that each worker is likely to get some."""
TESTAMENTS: Final = {"private": {"eligible_authid": ["heir"]}, "public": {}}
"""The options of each testament, by its text."""


def check_statuses(name: str, statuses: Sequence[str]) -> list[str]:
    """Describe what is wrong with the statuses of a device that is no longer connected."""
    problems = [f"{name} has {count} copies of {status!r}" for status, count in Counter(statuses).items() if count > 1]
    numbers = [int(status.split()[1]) for status in statuses]
    if numbers != sorted(numbers):
        problems.append(f"a will of {name} followed its reconnection: {statuses}")
    if not statuses or not statuses[-1].startswith("offline"):
        problems.append(f"the last will of {name} is missing: {statuses}")
    return problems


def check_testaments(bodies: Sequence[bytes]) -> list[str]:
    """Describe what is wrong with the history to which the testaments went. A crash of the whole node may lose them."""
    leaked = sum(b"private" in body for body in bodies)
    return [f"{leaked} testaments for one user were published to everybody"] if leaked else []


async def _ask_wamp(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *message: Any) -> list[Any]:
    data = json.dumps(message).encode()
    writer.write(len(data).to_bytes(RAWSOCKET_HEADER_BYTES) + data)
    size = int.from_bytes(await reader.readexactly(RAWSOCKET_HEADER_BYTES))
    return json.loads(await reader.readexactly(size))


class Wills(Workload):
    """Runs two devices for each site. At the end of a round, those that are still connected drop their connections."""

    async def begin(self, tag: str) -> None:
        self._devices: dict[str, asyncio.Task[None]] = {}
        for site, reconnects in itertools.product(SITES, (True, False)):
            name = f"{tag}-{site}-{'returns' if reconnects else 'vanishes'}"
            is_online = asyncio.Event()
            self._devices[name] = self.spawn(self._run_device(name, site, is_online, reconnects=reconnects))
            await asyncio.wait_for(is_online.wait(), WAIT_S)

        self._testament_channel = f"status.{tag}-testaments"
        self._wamp_writers: list[asyncio.StreamWriter] = []
        if self.options.nodes_python == sys.executable:  # Up to 0.8, a stored testament lost its receivers.
            for site in range(WAMP_SESSIONS):  # One worker would accept them all if they connected at once.
                await asyncio.wait_for(self._leave_testaments(site), WAIT_S)

    async def end(self) -> list[str]:
        await cancel(self._devices.values())
        client = await self.connect(0)
        statuses = {}

        async def find_problems() -> list[str]:
            for name in self._devices:
                page = await read_history(client, f"status.{name}", after=0)
                statuses[name] = [event.body.decode() for event in page.events]
            return [problem for name in statuses for problem in check_statuses(name, statuses[name])]

        problems = await self.converge(find_problems)
        self.counts["published"] += sum(status.startswith("offline") for status in itertools.chain(*statuses.values()))

        # The sessions that survived are still open, so whatever has been published is due to the fault.
        page = await read_history(client, self._testament_channel, after=0)
        self.counts["testaments"] += len(page.events)
        for writer in self._wamp_writers:
            writer.close()
        return problems + check_testaments([event.body for event in page.events])

    async def _leave_testaments(self, site: int) -> None:
        reader, writer = await self.dial_wamp(site)
        self._wamp_writers.append(writer)
        writer.write(RAWSOCKET_JSON_HANDSHAKE)
        await reader.readexactly(len(RAWSOCKET_JSON_HANDSHAKE))
        reply = await _ask_wamp(reader, writer, HELLO, "realm1", {"roles": {"caller": {}, "publisher": {}}})
        assert reply[0] == WELCOME, reply

        for request, (text, options) in enumerate(TESTAMENTS.items(), 1):
            call = "wamp.session.add_testament", [self._testament_channel, [text], {}], {"publish_options": options}
            reply = await _ask_wamp(reader, writer, CALL, request, {}, *call)
            assert reply[0] == RESULT, reply

    async def _run_device(self, name: str, site: int, is_online: asyncio.Event, *, reconnects: bool) -> None:
        for number in itertools.count(1):
            with suppress(OSError, EOFError):
                await self._stay_connected(name, site, number, is_online)
            if is_online.is_set() and not reconnects:
                return
            await asyncio.sleep(RECONNECT_S)

    async def _stay_connected(self, name: str, site: int, number: int, is_online: asyncio.Event) -> None:
        topic = f"status/{name}"
        reader, writer = await self.dial_mqtt(site)
        with closing(writer):
            writer.write(connect(name, will=(topic, b"offline %d" % number, 1, True)))
            if await reader.readexactly(len(ACCEPTED)) != ACCEPTED:
                return
            writer.write(publish(topic, b"online %d" % number, qos=1, id_=1))
            await reader.readexactly(PUBACK_BYTES)
            is_online.set()
            with suppress(OSError):
                await reader.read()
            self.counts["lost_connections"] += 1
