"""Plays seeded sequences through React's hooks in Chromium: ``python -m relay.test.campaigns.react``."""

import argparse
import asyncio
import sys
from pathlib import Path

from relay.test.campaigns.clients import summarize
from relay.test.interop.client.behaviour.driver_process import CURRENT_SOURCES
from relay.test.interop.client.model.react import steps
from relay.test.interop.client.model.react.search import CLIENT, open_page_search
from relay.test.interop.client.model.search import PATIENCE_S, Case


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first sequence")
    parser.add_argument("--sequences", type=int, default=60, help="how many to draw")
    parser.add_argument("--play", action="append", metavar="STEPS", help="play these steps instead of drawing")
    parser.add_argument("--sources", type=Path, default=CURRENT_SOURCES, help="take the client from this checkout")
    parser.add_argument("--patience", type=float, default=PATIENCE_S, help="the seconds allowed for convergence")
    parser.add_argument("--shrink", action="store_true", help="simplify one failure of each kind")
    parser.add_argument("--verbose", action="store_true", help="show the commands and events of those failures")
    options = parser.parse_args()
    for word in set(" ".join(options.play or ()).split()) - steps.WORDS:
        parser.error(f"there is no step {word}; choose from {', '.join(sorted(steps.WORDS))}")
    return options


def create_cases(options):
    if options.play:
        return [Case(CLIENT, f"case {number}", tuple(text.split())) for number, text in enumerate(options.play, 1)]
    seeds = range(options.seed, options.seed + options.sequences)
    return [Case(CLIENT, f"seed {seed}", steps.draw(seed)) for seed in seeds]


async def run(options):
    async with open_page_search(sources=options.sources, patience_s=options.patience) as search:
        failures = await search.run(create_cases(options))
        print(", ".join(f"{search.verdicts[CLIENT, verdict]} {verdict}" for verdict in ("passed", "failed")))
        examples = summarize(failures)
        if options.shrink:
            examples = await search.shrink(examples)
        for example in examples:
            print(f"\n{example}")
            if options.verbose:
                print(example.transcript)

        problems = await search.finish()
        for problem in problems:
            print(problem)
    return 1 if failures or problems else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(run(parse_arguments())))
