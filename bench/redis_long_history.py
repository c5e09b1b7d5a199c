"""Measure for how long single commands hold Redis when one history is very long.

    bin/compile bench/redis_long_history.py [--messages 1000000]

SLOWLOG includes the time for which other programs had the CPU. Commands are therefore sent one at a time, and are
judged by the CPU time of Redis's main thread. The exit status is 1 if any took more than 20 ms.
"""

import argparse
import contextlib
import os
import time

from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.task import deferLater, react

from relay.config.redis import Redis
from relay.interfaces.records import HistoryAppend, HistoryQuery, Retention
from relay.node.redis.storage import client_for
from relay.redis.history import RedisHistory
from relay.test.support.servers.redis_process import RedisProcess

LIMIT_MS = 20
DAY_MS = 86_400_000
BATCH = 1000
RUN = 100
FRAME = b"x" * 100


class CommandTimer:
    """Times the commands of ``client``."""

    def __init__(self, redis, client):
        self.longest_ms = 0
        self._redis = redis
        self._durations_ms = []
        self._lock = DeferredLock()
        self._execute = client.execute
        client.execute = lambda *words, **options: self._lock.run(self._time_command, *words, **options)

    def _cpu_ms(self):
        cpu = self._redis.info("INFO", "cpu")
        return 1000 * (float(cpu["used_cpu_sys_main_thread"]) + float(cpu["used_cpu_user_main_thread"]))

    async def _time_command(self, *words, **options):
        before_ms = self._cpu_ms()
        reply = await self._execute(*words, **options)
        self._durations_ms.append(self._cpu_ms() - before_ms)
        return reply

    def report(self, label):
        """Print the longest command since the previous report."""
        slowlog_us = max((duration for _, _, duration, *_ in self._redis.call("SLOWLOG", "GET", -1)), default=0)
        cpu_ms = max(self._durations_ms)
        count = len(self._durations_ms)
        print(f"{label:32} {count:6} commands; longest: CPU {cpu_ms:5.1f} ms, SLOWLOG {slowlog_us / 1000:5.1f} ms")
        self.longest_ms = max(self.longest_ms, cpu_ms)
        self._durations_ms.clear()
        self._redis.call("SLOWLOG", "RESET")


class LongHistory:
    """One channel that keeps its publications for a day, by a clock that the benchmark advances."""

    def __init__(self, client):
        self.now_ms = int(time.time() * 1000)
        self.store = RedisHistory(client, "relay:0", 30 * DAY_MS, lambda: self.now_ms, os.urandom)

    async def publish_batch(self):
        self.now_ms += 1
        retention = Retention(age_ms_max=DAY_MS)
        more = [FRAME] * (RUN - 1)
        batch = [HistoryAppend("r", "c", FRAME, self.now_ms, retention, more=more) for _ in range(BATCH // RUN)]
        await call(self.store.append, batch)
        assert not any(append.error for append in batch), batch[0].error

    async def read(self, **query):
        page = await call(self.store.read, HistoryQuery("r", "c", limit=BATCH, **query))
        assert len(page.publications) == BATCH, page.error


def call(method, *arguments):
    done = Deferred()
    method(*arguments, done.callback)
    return done


async def measure(reactor, redis, message_count):
    client = client_for(Redis(address=redis.address, silent_s=60), reactor)
    client.start()
    while not client.up:
        await deferLater(reactor, 0.01)
    timer = CommandTimer(redis, client)
    history = LongHistory(client)

    for _ in range(message_count // BATCH):
        await history.publish_batch()
    timer.report("publish")
    await history.read(after=message_count // 2)
    await history.read(backwards=True)
    timer.report("read by offset")
    await history.read(since_ms=history.now_ms)
    timer.report("read by time")

    for suffix in ("", "\0s"):
        assert redis.call("COPY", f"relay:0:h:r\0c{suffix}", f"relay:0:h:r\0copy{suffix}")
    redis.call("SLOWLOG", "RESET")
    assert await call(history.store.purge, "r", "copy") is None
    timer.report("purge")

    history.now_ms += 2 * DAY_MS
    await history.publish_batch()
    await history.read()
    await history.store.measure("r", ["c"])
    timer.report("use after all have expired")
    while await history.store.sweep(0):
        pass
    timer.report("sweep")
    assert redis.call("XLEN", "relay:0:h:r\0c\0s") == BATCH

    await client.stop()
    raise SystemExit(int(timer.longest_ms > LIMIT_MS))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--messages", type=int, default=1_000_000)
    options = parser.parse_args()
    with contextlib.closing(RedisProcess("--slowlog-log-slower-than", "1000", "--slowlog-max-len", "100000")) as redis:
        react(measure, (redis.start(), options.messages))


if __name__ == "__main__":
    main()
