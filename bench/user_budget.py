"""Measures what ``user_budget`` costs a node: ``bin/compile bench/user_budget.py REVISION [--starts 5] [--turns 40]``.

The sides take turns of one batch each, so that the machine's changing speed affects them alike. A process's luck is
worth a few percent, so the nodes are started several times, and the revision runs twice to show what noise remains.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import socket
import statistics
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import beside

from relay.bench.server import Server, benchmark_node
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message

ROOT: Final = Path(__file__).resolve().parents[1]
BATCH_SIZE: Final = 64
WARM_UP_TURNS: Final = 5
TIMEOUT_S: Final = 60
BODY: Final = json.dumps({"text": "x" * 116}).encode()
REQUESTS: Final = {
    "publication, not stored": (kinds.PUBLISH, "news", None),
    "history in memory": (kinds.PUBLISH, "memory.room", None),
    "durable history": (kinds.PUBLISH, "durable.room", None),
    "push to an inbox": (kinds.PUSH, "note", {kinds.USER: "bob", kinds.LEVEL: 1}),
    "call to a service": (kinds.PULL, "service", None),
}
LOGIN: Final = "login and logout"
BUDGET: Final = {"user_budget": {"bytes_per_hour_max": 1 << 40, "sessions_max": 1000}}
ACTIONS: Final = ("publish", "push", "call", "register")


class Client:
    """A blocking client of the binary protocol."""

    def __init__(self, node: Server) -> None:
        address = urlsplit(node.addresses["tcp"])
        self._socket = socket.create_connection((address.hostname, address.port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        self._input = self._socket.makefile("rb")
        self._socket.sendall(kinds.PREFACE)
        self.send([Message(kinds.HELLO, "", b"{}", kinds.JSON)])
        self.receive(kinds.WELCOME, 1)

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages in one write."""
        self._socket.sendall(b"".join(len(frame).to_bytes(4) + frame for frame in map(encode_frame, messages)))

    def receive(self, kind: int, count: int) -> list[Message]:
        """Return the next ``count`` messages, which must be of this kind."""
        messages: list[Message] = []
        while len(messages) < count:
            size = int.from_bytes(self._input.read(4))
            message = decode_frame(self._input.read(size))
            if message.kind != kinds.PING:
                assert message.kind == kind, message
                messages.append(message)
        return messages

    def close(self) -> None:
        """Disconnect, and wait until the node has done so too."""
        self._socket.shutdown(socket.SHUT_WR)
        self._input.read()
        self._input.close()
        self._socket.close()


class Side:
    """A node, with a user and a service."""

    def __init__(self, stack: contextlib.ExitStack, source: Path, settings: dict[str, Any]) -> None:
        timing = {"heartbeat_s": 3600, "drain_s": 0}
        self._node = stack.enter_context(benchmark_node(source=source, more={"timing": timing, **settings}))
        self._user = stack.enter_context(contextlib.closing(Client(self._node)))
        self._service = stack.enter_context(contextlib.closing(Client(self._node)))
        self._service.send([Message(kinds.REGISTER, "service", seq=1)])
        self._service.receive(kinds.REPLY, 1)

    def _cpu_s(self) -> float:
        # The clock of clock_getcpuclockid(3). ``cpu_s`` also looks for children, which takes longer than a turn.
        return time.clock_gettime(~self._node.pid << 3 | 2)

    def measure_turn(self, workload: str, batch_size: int) -> float:
        """Run one batch, and return the node's processor time for each request, in µs."""
        before_s = self._cpu_s()
        if workload == LOGIN:
            Client(self._node).close()
            return 1e6 * (self._cpu_s() - before_s)

        kind, name, fields = REQUESTS[workload]
        self._user.send(Message(kind, name, BODY, kinds.JSON, seq=seq + 1, fields=fields) for seq in range(batch_size))
        if kind == kinds.PULL:
            calls = self._service.receive(kinds.PULL, batch_size)
            self._service.send(Message(kinds.REPLY, "", BODY, kinds.JSON, seq=call.seq) for call in calls)
        self._user.receive(kinds.REPLY, batch_size)
        return 1e6 * (self._cpu_s() - before_s) / batch_size


def permitting(*actions: str) -> dict[str, Any]:
    """Return the settings that give the clients these permissions for every name."""
    return {"auth": {"anonymous": {"permissions": {action: ["**"] for action in actions}}}}


def main() -> None:
    """Print each side's median cost, and the median of its ratios to the revision's cost in the same turn."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision")
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--turns", type=int, default=40)
    parser.add_argument("--batch", type=int, default=BATCH_SIZE, help="requests in one write (%(default)s)")
    options = parser.parse_args()
    base, folder = beside.sources(options.revision, ROOT / "bench" / ".build")
    plans = {
        base: (folder, permitting(*ACTIONS)),
        f"{base} again": (folder, permitting(*ACTIONS)),
        "no budget": (ROOT, permitting(*ACTIONS)),
        "unmetered": (ROOT, permitting(*ACTIONS, "unmetered") | BUDGET),
        "budget": (ROOT, permitting(*ACTIONS) | BUDGET),
    }

    turns = defaultdict(list)
    for _ in range(options.starts):
        with contextlib.ExitStack() as stack:
            sides = [(name, Side(stack, *plan)) for name, plan in plans.items()]
            for workload in (*REQUESTS, LOGIN):
                for turn in range(-WARM_UP_TURNS, options.turns):
                    random.shuffle(sides)
                    costs = {name: side.measure_turn(workload, options.batch) for name, side in sides}
                    if turn >= 0:
                        turns[workload].append(costs)

    for workload, results in turns.items():
        print(workload)
        for name in plans:
            cost_us = statistics.median(costs[name] for costs in results)
            ratio = statistics.median(costs[name] / costs[base] for costs in results)
            print(f"  {name:24} {cost_us:7.1f} µs  ({ratio:.2f})")


if __name__ == "__main__":
    main()
