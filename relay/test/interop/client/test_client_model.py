"""A sample of the model of clients, and the sequences that have failed before. The campaign ``clients`` draws more."""

import asyncio
import functools
import tomllib

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.client.model import steps
from relay.test.interop.client.model.search import LANGUAGES, Case, open_search
from relay.test.support.client_operations import FINDERS, load_classification
from relay.test.support.paths import DATA
from relay.test.support.requirements import require

SAMPLE_SEEDS = range(1, 21)
NO_RESUMPTION_SEEDS = range(101, 107)
RESTART_SHARE = 0.2


def load_fixed_cases():
    texts = tomllib.loads((DATA / "client_sequences.toml").read_text("utf-8"))
    return {name: tuple(text.split()) for name, text in texts.items()}


@functools.cache
def play_all():
    """Play everything in one run, since the sequences mostly wait. Return the search, its failures and its problems."""
    sequences = load_fixed_cases() | {f"seed {seed}": steps.draw(seed, RESTART_SHARE) for seed in SAMPLE_SEEDS}
    cases = [Case(language, *item) for item in sequences.items() for language in LANGUAGES]

    async def play():
        async with open_search() as search:
            return search, await search.run(cases), await search.finish()

    return asyncio.run(play())


class SequenceTests(SynchronousTestCase):
    def test_every_client_passes_the_fixed_cases_and_the_sample(self):
        _, failures, _ = play_all()
        if failures:
            self.fail("\n".join([*map(str, failures), "The first went like this:", failures[0].transcript]))

    def test_processes_end_without_unhandled_errors(self):
        _, _, problems = play_all()
        self.assertEqual(problems, [])

    def test_each_client_performs_the_operations_that_count_as_drawn(self):
        search, _, _ = play_all()
        expected = {
            (language, word)
            for word, operations in load_classification()["drawn"].items()
            for language in LANGUAGES
            if (language if language in FINDERS else "python") in operations
        }
        self.assertEqual(sorted(expected - search.performed), [])


class NoResumptionTests(SynchronousTestCase):
    def test_every_client_passes_a_sample(self):
        sequences = {f"seed {seed}": steps.draw(seed, restart_share=0) for seed in NO_RESUMPTION_SEEDS}
        sequences["busy provider"] = ("register", "chatter", "ask", "cut", "recover", "chatter")
        cases = [Case(language, *item) for item in sequences.items() for language in LANGUAGES]

        async def play():
            async with open_search(resumes=False) as search:
                return await search.run(cases), await search.finish()

        failures, problems = asyncio.run(play())
        self.assertEqual([*map(str, failures), *problems], [])


class CompletenessTests(SynchronousTestCase):
    def test_every_public_operation_is_drawn_or_exempt(self):
        require("checkout")
        classification = load_classification()
        entries = [*classification["drawn"].values(), *classification["exempt"]]
        for language, find in FINDERS.items():
            listed = [name for entry in entries for name in entry.get(language, "").split()]
            self.assertCountEqual(set(find()), listed, f"update {language} in relay/test/data/client_operations.toml")

    def test_every_exemption_has_a_reason(self):
        for entry in load_classification()["exempt"]:
            self.assertTrue(entry.get("reason"), entry)

    def test_every_step_is_drawn(self):
        drawn = {word.removesuffix("&") for seed in range(200) for word in steps.draw(seed, RESTART_SHARE)}
        self.assertEqual(drawn, steps.WORDS)
        self.assertEqual(load_classification()["drawn"].keys() - drawn, {"connect"})
