"""Tests for the demo page at ``/`` in Chromium, as a new user sees it."""

from __future__ import annotations

import os
import signal
import sys
from typing import Any

from click.testing import CliRunner
from selenium.webdriver.common.keys import Keys
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.cli.main import cli
from relay.config.loader.load import load
from relay.test.support.accessibility import violations
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, forking
from relay.test.support.servers.node_process import NodeProcess
from relay.util.version import installed_version

EXAMPLE = EXAMPLES / "relay.yaml"
PASSWORD = "correct horse"
PHONE = {"width": 390, "height": 780, "deviceScaleFactor": 1, "mobile": True}
WIDE = {"width": 1440, "height": 900, "deviceScaleFactor": 1, "mobile": False}
CONTRAST = """
const number = (text) => text.match(/[\\d.]+/g).map(Number);
const light = (rgb) => {
  const [r, g, b] = rgb.map((c) => (c /= 255) <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4);
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const ground = (element) => {
  for (; element; element = element.parentElement) {
    const [r, g, b, a = 1] = number(getComputedStyle(element).backgroundColor);
    if (a > 0) return [r, g, b];
  }
  return [255, 255, 255];
};
const found = [];
for (const each of document.querySelectorAll("body *")) {
  const said = [...each.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
  if (!said || !each.checkVisibility() || each.tagName === "OPTION") continue;
  const [one, other] = [light(number(getComputedStyle(each).color).slice(0, 3)), light(ground(each))];
  const ratio = (Math.max(one, other) + 0.05) / (Math.min(one, other) + 0.05);
  if (ratio < 4.5) found.push(`${each.tagName} ${each.textContent.slice(0, 30)}: ${ratio.toFixed(2)}`);
}
return found;
"""


class PageTests(SynchronousTestCase):
    def setUp(self) -> None:
        require("chromium")
        self.tab = browsers.Tab()
        self.addCleanup(self.tab.close)

    def start_node(self, config: dict[str, Any]) -> NodeProcess:
        node = NodeProcess(config)
        self.addCleanup(node.close)
        return node.start()

    def set_screen(self, size: dict[str, Any], dark: bool = False) -> None:
        self.tab.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.tab.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})

    def screenshot(self, name: str) -> None:
        """Save a screenshot if ``RELAY_SCREENSHOTS`` names a directory."""
        if folder := os.environ.get("RELAY_SCREENSHOTS"):
            self.tab.driver.save_screenshot(os.path.join(folder, f"{name}.png"))

    def press(self, *keys: str) -> None:
        for key in keys:
            self.tab.driver.switch_to.active_element.send_keys(key)

    def tab_to(self, css: str) -> None:
        for _ in range(40):
            if self.tab.driver.execute_script("return document.activeElement.matches(arguments[0])", css):
                return
            self.press(Keys.TAB)
        self.fail(f"the Tab key does not lead to {css}")

    def test_example_works_by_keyboard_and_on_phone(self) -> None:
        """Uses docs/examples/relay.yaml, which restricts origins, requires passwords and has no lobby."""
        example = load(str(EXAMPLE), {"RELAY_EXAMPLE_TOKEN_KEY": "k" * 32})
        (ann,) = example.auth.static
        actions = ("publish", "subscribe", "presence", "push")
        permissions = {name: list(getattr(ann.permissions, name)) for name in actions}
        user = {"name": "ann", "password_scrypt": ann.password_scrypt, "permissions": permissions}
        node = NodeProcess()
        self.addCleanup(node.close)
        web = node.config["listeners"][0]
        web["websocket"] = {"path": "/live/socket", "origins": list(example.listeners[0].websocket.origins)}
        node.config["auth"] = {"order": ["static"], "anonymous": {"enabled": False}, "static": [user]}
        node.start()
        tab = self.tab
        self.set_screen(WIDE)
        tab.driver.get(node.page)
        self.assertTrue(tab.one("#password").is_displayed())
        self.press("ann", Keys.ENTER)
        tab.wait(lambda: tab.one("#sign-in-error").text != "")
        self.screenshot("refused")
        self.press(PASSWORD, Keys.ENTER)  # the focus is where the password goes
        notice = "You may not join lobby; join one of room.*, news."
        tab.wait(lambda: tab.texts("#messages .note .text") == [notice])
        self.screenshot("no-lobby")
        self.assertFalse(tab.one("#compose").is_displayed())
        self.press("room.1", Keys.ENTER)
        tab.wait(lambda: tab.texts("#title") == ["# room.1"])
        self.press("hello", Keys.ENTER)
        tab.wait(lambda: tab.messages() == ["hello"])
        # Through the lists with the Tab key, and out of them again.
        tab.driver.execute_script("document.activeElement.blur()")
        self.tab_to("#join-name")
        self.press("news", Keys.ENTER)
        tab.wait(lambda: tab.texts("#title") == ["# news"])
        self.tab_to('[data-talk="channel:room.1"]')
        self.press(Keys.TAB)
        self.tab_to("#text")
        self.tab_to('[data-talk="channel:room.1"]')
        self.press(Keys.ENTER)
        tab.wait(lambda: tab.messages() == ["hello"])
        self.set_screen(PHONE)
        self.screenshot("phone")
        self.assertGreater(tab.one("#messages").size["width"], 350)
        self.assertFalse(tab.one("#lists").is_displayed())
        self.tab_to("#show-lists")
        self.press(Keys.ENTER)
        self.screenshot("phone-lists")
        self.assertTrue(tab.one("#lists").is_displayed())
        self.assertLessEqual(tab.driver.execute_script("return document.documentElement.scrollWidth"), 390)

    def test_pushes_and_console_link_are_shown(self) -> None:
        node = self.start_node({})
        tab = self.tab
        tab.sign_in(node.page, "ann")
        command = ["push", "--url", node.tcp, "--user", "bob", "--to", "ann", "note", "see you"]
        result = forking.run([sys.executable, "-m", "relay", *command])
        self.assertEqual(result.returncode, 0, result.stderr)
        tab.wait(lambda: "push “note” from bob: see you" in tab.texts("#messages .note .text"))
        tab.wait(tab.one("header .console").is_displayed)
        self.screenshot("push")
        self.assertEqual(tab.one("header .console").get_attribute("href"), f"{node.page.rstrip('/')}/console")

    def test_double_click_signs_in_once_and_any_value_is_readable(self):
        node = self.start_node({"api": {"this_machine": "publish"}})
        tab = self.tab
        tab.driver.get(node.page)
        tab.one("#name").send_keys("ann")
        tab.driver.execute_script("for (const _ of [1, 2]) document.querySelector('#sign-in button').click()")
        tab.wait(lambda: "lobby" in tab.one("#title").text)

        with Backend(node.page) as backend:
            self.assertEqual(backend.publish("lobby", {"text": {"a": 1}}).reached, 1)
        tab.wait(lambda: tab.messages() == ['{"text":{"a":1}}'])

    def test_two_tabs_of_one_user(self) -> None:
        """Both tabs mark the user's own messages. Also checks presence, text direction and WCAG AA contrast."""
        node = self.start_node({})
        tab = self.tab
        other = browsers.Tab()
        self.addCleanup(other.close)
        self.set_screen(WIDE)
        tab.sign_in(node.page, "ann")
        other.sign_in(node.page, "bob")
        tab.wait(lambda: tab.texts("#people li span:first-child") == ["ann (you)", "bob"])
        other.send("hello")
        other.one("#sign-out").click()
        tab.wait(lambda: tab.texts("#people li span:first-child") == ["ann (you)"])
        self.assertEqual(tab.texts("#count"), ["1"])
        other.sign_in(node.page, "ann")
        other.send("שלום, ann")
        tab.wait(lambda: tab.texts("#messages .own .text") == ["שלום, ann"])
        direction = "return getComputedStyle(document.querySelector('#messages .own .text')).direction"
        self.assertEqual(tab.driver.execute_script(direction), "rtl")
        tab.one("#show-frames").click()
        for number in range(30):
            other.send(f"message {number}")
        tab.wait(lambda: "message 29" in tab.messages())
        end = "const f = document.querySelector('#frames'); return f.scrollHeight - f.scrollTop - f.clientHeight"
        self.assertLess(tab.driver.execute_script(end), 2)
        for dark in (False, True):
            self.set_screen(WIDE, dark)
            self.screenshot("dark" if dark else "light")
            self.assertEqual(tab.driver.execute_script(CONTRAST), [])

    def test_leaving_and_returning_updates_presence(self) -> None:
        """This must hold even if the browser keeps the page in its back/forward cache."""
        node = self.start_node({})
        tab = self.tab
        other = browsers.Tab()
        self.addCleanup(other.close)
        tab.sign_in(node.page, "ann")
        other.sign_in(node.page, "bob")
        tab.wait(lambda: tab.texts("#people li span:first-child") == ["ann (you)", "bob"])
        other.driver.get("about:blank")
        tab.wait(lambda: tab.texts("#people li span:first-child") == ["ann (you)"], 5)
        tab.send("meanwhile")
        other.driver.back()
        if other.one("#welcome").is_displayed():
            return  # the page was not cached
        other.wait(lambda: other.messages() == ["meanwhile"])
        tab.wait(lambda: tab.texts("#people li span:first-child") == ["ann (you)", "bob"])

    def test_landing_page_says_where_to_go_and_asks_for_no_password(self) -> None:
        require("npm")
        tab = self.tab
        tab.driver.get(self.start_node({}).page)
        tab.wait(tab.one(".next a[href=console]").is_displayed)
        self.assertEqual(tab.one("#version").text, installed_version())
        self.assertIn("relay new", tab.one(".next").text)
        self.assertFalse(tab.one("#password").is_displayed())
        self.assertEqual(violations(tab), [])

    def test_token_only_server_prompts_for_token(self) -> None:
        issuer = {"name": "own", "algorithms": ["HS256"], "secret": "s" * 32, "permissions": {"subscribe": ["room.**"]}}
        node = self.start_node({"auth": {"jwt": [issuer]}})
        tab = self.tab
        tab.driver.get(node.page)
        self.press("ann", Keys.ENTER)
        tab.wait(lambda: "signed tokens" in tab.one("#sign-in-error").text)
        self.press(CliRunner().invoke(cli, ["token", "create", "ann", "--config", str(node.file)]).stdout.strip())
        self.press(Keys.ENTER)
        tab.wait(lambda: tab.texts("#messages .note .text") == ["You may not join lobby; join one of room.**."])
        self.assertEqual(tab.one("#join-name").get_attribute("placeholder"), "such as room.1")

    def test_silent_node_is_noticed(self) -> None:
        """A message that may have been sent must not be reported as unsent."""
        node = self.start_node({})
        tab = self.tab
        tab.sign_in(node.page, "ann")
        node.signal(signal.SIGSTOP)
        self.addCleanup(node.signal, signal.SIGCONT)
        tab.send("into the silence")
        tab.wait(lambda: tab.one("#status").text == "no response, waiting …", 5)
        node.signal(signal.SIGCONT)
        tab.wait(lambda: tab.messages() == ["into the silence"])
        tab.wait(lambda: "connected" in tab.one("#status").text)
        node.stop()
        tab.wait(lambda: "lost" in tab.one("#status").text)
