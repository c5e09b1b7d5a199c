"""A Raft node process for tests and benchmarks. It reads one command per line and replies with JSON lines.

    python -m relay.test.support.servers.raft_node CONFIG.json
        {"data": …, "groups": N, "cluster": {…}, "reactor": "auto"}

- ``status``: report the status of group 1.
- ``put TEXT``: propose an entry and report the outcome.
- ``load SECONDS OUTSTANDING BYTES``: propose as fast as possible, and report commits per second and latencies in ms.
- ``member add|promote|remove NODE``: change the membership, and report the voters and learners.
- ``transfer NODE``: transfer leadership and report the outcome.
- ``leading``: report how many groups this node leads, and how many are idle.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import attrs
import msgspec
from twisted.internet.stdio import StandardIO
from twisted.logger import globalLogBeginner, textFileLogObserver
from twisted.protocols.basic import LineReceiver

from relay.bench.raft_node import Counter, Load, run_node
from relay.cluster.multiraft.manager import MultiRaft
from relay.interfaces import IStateMachine
from relay.node.process.reactor import choose_reactor


class Commands(LineReceiver):
    """The command protocol on standard input and output."""

    delimiter = b"\n"

    def __init__(self) -> None:
        self.groups: MultiRaft | None = None

    def tell(self, what: object) -> None:
        self.sendLine(json.dumps(what).encode())

    def started(self, groups: MultiRaft) -> None:
        self.groups = groups
        self.tell({"started": groups.node})

    def lineReceived(self, line: bytes) -> None:
        name, *words = line.decode().split()
        if self.groups is None:
            self.tell({"error": "not started", "outcome": "not_done"})
            return
        group = self.groups.groups[1]
        if name == "status":
            self.tell(attrs.asdict(group.status()))
        elif name == "put":
            group.propose(words[0].encode(), self.outcome)
        elif name == "load":
            Load(self.groups, 0, float(words[0]), int(words[1]), int(words[2]), self.tell)
        elif name == "member":
            method = {"add": group.add_learner, "promote": group.promote, "remove": group.remove}[words[0]]
            method(int(words[1]), self.outcome)
        elif name == "transfer":
            group.transfer(int(words[0]), self.outcome)
        elif name == "leading":
            every = self.groups.groups.values()
            quiet = sum(group.status().quiet for group in every)
            self.tell({"leading": sum(group.leading for group in every), "quiet": quiet})

    def outcome(self, result: Any, error: Any) -> None:
        if error is None:
            self.tell({"result": msgspec.to_builtins(result)})
        else:
            self.tell({"error": str(error), "outcome": error.outcome})


def main(path: str) -> int:
    config = json.loads(Path(path).read_text())
    choose_reactor(config.get("reactor", "auto"))
    from twisted.internet import reactor

    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stderr)], redirectStandardIO=False)
    commands = Commands()
    StandardIO(commands)
    machines: dict[int, IStateMachine] = {number: Counter() for number in range(1, config.get("groups", 1) + 1)}
    return run_node(config, reactor, machines, commands.started)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
