"""Crashes a node under load, restarts it, and checks that nothing it acknowledged was lost.

    python -m relay.test.campaigns.crash --rounds 200
        SIGKILL
    python -m relay.test.campaigns.crash --rounds 200 --how power
        SIGKILL, and unsynced writes are lost
    python -m relay.test.campaigns.crash --rounds 20 --how full
        the disk fills up, space is freed, then SIGKILL
    python -m relay.test.campaigns.crash --rounds 20 --how sync
        fsync, fdatasync and sync_file_range fail (through strace)
    … --planted ack_before_commit | no_sync
        injects a bug into the node, which the campaign must find

In each round, publishers keep ``--window`` publications to a durable channel in flight while other clients enqueue,
subscribe and consume. ``crash_record`` records what was sent, acknowledged and received. The history is checked after
each restart, and the queue is drained at the end. The command prints statistics, and exits with status 1 on any
problem.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from relay.test.campaigns.crash_clients import Bare, Consumer, Publisher, Putter, Reader, Source, Subscriber
from relay.test.campaigns.crash_record import ChannelRecord, QueueRecord
from relay.test.support.faults import power_cut
from relay.test.support.polling import holds_within
from relay.test.support.requirements import missing
from relay.test.support.servers.node_process import NodeProcess, report

PUBLISHERS: Final = 4
PUTTERS: Final = 2
CONSUMERS: Final = 2
WHOLE_EVERY: Final = 20
"""The number of rounds after which a new channel is used, so that reading a whole history stays quick."""
LOAD_S: Final = (0.15, 0.8)
"""The minimum and maximum duration of a round's load, counted from when all windows are full."""
END_S: Final = 30.0
DRAIN_S: Final = 60.0
DISK_BYTES: Final = 48 << 20
SYNCS: Final = "fsync,fdatasync,sync_file_range"
QUEUE: Final = "crash.jobs"
CONFIG: Final[dict[str, Any]] = {
    "channels": [{"pattern": "crash.**", "history": {"kind": "durable", "messages_max": 0, "bytes_max": 0}}],
    "history": {"under_way_max": 10_000},
    "queues": [{"pattern": "crash.**", "backoff_s_min": 0.0, "deliveries_max": 1_000_000}],
    "log": {"level": "warn"},
}
PLANTED: Final = {
    "ack_before_commit": '''
import time
from relay.store.sqlite import writer

class Late:
    """The connection whose COMMIT is carried out with the next transaction, by a disk that takes its time: what it
    answers for is not stored yet."""
    def __init__(self, connection):
        self.__dict__.update(real=connection, owed=False)
    def execute(self, sql, *values):
        if sql == "COMMIT":
            self.__dict__["owed"] = True
            return None
        if self.owed:
            self.__dict__["owed"] = False
            time.sleep(0.1)
            self.real.execute("COMMIT")
        return self.real.execute(sql, *values)
    def __getattr__(self, name):
        return getattr(self.real, name)

class Writer(writer.SqliteWriter):
    def __init__(self, connection, *rest):
        super().__init__(Late(connection), *rest)
''',
    "no_sync": """
from relay.store.sqlite import writer

class Writer(writer.SqliteWriter):
    def __init__(self, connection, *rest):
        connection.execute("PRAGMA synchronous = OFF")
        super().__init__(connection, *rest)
""",
}
"""Bugs to inject. Each becomes a plugin that replaces the store's writer class before the store is opened."""
PLANT: Final = """
import relay.store.sqlite.store
relay.store.sqlite.store.SqliteStore.writer_class = Writer
class Plugin:
    name = "planted"
plugin = Plugin()
"""


class Campaign:
    """Runs the rounds against one data directory, and collects the results."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.random = random.Random(options.seed)
        self.folder = Path(tempfile.mkdtemp(prefix="relay-crash-"))
        self.node = NodeProcess(CONFIG)
        self.data = self.folder / "data"
        self.data.mkdir()
        self.node.config["data"] = str(self.data)
        self.queue = QueueRecord()
        self.channels: list[ChannelRecord] = []
        self._archive: list[ChannelRecord] = []  # channels whose final check is done
        self.library: Path | None = None
        self.counts: dict[str, int] = dict.fromkeys(
            ("rounds", "killed", "ended_by_itself", "unsynced_changes_lost", "sectors_kept", "syncs_failed", "full"), 0
        )
        self.problems: list[str] = []
        self.start_s = 0.0
        self.in_flight = 0

    async def run(self) -> dict[str, Any]:
        """Run the rounds until the first problem, and return the results."""
        options = self.options
        begun = time.monotonic()
        try:
            self._prepare()
            for number in range(options.rounds):
                await self._round(number)
                if self.problems or any(channel.problems for channel in self.channels) or self.queue.problems:
                    break
                if options.seconds and time.monotonic() - begun > options.seconds:
                    break
            if not self._found():
                await self._finish()
        finally:
            self._clear()
        return self._figures(time.monotonic() - begun)

    # --- set-up and clean-up ------------------------------------------------------------------------------------------

    def _prepare(self) -> None:
        options = self.options
        if options.planted:
            (self.node.folder / "planted.py").write_text(PLANTED[options.planted] + PLANT)
            self.node.config["handlers"] = {"plugins": ["planted:plugin"]}
        if options.how == "power":
            self.library = power_cut.build(self.folder)
        elif options.how == "full":
            subprocess.run(["mount", "-t", "tmpfs", "tmpfs", str(self.data)], check=True)
        elif options.how == "sync" and missing("strace"):
            raise SystemExit(f"crash: {missing('strace')}")

    def _clear(self) -> None:
        self.node.close()
        if self.options.how == "full":
            subprocess.run(["umount", "--lazy", str(self.data)], check=False)
        shutil.rmtree(self.folder, ignore_errors=True)

    def _start(self) -> None:
        log = self.folder / "power.log"
        if self.library is not None:
            self.node.environment = {
                name: value
                for name, value in power_cut.environment(self.library, self.data, log).items()
                if name.startswith(("LD_", "RELAY_POWER"))
            }
        if self.options.how == "full":
            # Grow the disk by what earlier rounds stored, so that their data does not fill it.
            disk = os.statvfs(self.data)
            size = (disk.f_blocks - disk.f_bfree) * disk.f_frsize + DISK_BYTES
            subprocess.run(["mount", "-o", f"remount,size={size}", str(self.data)], check=True)
        begun = time.monotonic()
        self.node.start()
        self.start_s = max(self.start_s, time.monotonic() - begun)

    # --- a round ------------------------------------------------------------------------------------------------------

    async def _round(self, number: int) -> None:
        if number % WHOLE_EVERY == 0:
            self.channels.append(ChannelRecord())
        self._start()
        await self._check(whole=False)
        channel = self._channel()
        record = self.channels[-1]
        port = self.node.stream
        window = self.options.window
        prefix = f"r{number}"
        sources: list[Source] = [
            Publisher(port, f"p{index}", prefix, window // PUBLISHERS, channel, record) for index in range(PUBLISHERS)
        ]
        sources += [Putter(port, f"q{index}", prefix, 100, QUEUE, self.queue) for index in range(PUTTERS)]
        watchers: list[Bare] = [Subscriber(port, "s", channel, record)]
        watchers += [Consumer(port, f"c{index}", QUEUE, 100, self.queue) for index in range(CONSUMERS)]
        tasks = [asyncio.create_task(client.run()) for client in (*watchers, *sources)]
        await asyncio.gather(*(client.open.wait() for client in (*watchers, *sources)))
        self.in_flight = max(self.in_flight, sum(len(source.in_flight) for source in sources))
        await self._die(sources)
        await asyncio.gather(*tasks)
        self.counts["rounds"] += 1

    async def _die(self, sources: list[Source]) -> None:
        how = self.options.how
        if how == "sync":
            await self._failing_syncs()
            return
        outcomes = self.channels[-1].outcomes
        enough = outcomes.acknowledged + self.options.window // 2
        await asyncio.sleep(self.random.uniform(*LOAD_S))
        if how == "full":
            await self._full(sources)
        else:
            # A busy machine needs longer to give the round something that it could lose.
            await self._expect(lambda: outcomes.acknowledged >= enough, "too few publications were acknowledged")
        process = self.node.process
        assert process is not None
        if process.poll() is not None:
            last = self.node.log.splitlines()[-1:]
            self.problems.append(f"the node ended by itself with status {process.returncode}: {last}")
        self.node.signal(signal.SIGKILL)
        process.wait()
        self.counts["killed"] += 1
        if self.library is not None:
            some = self.random if self.random.random() < 0.5 else None
            cut = power_cut.cut(self.folder / "power.log", self.data, some)
            self.counts["unsynced_changes_lost"] += cut.lost
            self.counts["sectors_kept"] += cut.sectors

    async def _full(self, sources: list[Source]) -> None:
        """Fill the disk until publications are rejected, then free space. The node must recover without a restart."""
        ballast = self.data / "ballast"
        with contextlib.suppress(OSError), ballast.open("wb") as file:
            while True:
                file.write(bytes(1 << 16))
                file.flush()
        before = self._refusals()
        await self._expect(lambda: self._refusals() > before, "no publication was refused though the disk is full")
        self.counts["full"] += self._refusals() > before
        ballast.unlink()
        stored = sum(channel.outcomes.acknowledged for channel in self.channels)
        await self._expect(
            lambda: sum(channel.outcomes.acknowledged for channel in self.channels) > stored,
            "nothing was stored again though the disk has room",
        )

    async def _failing_syncs(self) -> None:
        """Make syncs fail, and check that the node exits with a non-zero status."""
        trace = self.folder / "trace"
        when = self.random.randint(1, 40)
        strace = await asyncio.create_subprocess_exec(
            "strace",
            "-f",
            "-q",
            "-o",
            str(trace),
            "-e",
            f"trace={SYNCS}",
            "-e",
            f"inject={SYNCS}:error=EIO:when={when}+",
            "-p",
            str(self.node.pid),
            stderr=asyncio.subprocess.PIPE,
        )
        process = self.node.process
        assert process is not None
        await self._expect(lambda: process.poll() is not None, "the node went on though its syncs failed")
        if process.poll() is None:
            self.node.signal(signal.SIGKILL)
        status = process.wait()
        with contextlib.suppress(ProcessLookupError):
            strace.terminate()
        await strace.wait()
        injected = trace.read_text().count("(INJECTED)") if trace.exists() else 0
        trace.unlink(missing_ok=True)
        self.counts["syncs_failed"] += injected
        self.counts["ended_by_itself"] += status > 0
        if not injected:
            self.problems.append("no sync was made to fail in this round")
        if status <= 0:
            self.problems.append(f"the node ended with status {status} after a failed sync")

    async def _expect(self, condition: Any, problem: str) -> None:
        if not await holds_within(END_S, condition):
            self.problems.append(problem)

    def _refusals(self) -> int:
        return sum(channel.outcomes.refused for channel in self.channels)

    # --- checks -------------------------------------------------------------------------------------------------------

    def _channel(self) -> str:
        return f"crash.{len(self.channels)}"

    async def _check(self, whole: bool) -> None:
        """Check the current channel's history: all of it if ``whole``, otherwise the part since the last check."""
        record = self.channels[-1]
        reader = Reader(self.node.stream)
        task = asyncio.create_task(reader.run())
        try:
            after = 0 if whole else record.stored
            rows, epoch = await asyncio.wait_for(reader.history(self._channel(), after), DRAIN_S)
            if rows or record.told:
                record.read(rows, epoch or next(iter(record.epochs), ""), after + 1)
            record.stored = rows[-1][0] if rows else record.stored
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _finish(self) -> None:
        """Check every history in full, and drain the queue."""
        self._start()
        for count in range(len(self.channels), 0, -1):
            await self._check(whole=True)
            if count > 1:
                self._archive.append(self.channels.pop())
        await self._drain()
        self.node.stop()

    async def _drain(self) -> None:
        consumer = Consumer(self.node.stream, "drain", QUEUE, 1000, self.queue)
        reader = Reader(self.node.stream)
        tasks = [asyncio.create_task(client.run()) for client in (consumer, reader)]
        deadline = time.monotonic() + DRAIN_S
        waiting = -1
        while waiting and time.monotonic() < deadline:
            waiting = (await reader.queue(QUEUE))["waiting"]
            await asyncio.sleep(0.05)
        if waiting:
            self.problems.append(f"{waiting} messages of the queue are not delivered within {DRAIN_S} s")
        self.queue.drained()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _found(self) -> list[str]:
        return [
            *self.problems,
            *(problem for channel in self.channels for problem in channel.problems),
            *self.queue.problems,
        ]

    def _figures(self, seconds: float) -> dict[str, Any]:
        channels = [*self.channels, *self._archive]
        problems = [*self.problems, *(problem for one in channels for problem in one.problems), *self.queue.problems]
        outcomes = [channel.outcomes for channel in channels]
        queue = self.queue
        return {
            "how": self.options.how,
            "planted": self.options.planted or "nothing",
            **{name: count for name, count in self.counts.items() if count},
            "seconds": round(seconds, 1),
            "in_flight_max": self.in_flight,
            "publications_acknowledged": sum(record.acknowledged for record in outcomes),
            "publications_refused": sum(record.refused for record in outcomes),
            "publications_unknown": sum(record.unknown for record in outcomes),
            "unknown_and_stored": sum(channel.survived for channel in channels),
            "puts_acknowledged": queue.outcomes.acknowledged,
            "puts_unknown": queue.outcomes.unknown,
            "settled": len(queue.settled),
            "delivered_again": queue.repeated,
            "longest_start_s": round(self.start_s, 2),
            "problems": problems[:10] or 0,
            "ok": bool(problems) == bool(self.options.planted),
        }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m relay.test.campaigns.crash", description="Kill a node again and again."
    )
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--how", choices=("kill", "power", "full", "sync"), default="kill")
    parser.add_argument("--planted", choices=sorted(PLANTED), default="")
    parser.add_argument("--window", type=int, default=1200, help="publications under way at once")
    parser.add_argument("--seconds", type=float, default=0, help="begin no further round after this; 0: no bound")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    return report(asyncio.run(Campaign(options).run()), options.json)


if __name__ == "__main__":
    sys.exit(main())
