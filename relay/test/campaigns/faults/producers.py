"""Producers that retry with idempotency keys, through whichever node works."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter, defaultdict
from zlib import crc32

from relay.errors import RelayError
from relay.redis.cluster import slot_of
from relay.redis.history import PARTITIONS as HISTORY_PARTITIONS
from relay.redis.state.keyspace import partition_of
from relay.redis.state.queues import PARTITIONS as QUEUE_PARTITIONS
from relay.test.support.polling import TIMEOUT_S, holds_within, until

PAUSE_S = 0.2
"""The least delay before a retry, and between the bursts of a producer that has reached its total."""
STALL_S = 2 * TIMEOUT_S
SLOW_S = 15
"""A new longest wait above this is printed with its failed attempts."""


def slot_of_channel(channel):
    return slot_of(str(crc32(f"default\0{channel}".encode()) % HISTORY_PARTITIONS))


def slot_of_queue(queue):
    partition = partition_of(f"default\0{queue}", QUEUE_PARTITIONS)
    return slot_of(f"q{partition}")


def choose_names(prefix, count, slot_of_name):
    """Return ``count`` names. A quarter are in the lowest slots, which move, and the rest cover all shards."""
    candidates = sorted((f"{prefix}{number}" for number in range(4000)), key=slot_of_name)
    moving = count // 4
    step = (len(candidates) - moving) // (count - moving)
    return (candidates[:moving] + candidates[moving + step // 2 :: step])[:count]


class Load:
    """Sends the numbers 0, 1, 2 and so on to each channel and job stream, through all nodes in turn.

    They are sent in bursts. Each position in a burst stands for one publisher of the channel, or for one ordering key,
    so the numbers at the same position must stay in order.
    """

    def __init__(self, clients, channels, queues, burst=1, pause_s=PAUSE_S):
        self.channels = channels
        self.job_streams = {f"{queue}/{number}": queue for queue in queues for number in range(3)}
        self.last_sent_s = defaultdict(float)
        """When the latest acknowledged burst of each channel and job stream was sent."""
        self._pause_s = pause_s
        self.clients = clients
        self.acknowledged = Counter()
        self.delivered = defaultdict(list)
        self.retries = 0
        self.last_error = None
        self.longest_wait_s = 0.0
        self.faults_are_over = False
        self._clients_by_attempt = {}
        # With half as large bursts, the jobs reach their default total together with the publications.
        self._bursts = dict.fromkeys(self.channels, burst) | dict.fromkeys(self.job_streams, max(1, burst // 2))

    async def produce(self, name, total):
        while self.acknowledged[name] < total or not self.faults_are_over:
            first = self.acknowledged[name]
            numbers = range(first, first + self._bursts[name])
            sent_s = time.monotonic()
            await asyncio.gather(*(self._send(name, number) for number in numbers))
            self.last_sent_s[name] = sent_s
            self.acknowledged[name] += len(numbers)
            if self.acknowledged[name] >= total:
                await asyncio.sleep(self._pause_s)

    async def _send(self, name, number):
        started = time.monotonic()
        failures = []
        while not await self._try_to_send(name, number):
            failures.append(f"after {time.monotonic() - started:.1f} s: {self.last_error!r}")
            assert time.monotonic() < started + STALL_S, f"cannot send to {name}: {self.last_error}"
            self.retries += 1
            await asyncio.sleep(max(PAUSE_S, (time.monotonic() - started) / 4))

        waited_s = time.monotonic() - started
        if int(waited_s) > max(SLOW_S, self.longest_wait_s):
            print(f"{name} waited for {waited_s:.1f} s", *failures, sep="\n  ", file=sys.stderr)
        self.longest_wait_s = max(self.longest_wait_s, waited_s)

    async def abandon_disconnected_attempts(self):
        """Make producers try another node when theirs is killed.

        A client that knows only one node would keep a request until the replacement had started.
        """
        while not self.faults_are_over:
            await asyncio.sleep(PAUSE_S)
            for attempt, client in self._clients_by_attempt.items():
                if client.state != "ready" and not attempt.expired():
                    attempt.reschedule(0)

    async def _try_to_send(self, name, number):
        burst_number, position = divmod(number, self._bursts[name])
        ready = [client for client in self.clients if client.state == "ready"] or self.clients
        client = ready[burst_number % len(ready)]
        key = f"{name} {number}"
        try:
            async with asyncio.timeout(None) as attempt:
                self._clients_by_attempt[attempt] = client
                if name in self.job_streams:
                    queue = self.job_streams[name]
                    await client.enqueue(queue, [name, number], ordering_key=f"{name}/{position}", idempotency_key=key)
                else:
                    await client.publish(name, number, idempotency_key=key)
        except (RelayError, TimeoutError) as error:
            self.last_error = error
            return False
        finally:
            del self._clients_by_attempt[attempt]
        return True

    def count_out_of_order(self, name, numbers):
        """Count the numbers that do not directly follow the previous one of their publisher or ordering key."""
        burst = self._bursts[name]
        expected = list(range(burst))
        count = 0
        for number in numbers:
            count += number != expected[number % burst]
            expected[number % burst] = number + burst
        return count

    def compare(self, name, numbers):
        """Describe how ``numbers`` differ from having each acknowledged number once and in order."""
        expected = Counter(range(self.acknowledged[name]))
        found = Counter(numbers)
        if found != expected:
            return [f"{name} lacks {list(expected - found)[:5]}, and has {list(found - expected)[:5]} in excess"]
        if self.count_out_of_order(name, numbers):
            return [f"{name} is out of order"]
        return []

    def job_received(self, job):
        name, number = job.value
        self.delivered[name].append(number)

    def count_missing_jobs(self):
        return sum(len(set(range(self.acknowledged[name])) - set(self.delivered[name])) for name in self.job_streams)

    async def wait_for_jobs(self):
        """Wait until all jobs have been delivered, or until deliveries have stopped."""
        while missing := self.count_missing_jobs():
            if not await holds_within(TIMEOUT_S, lambda: self.count_missing_jobs() < missing, interval_s=1):
                return

    async def wait_for_progress(self):
        before = self.acknowledged.copy()
        names = [*self.channels, *self.job_streams]
        await until(
            lambda: all(self.acknowledged[name] > before[name] for name in names), "all producers", timeout_s=STALL_S
        )
