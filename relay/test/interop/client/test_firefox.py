"""A smoke test of the console and the JavaScript client in Firefox. All other browser tests use Chromium."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.requirements import require
from relay.test.support.servers.browsers import FirefoxTab
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import CONFIG, sign_in

RECORD_ERRORS = """
window.errors = [];
addEventListener("error", ({ message }) => errors.push(message));
addEventListener("unhandledrejection", ({ reason }) => errors.push(`${reason}`));
"""
USE_CLIENT = """
const done = arguments[0];
(async () => {
  const { connect } = await import("/relay.js");
  const ann = await connect({ user: "ann" });
  const bob = await connect({ user: "bob" });

  const received = Promise.withResolvers();
  await bob.subscribe("news", ({ value }) => received.resolve(value));
  await ann.publish("news", { text: "grüß dich" });

  await bob.register("double", (value) => 2 * value);
  await bob.onDirect((direct) => direct.register("triple", (value) => 3 * value));
  const direct = await ann.direct("bob");
  return [await received.promise, await ann.call("double", 21), await direct.pull("triple", 3)];
})().then(done, (error) => done(`${error}`));
"""


class FirefoxTests(SynchronousTestCase):
    def test_client_and_console_work(self):
        """The steps share one test, because Firefox takes seconds to start."""
        require("firefox", "micromamba")
        node = NodeProcess(CONFIG)
        self.addCleanup(node.close)
        node.start()
        tab = FirefoxTab()
        self.addCleanup(tab.close)
        sign_in(tab, node, "network")
        tab.driver.execute_script(RECORD_ERRORS)

        self.assertEqual(tab.driver.execute_async_script(USE_CLIENT), [{"text": "grüß dich"}, 42, 9])
        tab.wait(lambda: tab.texts("[data-part=conversations] tbody th") == ["ann and bob"])
        tab.wait(lambda: "unknown" not in tab.texts("[data-part=conversations] .state")[0])

        for number, title in enumerate(tab.texts("nav.places a")):
            tab.driver.execute_script("document.querySelectorAll('nav.places a')[arguments[0]].click()", number)
            tab.wait(lambda title=title: tab.driver.title == f"{title} · relay" and bool(tab.texts("main h1")))
        tab.driver.execute_script("location.hash = '#/sessions'")
        tab.wait(lambda: sorted(tab.texts(".sheet .who > bdi")) == ["ann", "bob"])
        self.assertEqual(tab.driver.execute_script("return window.errors"), [])
