"""Checks that the faults of ``support/doubts.py`` really reach a sample."""

from relay.test.support.doc_samples import Setup
from relay.test.support.doubts import DoubtCase, node_down

NO_RESUMPTION = {"timing": {"resume_window_s": 0}}
LISTENER = """
import { connect } from "/relay.js";

const bob = await connect({ user: "bob" });
bob.onPush("note", (event) => console.log("got", event.value));
bob.addEventListener("reset", () => console.log("new session"));
console.log("listening");
"""


class FaultTests(DoubtCase):
    def setUp(self):
        self.node = self.start_node(Setup(), NO_RESUMPTION)

    async def test_silent_link_loses_what_counts_as_reached(self):
        network = self.network_to(self.node)
        bob = self.start_program(LISTENER, self.node, network, "js")
        bob.expect("listening")
        ann = await self.connect(self.node, user="ann")

        with network.silent():
            result = await ann.push("note", "first", user="bob")
        bob.expect("new session")
        await ann.push("note", "second", user="bob")
        bob.expect("got second")

        self.assertEqual(result.reached, 1)
        self.assertNotIn("got first", bob.log)

    def test_page_outlives_its_node(self):
        page = self.open_page(LISTENER, self.network_to(self.node))
        page.expect("listening")
        with node_down(self.node):
            self.assertFalse(self.node.ready())
        page.expect("new session")
