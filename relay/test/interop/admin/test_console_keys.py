"""Tests the console's page for keys in Chromium."""

import base64
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.accessibility import violations
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import DESKTOP, PHONE, Tab
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.console_world import BOSS, CONFIG, VIEWER, Talker, operate, sign_in

EXACT_JSON = '{"order": 1724442618569203714, "10": 1.10, "2": -0}'
MARKUP = "<img src=x onerror=alert(1)>"
PRICES = "# in cents\r\ntea: 200\r\n"
SETTINGS = {
    "key_groups": [{"name": "orders"}],
    "auth": CONFIG["auth"] | {"anonymous": {"names": True, "permissions": {"call": ["$raft.**", "$keys.orders.**"]}}},
    "timing": {"heartbeat_s": 600},  # The client does not answer pings.
}


def fill_store(node):
    client = Talker(node.stream)

    def call(procedure, **body):
        reply = client.ask(kind="pull", name=procedure, body=body)
        assert reply["kind"] == "reply", reply
        return reply["body"]

    try:
        call("$raft.put", key="colour", value="blue")
        call("$keys.orders.put", key=f"a/{MARKUP}?#", value=EXACT_JSON)
        call("$keys.orders.put", key="b/bytes", data=base64.b64encode(b"\0\xff").decode())
        for number in range(110):
            call("$keys.orders.put", key=f"state/{number:03}", value="open")
        for host in ("host-1", "host-2"):
            lease = call("$keys.orders.lease_grant", ttl_s=3600)["lease"]
            call("$keys.orders.campaign", election="report", candidate=f"id-of-{host}", lease=lease, value=host)
    finally:
        client.close()
    operate(node, "kv.save", {"name": "prices", "text": PRICES, "format": "yaml"})


class KeysPageTests(SynchronousTestCase):
    """Each test covers several steps, because starting a node and a browser takes most of its time."""

    def start(self, page, key=BOSS, **settings):
        require("chromium")
        self.node = NodeProcess(CONFIG | SETTINGS | settings)
        self.addCleanup(self.node.close)
        self.node.start()
        fill_store(self.node)
        self.tab = Tab()
        self.addCleanup(self.tab.close)
        sign_in(self.tab, self.node, page, key)

    def wait_for(self, css, expected):
        self.tab.wait(lambda: self.tab.texts(css) == expected)

    def wait_for_text(self, css, text):
        self.tab.wait(lambda: text in " ".join(self.tab.texts(css)))

    def click(self, css, text):
        """Click the element with this text. A script finds and clicks it at once, because the page keeps refreshing."""
        script = """
        const [css, text] = arguments;
        const found = [...document.querySelectorAll(css)].find((each) => each.textContent.includes(text));
        found?.click();
        return Boolean(found);
        """
        self.tab.wait(lambda: self.tab.driver.execute_script(script, css, text))

    def stored_prices(self):
        return operate(self.node, "kv.document", {"name": "prices"})

    def test_browsing_by_group_and_prefix_shows_exact_values(self):
        self.start("keys")
        self.wait_for("tbody th", ["colour"])
        self.wait_for_text(".tools select", "Group: orders")
        self.tab.one("select option[value=orders]").click()
        self.click("tbody a", MARKUP)
        self.wait_for(".detail pre", [EXACT_JSON])
        self.click("tbody a", "b/bytes")
        self.wait_for(".detail pre", ["00 ff"])

        self.tab.one(".search").send_keys("state/")
        self.tab.wait(lambda: self.tab.texts("tbody th")[:1] == ["state/000"])
        self.click(".pages button", "Next")
        self.wait_for("tbody th", [f"state/{number}" for number in range(100, 110)])
        self.assertEqual(self.tab.complaints(), [])

    def test_lock_leads_to_its_holder_and_lease(self):
        self.start("keys?group=orders")
        self.click(".views a", "Locks")
        self.wait_for_text("tbody", "host-1")
        self.click("tbody a", "report")
        self.wait_for(".detail .key-names li", ["host-2"])
        self.click(".detail [data-id=Lease] a", "")
        self.wait_for(".detail .key-names li", ["the lock report"])

    def test_editor_keeps_line_ends_and_overwrites_no_other_change(self):
        self.start("keys/prices?view=documents")
        self.wait_for_text(".detail", "Revision")
        self.tab.one("#document-text").send_keys("coffee: 300\n")
        self.click(".detail button", "Save")
        self.wait_for_text(".notes", "Saved")
        saved = self.stored_prices()
        self.assertEqual(saved["text"], PRICES + "coffee: 300\r\n")

        self.tab.one("#document-text").send_keys("mine: 1")
        theirs = {"name": "prices", "text": "theirs: 1", "format": "yaml", "revision": saved["revision"]}
        operate(self.node, "kv.save", theirs)
        self.wait_for_text(".detail", "Somebody else has saved")
        self.click(".detail button", "Save")
        self.wait_for_text(".document .failed", "is not at revision")
        self.assertEqual(self.stored_prices()["text"], "theirs: 1")
        self.assertIn("mine: 1", self.tab.one("#document-text").get_property("value"))

        self.click(".detail button", "Load their text")
        self.assertEqual(self.tab.one("#document-text").get_property("value"), "theirs: 1")

        self.click(".tools button", "New document")
        self.wait_for("#detail-title", ["New document"])
        self.tab.one("#document-name").send_keys("limits")
        self.tab.one("#document-text").send_keys(EXACT_JSON)
        self.click(".detail button", "Save")
        self.wait_for("tbody th", ["limits", "prices"])
        self.assertEqual(operate(self.node, "kv.document", {"name": "limits"})["text"], EXACT_JSON)

    def test_document_of_a_read_only_source_cannot_be_edited(self):
        directory = Path(self.mktemp()).absolute()
        directory.mkdir()
        (directory / "tax.json").write_text("19")
        self.start("keys/shop.tax?view=documents", config_sources=[{"directory": str(directory), "prefix": "shop"}])
        self.wait_for_text(".detail", "It comes from a read-only source")
        self.assertFalse(self.tab.one(".detail [data-id=Save]").is_enabled())
        self.assertTrue(self.tab.one("#document-text").get_property("readOnly"))

    def test_viewer_is_told_which_role_it_needs(self):
        self.start("keys", VIEWER)
        self.wait_for_text("main", "requires an API key with the role admin")

    def test_no_view_breaks_a_rule_of_accessibility(self):
        require("npm")
        self.start("keys?group=orders&q=a")
        found = []
        for view, heading in (
            ("Keys", "Value"),
            ("Locks", "Waiting"),
            ("Leases", "Ends with it"),
            ("App config", "Text"),
        ):
            self.click(".views a", view)
            self.wait_for(".views [aria-current]", [view])
            self.click("tbody a", "")
            self.wait_for_text(".detail", heading)
            for theme, size in (("light", DESKTOP), ("dark", PHONE)):
                self.tab.driver.execute_script("document.documentElement.dataset.theme = arguments[0]", theme)
                self.tab.resize(*size)
                found += [f"{view}, {theme}: {violation}" for violation in violations(self.tab)]
                self.assertFalse(self.tab.scrolls_sideways(), view)
        self.assertFalse(found, "\n".join(found))
