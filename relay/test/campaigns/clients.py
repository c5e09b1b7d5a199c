"""Plays seeded sequences of operations and faults through every client: ``python -m relay.test.campaigns.clients``."""

import argparse
import asyncio
import sys
from collections import defaultdict
from pathlib import Path

from relay.test.interop.client.behaviour.driver_process import CURRENT_SOURCES
from relay.test.interop.client.model import steps
from relay.test.interop.client.model.search import CONCURRENCY, LANGUAGES, PATIENCE_S, Case, open_search


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("clients", nargs="*", help=f"by default all: {', '.join(LANGUAGES)}")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first sequence")
    parser.add_argument("--sequences", type=int, default=1000, help="how many to draw for each client")
    parser.add_argument("--play", action="append", metavar="STEPS", help="play these steps instead of drawing")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--no-resumption", action="store_true", help="set the nodes' resume window to 0")
    parser.add_argument("--restarts", type=float, help="the share of sequences with one; 0.1, or 1 on three nodes")
    parser.add_argument("--sources", type=Path, default=CURRENT_SOURCES, help="take the clients from this checkout")
    parser.add_argument("--patience", type=float, default=PATIENCE_S, help="the seconds allowed for convergence")
    parser.add_argument("--concurrency", type=int, default=CONCURRENCY, help="how many sequences run at once")
    parser.add_argument("--shrink", action="store_true", help="simplify one failure of each kind")
    parser.add_argument("--verbose", action="store_true", help="show the commands and events of those failures")
    options = parser.parse_args()

    for client in set(options.clients) - set(LANGUAGES):
        parser.error(f"there is no client {client}; choose from {', '.join(LANGUAGES)}")
    for word in " ".join(options.play or ()).split():
        if word.removesuffix("&") not in steps.WORDS:
            parser.error(f"there is no step {word}; choose from {', '.join(sorted(steps.WORDS))}")
    if not (options.sources / "relay" / "client").is_dir():
        parser.error(f"{options.sources} has no relay/client; give the root of a checkout")
    options.clients = options.clients or LANGUAGES
    if options.restarts is None:
        options.restarts = 0.1 if options.nodes == 1 else 1
    return options


def create_cases(options):
    if options.play:
        sequences = {f"case {number}": tuple(text.split()) for number, text in enumerate(options.play, 1)}
    else:
        seeds = range(options.seed, options.seed + options.sequences)
        sequences = {f"seed {seed}": steps.draw(seed, options.restarts) for seed in seeds}
    return [Case(client, label, sequence) for label, sequence in sequences.items() for client in options.clients]


def summarize(failures):
    """Print how often each client had each kind of problem, and return the simplest example of each."""
    groups = defaultdict(list)
    for failure in failures:
        groups[failure.case.language, failure.kind].append(failure)
    examples = []
    for (language, kind), group in sorted(groups.items()):
        print(f"{len(group):5} {language}: {kind} ({', '.join(each.case.label for each in group[:4])})", flush=True)
        examples.append(min(group, key=lambda each: ("restart" in each.case.sequence, len(each.case.sequence))))
    return examples


async def run(options):
    async with open_search(
        options.clients,
        node_count=options.nodes,
        resumes=not options.no_resumption,
        sources=options.sources.resolve(),
        patience_s=options.patience,
        concurrency=options.concurrency,
    ) as search:
        failures = await search.run(create_cases(options))
        for client in options.clients:
            counts = (f"{search.verdicts[client, verdict]} {verdict}" for verdict in ("passed", "failed"))
            print(f"{client}: {', '.join(counts)}")

        examples = summarize(failures)
        if options.shrink:
            examples = await search.shrink(examples)
        for example in examples:
            print(f"\n{example}", flush=True)
            if options.verbose:
                print(example.transcript, flush=True)

        problems = await search.finish()
        for problem in problems:
            print(problem)
    return 1 if failures or problems else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(run(parse_arguments())))
