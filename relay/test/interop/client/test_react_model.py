"""A sample of the model of clients in Chromium, through React's hooks. The campaign ``react`` draws more."""

import asyncio

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.client.model.react import steps
from relay.test.interop.client.model.react.search import CLIENT, open_page_search
from relay.test.interop.client.model.search import Case

SAMPLE = {f"seed {seed}": steps.draw(seed) for seed in range(1, 11)}
FIXED_CASES = {
    "an unmounted hook's subscription is restored": "half_open mount:subscription unmount lose",
    "an unmounted hook's subscription has timed out": "hasty half_open mount:presence unmount time_out",
    "the page notices a silent link": "watchful mount:history settle half_open:to_client feed time_out",
    "a room and a job outlast a restart": "mount:room mount:job settle progress restart progress",
}
SEQUENCES = SAMPLE | {name: tuple(text.split()) for name, text in FIXED_CASES.items()}


class PageTests(SynchronousTestCase):
    def test_page_agrees_with_the_node(self):
        async def play():
            async with open_page_search() as search:
                failures = await search.run([Case(CLIENT, *item) for item in SEQUENCES.items()])
                return failures, await search.finish()

        failures, problems = asyncio.run(play())
        if failures:
            self.fail("\n".join([*map(str, failures), "The first went like this:", failures[0].transcript]))
        self.assertEqual(problems, [])

    def test_every_step_is_played(self):
        self.assertEqual({word for sequence in SEQUENCES.values() for word in sequence}, steps.WORDS)
