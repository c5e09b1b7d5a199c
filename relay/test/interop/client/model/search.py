"""Plays many sequences at once, with one driver process for each client, and shrinks those that fail."""

import asyncio
import contextlib
import itertools
import re
from collections import Counter
from typing import NamedTuple

from relay.test.interop.client.behaviour.driver_process import CURRENT_SOURCES, DriverProcess
from relay.test.interop.client.model.checks import Examination
from relay.test.interop.client.model.deployment import Deployment, Restart
from relay.test.interop.client.model.player import Player

LANGUAGES = ("javascript", "asyncio", "twisted", "go")
PATIENCE_S = 60
CONCURRENCY = 160
TOKEN = re.compile(r"eyJ[\w.-]+")


class Case(NamedTuple):
    """A sequence for one client. The label is its seed or its name."""

    language: str
    label: str
    sequence: tuple[str, ...]


class Failure(NamedTuple):
    case: Case
    kind: str
    details: str
    transcript: str

    def __str__(self):
        language, label, sequence = self.case
        return f"{language}, {label}: {self.kind}: {self.details}\n    {' '.join(sequence)}"


class Search:
    """Runs cases against one deployment.

    Attributes:
        verdicts: The number of sequences by client and verdict: ``passed`` or ``failed``.
        performed: The pairs of a client and a step that has made it do something.
    """

    player_class = Player
    examination_class = Examination

    def __init__(self, deployment, drivers, patience_s, concurrency):
        self.patience_s = patience_s
        self.verdicts = Counter()
        self.performed = set()
        self._deployment = deployment
        self._drivers = drivers
        self._concurrency = concurrency
        self._places = asyncio.Semaphore(concurrency)
        self._numbers = itertools.count(1)

    async def run(self, cases):
        """Play the cases, and return their failures. Those with a restart come last, in batches that share one."""
        restarting = [case for case in cases if "restart" in case.sequence]
        results = await asyncio.gather(*(self._play(case) for case in cases if "restart" not in case.sequence))
        for start in range(0, len(restarting), self._concurrency):
            batch = restarting[start : start + self._concurrency]
            restart = Restart(self._deployment, len(batch))
            _, *batch_results = await asyncio.gather(restart.run(), *(self._play(case, restart) for case in batch))
            results += batch_results
        return [failure for failures in results for failure in failures]

    async def _play(self, case, restart=None):
        async with self._places:
            name = f"p{next(self._numbers)}"
            player = self.player_class(self._deployment, self._drivers[case.language], name, case.sequence, restart)
            await player.play()
            problems = await self.examination_class(player, self.patience_s).find_problems()
            lines = list(player.program.transcript)
            self.performed.update((case.language, word) for word in player.performed)
            await player.clean_up()

        if not problems:
            self.verdicts[case.language, "passed"] += 1
            return []
        self.verdicts[case.language, "failed"] += 1
        transcript = TOKEN.sub("...", "\n".join(" ".join(map(str, line)) for line in lines))
        return [Failure(case, kind, str(details), transcript) for kind, details in problems.items()]

    async def shrink(self, failures):
        """Return each failure with as few steps as still cause its kind of problem.

        A failing run takes the whole patience, so all candidates of a round run together. The first round finds the
        steps that can go singly, and the second removes as many of them as can go together.
        """
        shortest = list(failures)
        active = range(len(shortest))
        while active:
            singles = {n: [{index} for index in range(len(shortest[n].case.sequence))] for n in active}
            spare = await self._try_removals(shortest, singles)
            unions = {n: list(itertools.accumulate((each for each, _ in spare[n]), set.union))[1:] for n in active}
            together = await self._try_removals(shortest, unions)
            active = [n for n in active if spare[n]]
            for n in active:
                _, shortest[n] = (together[n] or spare[n])[-1]
        return shortest

    async def _try_removals(self, failures, removals):
        """For each index into ``failures``, return the sets of steps without which it recurs, and the new failures."""
        trials = []
        for n, candidates in removals.items():
            case = failures[n].case
            for removed in candidates:
                sequence = tuple(word for index, word in enumerate(case.sequence) if index not in removed)
                trials.append((n, removed, case._replace(sequence=sequence)))
        found = {(each.case, each.kind): each for each in await self.run([case for _, _, case in trials])}

        recurrences = {n: [] for n in removals}
        for n, removed, case in trials:
            if (case, failures[n].kind) in found:
                recurrences[n].append((removed, found[case, failures[n].kind]))
        return recurrences

    async def finish(self):
        """End the drivers, and return the problems that belong to a whole process."""
        problems = []
        for language, driver in self._drivers.items():
            status = await driver.finish(self.patience_s)
            if status is None:
                problems.append(f"{language}: the process keeps running although all its clients are closed")
            elif status:
                problems.append(f"{language}: the process exits with {status}: {driver.log}")
            problems += [f"{language}: nothing handles {error}" for error in sorted(set(driver.unhandled))]
        for node in self._deployment.nodes:
            _, marker, traceback = node.log.partition("Traceback")
            if marker:
                problems.append(f"a node has logged an exception: {traceback[:3000]}")
        return problems


@contextlib.asynccontextmanager
async def open_search(
    languages=LANGUAGES,
    *,
    node_count=1,
    resumes=True,
    sources=CURRENT_SOURCES,
    patience_s=PATIENCE_S,
    concurrency=CONCURRENCY,
):
    """Yield a ``Search`` with the clients in ``sources``."""
    async with contextlib.AsyncExitStack() as stack:
        drivers = {each: await stack.enter_async_context(DriverProcess(each, sources)) for each in languages}
        deployment = await stack.enter_async_context(Deployment(node_count, resumes))
        yield Search(deployment, drivers, patience_s, concurrency)
