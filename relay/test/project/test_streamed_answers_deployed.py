"""Takes the assistant of the guide to streamed answers through rolling restarts and an outage."""

from relay.test.support.shipped.assistant import WORDS, AssistantCase

REFUSE_CONNECTIONS = """
const outageEndsAt = Date.now() + 12_000;
window.WebSocket = class extends WebSocket {
  constructor(url, protocols) {
    super(Date.now() < outageEndsAt ? `${url}/missing` : url, protocols);
  }
};
"""
"""Makes a page's connections fail for longer than the client's default ``connectTimeoutMs``."""


class DeploymentTests(AssistantCase):
    def test_answer_is_whole_after_a_reload_and_rolling_restarts(self):
        for run in range(1, 10):
            self.allow(run, tokens=3)
        self.ask()
        self.assert_shows("running", run=1, tokens=3)
        self.tab.driver.refresh()
        self.assert_shows("running", run=1, tokens=3)

        for node in self.site.nodes * 2:
            self.assertEqual(node.stop(), 0)
            run = len(list(self.gates.glob("*.ended"))) + 1
            self.assert_shows("running", run, tokens=3)
            node.start()
        self.assertGreater(run, 3, "the job must be interrupted as often as the guide's deliveries_max")

        self.allow(run, tokens=len(WORDS))
        self.assert_shows("done", run, tokens=len(WORDS))
        self.tab.driver.refresh()
        self.assert_shows("done", run, tokens=len(WORDS))
        for node in self.site.nodes:
            self.assertNotIn("Traceback", node.log)

    def test_page_that_loads_during_an_outage_gets_the_answer(self):
        self.ask()
        self.assert_shows("running")
        self.tab.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": REFUSE_CONNECTIONS})
        self.tab.driver.refresh()
        self.allow(run=1, tokens=len(WORDS))
        self.assert_shows("done", run=1, tokens=len(WORDS))
