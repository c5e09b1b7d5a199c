"""Runs axe-core on every page of the console, at the widths of a desktop and of a phone."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.accessibility import violations
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import DESKTOP, PHONE, Tab
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import CONFIG, Talker, operate, sign_in

COUNT_REQUESTS = """
const fetchOriginal = window.fetch;
window.pending = 0;
window.fetch = (...request) => {
  window.pending += 1;
  return fetchOriginal(...request).finally(() => setTimeout(() => (window.pending -= 1), 20));
};
"""
"""Counts the requests whose responses the page has yet to show."""


class AccessibilityTests(SynchronousTestCase):
    def setUp(self):
        require("chromium", "npm")
        # The client does not answer pings, so the heartbeat must outlast the test.
        node = NodeProcess(CONFIG | {"timing": {"heartbeat_s": 600}})
        self.addCleanup(node.close)
        node.start()
        client = Talker(node.stream, "ann", "phone")
        self.addCleanup(client.close)
        client.ask(kind="subscribe", name="orders.1")
        client.ask(kind="register", name="price.of")
        client.ask(kind="publish", name="$rejected")
        operate(node, "publish", {"channel": "orders.1", "text": "tea", "retained": True})
        operate(node, "enqueue", {"queue": "parcels", "text": "tea"})

        self.tab = Tab()
        self.addCleanup(self.tab.close)
        sign_in(self.tab, node, "overview")
        self.tab.driver.execute_script(COUNT_REQUESTS)

    def open(self, fragment):
        """Go to a page, and wait until it has its data."""
        self.tab.driver.execute_async_script(
            "const [fragment, done] = arguments;"
            "if (location.hash === fragment) done();"
            "else { addEventListener('hashchange', () => done(), { once: true }); location.hash = fragment; }",
            fragment,
        )
        self.tab.wait(lambda: self.tab.driver.execute_script("return window.pending") == 0)

    def links(self, css):
        script = "return [...document.querySelectorAll(arguments[0])].map((link) => link.hash)"
        return self.tab.driver.execute_script(script, css)

    def check(self):
        found = []
        for width, height in (DESKTOP, PHONE):
            self.tab.resize(width, height)
            place = f"{self.tab.driver.current_url.partition('#')[2]} at {width} px"
            found += [f"{place}: {violation}" for violation in violations(self.tab)]
            if self.tab.scrolls_sideways():
                found.append(f"{place}: the page is wider than the screen")
        return found

    def test_no_page_or_detail_panel_breaks_a_rule(self):
        """The pages come from the navigation, so that a new one is checked too."""
        pages = self.links("nav.places a")
        self.assertIn("#/network", pages)
        found = []
        for page in [*pages, "#/retained", "#/schedules"]:
            self.open(page)
            found += self.check()
            for first_row in self.links(".list tbody a[data-row]")[:1]:
                self.open(first_row)
                found += self.check()
        self.assertFalse(found, "\n".join(found))
