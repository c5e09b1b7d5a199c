"""A replication-only cluster node for ``relay bench raft``. It reads commands from stdin and prints JSON lines.

::

    python -m relay.bench.raft_node CONFIG.json          {"data": …, "cluster": {…}, "reactor": "auto"}

The command ``status`` prints the ID of the leader, as far as this node knows it. The command ``load WARMUP SECONDS
OUTSTANDING BYTES`` keeps OUTSTANDING proposals in flight, and then prints their rate and latencies. The state machine
does nothing but count entries, so the result shows only the cost of writing them to the logs of a majority of the
nodes.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from zope.interface import implementer

from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.raft.types import Entry
from relay.config.cluster import Cluster
from relay.errors import ConfigError
from relay.interfaces import IStateMachine
from relay.node.cluster.builder import make_cluster
from relay.node.process.garbage_collection import GC_THRESHOLDS
from relay.node.process.reactor import choose_reactor
from relay.util.gil import shorten_switch_interval

GROUP: Final = 1


@implementer(IStateMachine)
class Counter:
    """A state machine that counts the commands applied to it."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Count the entries and return the sequence number of each."""
        first = self.count + 1
        self.count += len(entries)
        return range(first, self.count + 1)

    def snapshot(self) -> Iterator[bytes]:
        """Serialize the count."""
        return iter([self.count.to_bytes(8, "big")])

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Restore the count from a snapshot."""
        self.count = int.from_bytes(b"".join(chunks), "big")

    def leader_changed(self, leader: int, term: int, leading: bool) -> None:
        """Ignore leadership changes."""


class Load:
    """Keeps ``outstanding`` proposals in flight, and calls ``on_result`` with the results at the end."""

    def __init__(
        self, groups: MultiRaft, warmup_s: float, seconds: float, outstanding: int, size: int, on_result: Any
    ) -> None:
        # ``on_result`` is a callable.
        self._group = groups.groups[GROUP]
        self._data = os.urandom(size)
        self._begin = time.perf_counter() + warmup_s
        self._until = self._begin + seconds
        self._seconds = seconds
        self._waiting = 0
        self._latencies: list[float] = []
        self._errors: dict[str, int] = {}
        self._report = on_result
        for _ in range(outstanding):
            self._propose()

    def _propose(self) -> None:
        self._waiting += 1
        start = time.perf_counter()

        def done(result: object, error: Exception | None) -> None:
            now = time.perf_counter()
            self._waiting -= 1
            if error is not None:
                self._errors[str(error)] = self._errors.get(str(error), 0) + 1
            elif self._begin <= now < self._until:
                self._latencies.append(now - start)
            if now < self._until and error is None:
                self._propose()
            elif not self._waiting:
                self._report_results()

        self._group.propose(self._data, done)

    def _report_results(self) -> None:
        latencies = sorted(self._latencies) or [0.0]
        self._report(
            {
                "count": len(self._latencies),
                "rate": len(self._latencies) / self._seconds,
                "p50_ms": latencies[len(latencies) // 2] * 1000,
                "p99_ms": latencies[len(latencies) * 99 // 100] * 1000,
                "errors": self._errors,
            }
        )


def _serve(reactor: Any, lines: Any) -> Any:
    """Read commands from standard input, calling ``lines`` with the words of each."""
    from twisted.internet.stdio import StandardIO
    from twisted.protocols.basic import LineReceiver

    class Commands(LineReceiver):
        """Splits standard input into commands."""

        delimiter = b"\n"

        def lineReceived(self, line: bytes) -> None:
            """Dispatch one command."""
            lines(line.decode().split())

        def connectionLost(self, reason: object = None) -> None:
            """Stop when the benchmark process closes our input."""
            if reactor.running:
                reactor.stop()

    commands: Any = Commands()
    StandardIO(commands)
    return commands


def main(path: str) -> int:
    """Run the node and return its exit status."""
    config = json.loads(Path(path).read_text("utf-8"))
    choose_reactor(config.get("reactor", "auto"))
    from twisted.internet import reactor as installed

    reactor: Any = installed
    started_nodes: list[MultiRaft] = []

    def report(value: object) -> None:
        commands.sendLine(json.dumps(value).encode())

    def line(words: list[str]) -> None:
        if words[0] == "status":
            report({"leader": started_nodes[0].groups[GROUP].leader if started_nodes else 0})
        elif words[0] == "load":
            Load(started_nodes[0], float(words[1]), float(words[2]), int(words[3]), int(words[4]), report)

    def started(groups: MultiRaft) -> None:
        started_nodes.append(groups)
        shorten_switch_interval()

    commands = _serve(reactor, line)
    return run_node(config, reactor, {GROUP: Counter()}, started)


def run_node(
    config: dict[str, Any], reactor: Any, machines: dict[int, IStateMachine], on_start: Callable[[MultiRaft], None]
) -> int:
    """Run a node with ``machines`` until the reactor stops, and return its exit status."""

    def started(groups: MultiRaft) -> None:
        # Tune the garbage collector as relay.tap does.
        gc.collect()
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        on_start(groups)

    cluster = msgspec.convert(config["cluster"], Cluster)
    try:
        service = make_cluster(cluster, Path(config["data"]), reactor, machines, started)
    except ConfigError as error:
        print(f"relay: {error}", file=sys.stderr)
        return 1
    reactor.callWhenRunning(service.startService)
    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
    reactor.run()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
