"""Checks that the disconnected members of a shared subscription keep no messages from the connected ones."""

from __future__ import annotations

import asyncio
import itertools
from functools import partial
from typing import Final

from relay.test.campaigns.faults.clients import WAIT_S, cancel, patiently
from relay.test.campaigns.faults.workload import SITES, Workload
from relay.test.campaigns.mqtt_device import Device
from relay.test.support.polling import holds_within, until

PUBLICATIONS_PER_SITE: Final = 3
"""Enough for a site to give each node a turn."""
ATTEMPT_S: Final = 3.0


class AbsentMembers(Workload):
    """Leaves a member's session at each site during the fault, and publishes to their group after the repair."""

    async def open(self) -> None:
        self._numbers = itertools.count(1)

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._absent: list[str] = []
        await asyncio.gather(*map(self._leave_session, SITES))

    async def end(self) -> list[str]:
        self._publishers = [await self.connect(site) for site in SITES]
        member, connection = await self._connect("member", site=0)
        problems = await self.converge(partial(self._check_preference, member, attempts=[]))
        await cancel([connection])
        self._absent.append("member")

        waiting = await self._publish()
        heir, connection = await self._connect("heir", site=1)
        await asyncio.gather(*map(self._end_session, self._absent))
        await holds_within(WAIT_S, lambda: not _find_missing(heir, waiting))
        missing = _find_missing(heir, waiting)
        self.counts["inherited"] += len(waiting) - len(missing)
        if missing:
            problems.append(f"the ended sessions of a group have not handed on {missing}")

        await cancel([connection])
        await self._end_session("heir")
        return problems

    async def _check_preference(self, member: Device, attempts: list[set[int]]) -> list[str]:
        """Publish another series. One must arrive in full, but the first can meet outdated routing tables."""
        attempts.append(await self._publish())
        self.counts["attempts"] += 1
        if await holds_within(ATTEMPT_S, lambda: any(not _find_missing(member, numbers) for numbers in attempts)):
            return []
        return [f"the only connected member of a group has not received {_find_missing(member, attempts[-1])}"]

    async def _publish(self) -> set[int]:
        numbers = set()
        for client in self._publishers * PUBLICATIONS_PER_SITE:
            number = next(self._numbers)
            await patiently(partial(client.publish, f"shifts.{self._tag}", b"%d" % number))
            numbers.add(number)
        return numbers

    async def _leave_session(self, site: int) -> None:
        _, connection = await self._connect(f"absent-{site}", site)
        await cancel([connection])
        self._absent.append(f"absent-{site}")

    async def _end_session(self, name: str) -> None:
        _, connection = await self._connect(name, site=2, clean=True)
        await cancel([connection])

    async def _connect(self, name: str, site: int, clean: bool = False) -> tuple[Device, asyncio.Task[None]]:
        """Connect a member of the round's group. A clean session only replaces the member's session."""
        topic_filter = "" if clean else f"$share/crew/shifts/{self._tag}"
        device = Device(f"crew-{self._tag}-{name}", partial(self.dial_mqtt, site), topic_filter, clean=clean)
        connection = self.spawn(device.run())
        await until(lambda: device.ready, f"{device.name} to connect", timeout_s=WAIT_S)
        return device, connection


def _find_missing(member: Device, numbers: set[int]) -> list[int]:
    return sorted(numbers - dict(member.got).keys())
