"""Checks NAT traversal between Python clients for every pair of NAT types. Needs root.

    python -m relay.test.campaigns.nat_matrix [--rounds N]

Seven home networks (``nat_lab``) each call seven others, seven pairs at a time. Every pair exchanges messages from the
start. The pairs in ``RELAYED`` must keep using the node, and all others must find a direct path. One path is then cut
during a transfer of 100,000 messages. The command prints the method and time for each pair, and exits with status 1 if
a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import resource
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Final

import attrs

from relay.client.aio import Client, connect
from relay.client.direct.conversation import Direct
from relay.client.direct.nat_report import NatReport
from relay.client.events import Event
from relay.test.support.faults.nat_lab import CUT, KINDS, Host, Lab
from relay.test.support.polling import holds_within

WAIT_S: Final = 90.0
ONE_PACKET_S_MAX: Final = 1.0
BIRTHDAY_S_MAX: Final = 3.0
BACK_S_MAX: Final = 6.0
MATRIX_S_MAX: Final = 90.0
MESSAGES: Final = 100_000

RELAYED: Final = {
    *(frozenset(("blocked", kind)) for kind in KINDS),
    frozenset(("sym",)),
    frozenset(("sym", "symseq")),
}
BIRTHDAYS: Final = {frozenset(("sym", "port")), frozenset(("sym", "portnodrop"))}
"""The pairs that need the birthday method.

An attempt misses once in 470 (``relay.nat.ice.hole_punch``). ``portnodrop`` also misses if, before the hit, it probes
the very port from which it was dialled, which happens once in 385. So a pair misses twice in at most 1 of 45,000 runs,
and a round of the matrix, which has one pair of each kind, in 1 of 37,000.
"""
PREDICTIONS: Final = {frozenset(("symseq", kind)) for kind in ("port", "portnodrop", "symseq")}


@attrs.frozen
class Outcome:
    """The result for one pair of NAT types.

    Attributes:
        method: The method that opened the direct path, or ``node`` if the traffic stayed relayed.
        misses: The number of failed birthday attempts.
    """

    caller: str
    callee: str
    method: str
    seconds: float
    misses: int
    in_order: bool

    @property
    def fault(self) -> str:
        """A description of what is wrong with the result, apart from its timing, or ""."""
        pair = frozenset((self.caller, self.callee))
        expected = {"node"} if pair in RELAYED else {"birthday"} if pair in BIRTHDAYS else {"dial"}
        if pair in PREDICTIONS:
            expected = {"predict", "birthday"}  # birthday is the fallback if a stalled host spoils the prediction
        elif expected == {"dial"} and not pair.isdisjoint(("sym", "symseq")):
            expected |= {"predict", "birthday"}  # planned, because the survey cannot show that dialling would work
        if self.method not in expected:
            return f"{self.caller} to {self.callee}: {self.method}, not {' or '.join(sorted(expected))}"
        if self.misses > 1:
            return f"{self.caller} to {self.callee}: {self.misses} birthdays missed"
        return "" if self.in_order else f"{self.caller} to {self.callee}: messages were lost, doubled or reordered"


async def until(condition: Callable[[], object], what: str) -> None:
    """Wait until ``condition`` holds. Raises ``TimeoutError``."""
    if not await holds_within(WAIT_S, condition):
        raise TimeoutError(what)


def take(direct: Direct) -> None:
    """Set up a callee to count the messages that arrive in order, and to report the count."""
    received = [0]

    def count(event: Event) -> None:
        received[0] = received[0] + 1 if event.value == received[0] else -1

    direct.on_push("n", count)
    direct.register("got", lambda pull: [received[0], direct.path])


async def talk(client: Client, caller: str, callee: str) -> Outcome:
    """Send messages to a callee until a direct path opens or, for a relayed pair, the first attempt has ended."""
    began = time.monotonic()
    sent = 0
    relayed = frozenset((caller, callee)) in RELAYED
    async with await client.direct(f"callee-{callee}") as direct:
        moved: list[float] = []
        direct.on_path(lambda path: moved.append(time.monotonic()))
        while not (moved or (relayed and direct.attempts) or time.monotonic() > began + WAIT_S):
            await direct.push("n", sent)
            sent += 1
            await asyncio.sleep(0.1)
        for number in range(sent, sent + 20):
            direct.tell("n", number)
        received, _ = (await direct.pull("got", timeout_s=WAIT_S)).value
        opened = [attempt.method for attempt in direct.attempts if attempt.opened]
        misses = sum(
            not attempt.opened and {attempt.own, attempt.other} == {"easy", "random"} for attempt in direct.attempts
        )
        seconds = (moved[0] if moved else time.monotonic()) - began
        return Outcome(caller, callee, opened[0] if opened else "node", seconds, misses, received == sent + 20)


class Matrix:
    """The NAT lab with its node, and a client in each of 14 home networks. Closing ``stack`` tears it down."""

    def __init__(self, stack: ExitStack) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4096)), hard))  # for concurrent birthdays
        self.lab = lab = Lab()
        stack.callback(lab.close)
        self._numbers = {
            (role, kind): 2 + 7 * side + at
            for side, role in enumerate(("caller", "callee"))
            for at, kind in enumerate(KINDS)
        }
        with ThreadPoolExecutor(4) as pool:
            futures = [pool.submit(lab.home, number, kind) for (_, kind), number in self._numbers.items()]
            self.node = lab.start_node(stack)
            for future in futures:
                future.result()
        self._homes: dict[tuple[str, str], tuple[Host, Client]] = {}
        for (role, kind), number in self._numbers.items():
            host = stack.enter_context(lab.host(number))
            client = host.run(self._connect(f"{role}-{kind}"))
            stack.callback(lambda host=host, client=client: host.run(client.close()))  # type: ignore[misc]  # bound now
            self._homes[role, kind] = host, client

    async def _connect(self, user: str) -> Client:
        client = await connect(self.lab.url, user=user)
        client.on_direct(take)
        return client

    def run(self, shifts: Iterable[int]) -> list[Outcome]:
        """For each shift, have every NAT type call the one that is that many places after it in ``KINDS``.

        Shifts 0 to 3 cover all 28 unordered pairs, and 4 to 6 cover the opposite direction.
        """
        outcomes: list[Outcome] = []
        for shift in shifts:
            calls = []
            for at, caller in enumerate(KINDS):
                host, client = self._homes["caller", caller]
                calls.append(host.begin(talk(client, caller, KINDS[(at + shift) % len(KINDS)])))
            outcomes += [future.result() for future in calls]
        return outcomes

    def neighbours(self, kind: str) -> str:
        """Return the method that opens a path between two clients behind the same NAT."""
        host, client = self._homes["caller", kind]

        async def call() -> str:
            async with await self._connect("neighbour"), await client.direct("neighbour") as direct:
                await until(lambda: any(attempt.opened for attempt in direct.attempts), "a path in one home")
                return next(attempt.method for attempt in direct.attempts if attempt.opened)

        return host.run(call())

    def at(self, kind: str, argv: Sequence[str]) -> list[str]:
        """Return a command line that runs ``argv`` in the home network of the caller of this kind."""
        return self.lab.at_home(self._numbers["caller", kind], argv)

    def networks(self, expected: dict[str, Callable[[NatReport], bool]]) -> dict[str, NatReport]:
        """Return the NAT report of the caller of each kind, retrying until it satisfies ``expected``.

        The retries are needed because a stalled host looks like a network that drops packets.
        """

        async def examine(client: Client, good: Callable[[NatReport], bool]) -> NatReport:
            deadline = time.monotonic() + WAIT_S
            while not good(report := await client.network()) and time.monotonic() < deadline:
                pass
            return report

        homes = {kind: self._homes["caller", kind] for kind in expected}
        begun = {kind: host.begin(examine(client, expected[kind])) for kind, (host, client) in homes.items()}
        return {kind: future.result() for kind, future in begun.items()}

    def cut(self) -> tuple[float, int]:
        """Cut and restore a direct path during a transfer.

        Returns:
            The seconds until the traffic fell back to the node, and the number of messages that arrived in order.
        """
        host, client = self._homes["caller", "port"]
        return host.run(self._cut(client, self._numbers["caller", "port"]))

    async def _cut(self, client: Client, home: int) -> tuple[float, int]:
        numbers = iter(range(MESSAGES))
        async with await client.direct("callee-port") as direct:
            left: list[float] = []
            direct.on_path(lambda path: left.append(time.monotonic()) if path == "node" else None)

            async def send(count: int) -> None:
                for _, number in zip(range(count), numbers, strict=False):
                    await direct.push("n", number, ack=False)

            await until(lambda: direct.path == "direct", "a direct path")
            await send(MESSAGES // 4)
            self.lab.nft(home, CUT)
            cut_at = time.monotonic()
            await send(MESSAGES // 4)
            await until(lambda: direct.path == "node", "back through the node")
            back_s = left[-1] - cut_at
            self.lab.nft(home, "delete table ip cut")
            deadline = time.monotonic() + WAIT_S
            while direct.path == "node" and time.monotonic() < deadline:
                await send(50)
                await asyncio.sleep(0.02)
            await until(lambda: direct.path == "direct", "a direct path again")
            await send(MESSAGES)
            return back_s, int((await direct.pull("got", timeout_s=WAIT_S)).value[0])


def p95(values: Sequence[float]) -> float:
    """Return the 95th percentile, by the nearest-rank method."""
    return sorted(values)[math.ceil(0.95 * len(values)) - 1] if values else 0.0


def table(outcomes: Sequence[Outcome]) -> str:
    """Format the most common method and the median seconds, with callers as rows and callees as columns."""
    rows = [["caller \\ callee", *KINDS]]
    for caller in KINDS:
        rows.append([caller])
        for callee in KINDS:
            own = [outcome for outcome in outcomes if (outcome.caller, outcome.callee) == (caller, callee)]
            method = Counter(outcome.method for outcome in own).most_common(1)[0][0]
            median = sorted(outcome.seconds for outcome in own)[len(own) // 2]
            rows[-1].append(method if method == "node" else f"{method} {median:.2f}")
    return "\n".join("".join(f"{cell:<16}" for cell in row).rstrip() for row in rows)


def main(arguments: Sequence[str]) -> int:
    """Run the matrix, print the results, and return 1 if a target is missed."""
    parser = argparse.ArgumentParser(prog="python -m relay.test.campaigns.nat_matrix", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="of all 49 ordered pairs; one takes about 30 s")
    rounds = max(1, parser.parse_args(arguments).rounds)
    with ExitStack() as stack:
        began = time.monotonic()
        matrix = Matrix(stack)
        outcomes = matrix.run(range(4))
        matrix_s = time.monotonic() - began
        outcomes += matrix.run([*range(4, 7), *list(range(7)) * (rounds - 1)])
        cuts = [matrix.cut() for _ in range(rounds)]
    quick = [outcome.seconds for outcome in outcomes if outcome.method in ("dial", "predict")]
    birthdays = [outcome.seconds for outcome in outcomes if outcome.method == "birthday"]
    figures = [
        ("28 pairs with their set-up, s", matrix_s, MATRIX_S_MAX),
        (f"dial and predict, p95 of {len(quick)}, s", p95(quick), ONE_PACKET_S_MAX),
        (f"birthday, p95 of {len(birthdays)}, s", p95(birthdays), BIRTHDAY_S_MAX),
        (f"back through the node, longest of {rounds}, s", max(seconds for seconds, _ in cuts), BACK_S_MAX),
        (f"runs of {MESSAGES} messages not whole", sum(received != MESSAGES for _, received in cuts), 0),
    ]
    faults = [outcome.fault for outcome in outcomes if outcome.fault]
    faults += [f"{name}: {value:.2f} is above {bound:g}" for name, value, bound in figures if value > bound]
    lines = [f"{name:<44}{value:>7.2f}   at most {bound:g}" for name, value, bound in figures]
    lines.append(f"{'birthdays that missed':<44}{sum(outcome.misses for outcome in outcomes):>7}")
    sys.stdout.write("\n".join([table(outcomes), "", *lines, "", *faults, "FAILED" if faults else "all holds", ""]))
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
