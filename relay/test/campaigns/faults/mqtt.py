"""MQTT clients for the fault campaign, and the checks of their results.

Each node has a publisher and at least one subscriber, which fail over to the other nodes. Two more subscribers are
offline during each fault. Half of all subscribers use wildcards, and two further clients share a subscription. All have
persistent sessions that last for the whole campaign. Publishers send numbers to a durable channel, the odd ones with
QoS 2 and the even ones with QoS 1.

Between those numbers they send *signals*, which are negative numbers that reach the same sessions with QoS 0. Most
signals cause no write, so they make a stored session lag behind the live one.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from relay.client.aio import connect
from relay.test.campaigns.faults.clients import CLIENT, WAIT_S, cancel, read_history
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.workload import Workload
from relay.test.campaigns.mqtt_device import Device
from relay.test.support.polling import holds_within

TOPIC: Final = "devices/numbers"
FILTERS: Final = (TOPIC, TOPIC, "devices/+", "devices/#")
OFFLINE_FILTERS: Final = (TOPIC, "devices/+")
SHARED_FILTER: Final = "$share/workers/devices/+"
GROUP: Final = "the shared subscription"
CHANNEL: Final = "devices.numbers"
SIGNALS: Final = (("signals/plain", 0), ("signals/downgraded", 1), ("devices/signals", 0))
"""The topic and QoS with which each kind of signal is published. The last topic has a durable history."""
SIGNAL_FILTERS: Final = {"signals/plain": 1, "signals/downgraded": 0}
SHARE: Final = 0.03
"""Of the campaign's rate. Each message causes many replicated changes to the sessions."""
RATE_MIN: Final = 3
SHOWN_MAX: Final = 5


def qos_of(number: int) -> int:
    """Return the QoS with which ``number`` is published."""
    return 1 + number % 2


def route_of(signal: int) -> tuple[str, int]:
    """Return the topic and QoS with which ``signal`` is published."""
    return SIGNALS[-signal % len(SIGNALS)]


class MqttLedger:
    """Checks MQTT's delivery guarantees against the channel's history, one round at a time."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._stored: Counter[int] = Counter()
        self._delivered: dict[str, Counter[int]] = {}
        self.publishers: dict[int, str] = {}
        """The publisher of each number of this round."""

    def check(
        self, acknowledged: Sequence[int], history: Sequence[int], received: Mapping[str, Sequence[int]]
    ) -> list[str]:
        """Return the problems of a round, given what was acknowledged, stored and delivered during it."""
        self.counts["acknowledged"] += len(acknowledged)
        new = [number for number in dict.fromkeys(history) if number not in self._stored]
        self._stored.update(history)
        problems = self._report("lost", "acknowledged and not stored", set(acknowledged) - self._stored.keys())
        problems += self._report("doubled", "stored twice with QoS 2", _repeated(history, self._stored))
        for name, numbers in received.items():
            delivered = self._delivered.setdefault(name, Counter())
            first = [number for number in dict.fromkeys(numbers) if number not in delivered]
            delivered.update(numbers)
            problems += self._report("lost", f"not delivered to {name}", set(new) - delivered.keys())
            problems += self._report("doubled", f"delivered twice to {name} with QoS 2", _repeated(numbers, delivered))
            problems += self._report(
                "unstored", f"delivered to {name} and not stored", set(first) - self._stored.keys()
            )
            rank = {number: at for at, number in enumerate(new)}
            late = self._find_late([number for number in first if number in rank], rank)
            problems += self._report("out_of_order", f"delivered out of order to {name}", late)
        self.publishers = {}
        return problems

    def _find_late(self, numbers: Sequence[int], rank: Mapping[int, int]) -> Iterator[int]:
        """Yield the numbers that were both sent and stored before one that has overtaken them.

        MQTT orders only the messages of one publisher that have the same QoS.
        """
        latest: dict[tuple[str | None, int], int] = {}
        for number in numbers:
            stream = self.publishers.get(number), qos_of(number)
            previous = latest.get(stream, number)
            if number < previous and rank[number] < rank[previous]:
                yield number
            latest[stream] = number

    def check_group(self, history: Sequence[int], deliveries: Sequence[tuple[int, int]]) -> list[str]:
        """Return the problems in what all members of the shared subscription have received. Call ``check`` first.

        Each delivery is a number and its QoS, which a shared store lowers to 1.
        """
        numbers = [number for number, _ in deliveries]
        delivered = self._delivered.setdefault(GROUP, Counter())
        delivered.update(numbers)
        self.counts["shared"] += len(numbers)
        exactly_once = [number for number, qos in deliveries if qos == 2]
        problems = self._report("doubled", f"delivered twice to {GROUP} with QoS 2", _repeated(exactly_once, delivered))
        problems += self._report("unstored", f"delivered to {GROUP} and not stored", set(numbers) - self._stored.keys())
        return problems + self._report("lost", f"not delivered to {GROUP}", set(history) - delivered.keys())

    def check_signals(self, name: str, deliveries: Sequence[tuple[int, int]]) -> list[str]:
        """Return the problems in the signals that a device has received, each with its QoS. Any may be missing."""
        delivered = self._delivered.setdefault(name, Counter())
        # A publisher may resend the other signals, so only these must not repeat.
        sent_once = [signal for signal, _ in deliveries if route_of(signal)[1] == 0]
        delivered.update(sent_once)
        self.counts["qos_0"] += len(sent_once)
        self.counts["downgraded"] += len(deliveries) - len(sent_once)
        repeated = {signal for signal in sent_once if delivered[signal] > 1}
        problems = self._report("doubled", f"delivered twice to {name} with QoS 0", repeated)
        upgraded = [signal for signal, qos in deliveries if qos]
        return problems + self._report("upgraded", f"delivered to {name} with a QoS above 0", upgraded)

    def missing_in_group(self, history: Sequence[int]) -> set[int]:
        """Return the numbers in ``history`` that the shared subscription has not received in an earlier round."""
        return set(history) - self._delivered.get(GROUP, {}).keys()

    def _report(self, kind: str, text: str, numbers: Iterable[int]) -> list[str]:
        numbers = sorted(numbers)
        self.counts[kind] += len(numbers)
        return [f"{len(numbers)} MQTT messages were {text}: {numbers[:SHOWN_MAX]}"] if numbers else []


def _repeated(numbers: Iterable[int], counts: Counter[int]) -> set[int]:
    return {number for number in numbers if qos_of(number) == 2 and counts[number] > 1}


def _numbers_of(device: Device) -> list[int]:
    return [number for number, _ in device.got if number > 0]


class MqttDevices(Workload):
    """Runs the MQTT clients."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self.ledger = MqttLedger()
        self.counts = self.ledger.counts
        self._rate = max(RATE_MIN, self.options.rate * SHARE)
        self._next_node: dict[str, int] = {}  # by device, the site of its next connection
        self._publishers = [self._device(f"publisher-{index}") for index in range(3)]
        self._subscribers = [self._device(f"subscriber-{at}", topic_filter) for at, topic_filter in enumerate(FILTERS)]
        self._offline = [self._device(f"offline-{at}", topic_filter) for at, topic_filter in enumerate(OFFLINE_FILTERS)]
        self._members = [self._device(f"member-{at}", SHARED_FILTER) for at in range(2)]
        self._connections: dict[Device, asyncio.Task[None]] = {}
        self._sending: list[asyncio.Task[None]] = []
        self._numbers = itertools.count(1)
        self._signals = itertools.count(-1, -1)
        self._compared = 0

    async def begin(self, tag: str) -> None:
        """Spread the clients over the nodes again, so that every fault affects some, and start publishing."""
        await cancel(self._connections.values())
        for devices in (self._publishers, self._subscribers, self._offline, self._members):
            for at, device in enumerate(devices):
                self._next_node[device.name] = at
                self._connections[device] = asyncio.create_task(device.run())
        if not await holds_within(WAIT_S, lambda: all(connection.ready for connection in self._connections)):
            raise TimeoutError(
                f"cannot connect: {[connection.name for connection in self._connections if not connection.ready]}"
            )
        await cancel([self._connections[device] for device in self._offline])
        self._sending = [asyncio.create_task(self._send(publisher)) for publisher in self._publishers]

    async def move_subscribers(self) -> None:
        """Make the connected subscribers continue their sessions on the next node."""
        for device in self._subscribers:
            if device.ready:
                await cancel([self._connections[device]])
                self._connections[device] = asyncio.create_task(device.run())

    async def end(self) -> list[str]:
        """Stop publishing, wait for the deliveries, and return the round's problems."""
        await cancel(self._sending)
        for device in self._offline:
            self._connections[device] = asyncio.create_task(device.run())
        await holds_within(WAIT_S, lambda: not any(publisher.out for publisher in self._publishers))
        problems = [
            f"{publisher.name} gets no acknowledgement for {list(publisher.out.values())[:SHOWN_MAX]}"
            for publisher in self._publishers
            if publisher.out
        ]
        async with await connect(next(iter(self.deployment.nodes.values())).url, options=CLIENT) as client:
            page = await read_history(client, CHANNEL, after=self._compared)
        self._compared = page.last
        history = [int(event.body) for event in page.events]
        subscribers = [*self._subscribers, *self._offline]
        expected = set(history)
        await holds_within(
            WAIT_S,
            lambda: all(
                subscriber.sessions_lost or expected <= dict(subscriber.got).keys() for subscriber in subscribers
            ),
        )
        acknowledged = [number for publisher in self._publishers for number in publisher.acknowledged if number > 0]
        received = {subscriber.name: _numbers_of(subscriber) for subscriber in subscribers}
        problems += self.ledger.check(acknowledged, history, received)
        problems += await self._check_group(history)
        for device in self._connections:
            signals = [(number, qos) for number, qos in device.got if number < 0]
            problems += self.ledger.check_signals(device.name, signals)
            problems += [f"{device.name} has lost its MQTT session"] * device.sessions_lost
            device.got = []
            device.acknowledged = []
            device.sessions_lost = 0
        return problems

    async def close(self) -> None:
        """Disconnect all clients."""
        await cancel([*self._sending, *self._connections.values()])

    async def _check_group(self, history: Sequence[int]) -> list[str]:
        def received() -> list[tuple[int, int]]:
            return [(number, qos) for member in self._members for number, qos in member.got if number > 0]

        await holds_within(WAIT_S, lambda: self.ledger.missing_in_group(history) <= dict(received()).keys())
        return self.ledger.check_group(history, received())

    def _device(self, name: str, filter_: str = "") -> Device:
        return Device(name, partial(self._dial, name), filter_, more_filters=SIGNAL_FILTERS)

    async def _dial(self, name: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        at = self._next_node[name]
        self._next_node[name] += 1
        return await self.dial_mqtt(at)

    async def _send(self, device: Device) -> None:
        interval_s = len(self._publishers) / self._rate / len(SIGNALS)
        for number in self._numbers:
            self.ledger.publishers[number] = device.name
            await device.publish(TOPIC, number, qos_of(number))
            for signal in itertools.islice(self._signals, len(SIGNALS)):
                topic, qos = route_of(signal)
                await device.publish(topic, signal, qos)
                await asyncio.sleep(interval_s)
