"""Drives Debian's headless Chromium and Firefox through Selenium."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from selenium import webdriver
from selenium.webdriver.chrome.options import Options
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.support.wait import WebDriverWait

from relay.test.support.requirements import require
from relay.test.support.servers.conda import conda_prefix
from relay.util.ports import free_port

WAIT_S = 20.0
DESKTOP = (1366, 900)
PHONE = (390, 844)
GECKODRIVER = "geckodriver=0.36.0"
T = TypeVar("T")
QUIET = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-sync",
    "--disable-background-networking",
    "--disable-component-update",
    # Even a headless browser renders the pop-ups of its address bar, which is a large part of its start-up time.
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup,PreloadTopChromeWebUI",
    "--window-size=1280,800",
    "--lang=en",
)
IMPORT_MODULE = """
const [code, lines] = [arguments[0], window.lines = []];
const shown = (value) => (value?.constructor === Object || Array.isArray(value) ? JSON.stringify(value) : `${value}`);
console.log = (...values) => lines.push(values.map(shown).join(" "));
window.onerror = (error) => { window.failure = `${error}`; };
window.onunhandledrejection = ({ reason }) => { window.failure = `${reason}`; };
const script = document.createElement("script");
script.type = "module";
script.textContent = `${code}\\n;window.ended = true;`;
script.onerror = () => { window.failure = "an import failed"; };
document.head.append(script);
"""
"""Runs a module in the page, and records what it logs (objects as JSON), whether it ended, and any uncaught error."""


class Tab:
    """One browser that shows the demo page. ``arguments`` are added to Chromium's command line."""

    def __init__(self, *arguments: str) -> None:
        options = Options()
        for argument in (*QUIET, *arguments):
            options.add_argument(argument)
        options.binary_location = require("chromium")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        service = Service(require("chromedriver"), port=free_port())
        self.driver: Any = webdriver.Chrome(options=options, service=service)

    def sign_in(self, page: str, name: str) -> None:
        """Open the page and sign in."""
        self.driver.get(page)
        self.one("#name").clear()  # the page remembers the previous name
        self.one("#name").send_keys(name)
        self.one("#sign-in button").click()
        self.wait(lambda: self.one("#me").text == name)
        self.wait(lambda: "lobby" in self.one("#title").text)

    def one(self, css: str) -> Any:
        """Return the element that matches a CSS selector."""
        return self.driver.find_element(By.CSS_SELECTOR, css)

    def texts(self, css: str) -> list[str]:
        """Return the text of every element that matches a CSS selector."""
        script = "return [...document.querySelectorAll(arguments[0])].map((each) => each.textContent)"
        return list(self.driver.execute_script(script, css))

    def send(self, text: str) -> None:
        """Send a message in the open conversation."""
        self.one("#text").send_keys(text + "\n")

    def messages(self) -> list[str]:
        """Return the messages in the open conversation, excluding notes."""
        return self.texts("#messages li:not(.note) .text")

    def wait(self, condition: Callable[[], bool], seconds: float = WAIT_S) -> None:
        """Wait until ``condition()`` is true, or fail after ``seconds``."""
        WebDriverWait(self.driver, seconds, poll_frequency=0.05).until(lambda _: condition())

    def resize(self, width: int, height: int) -> None:
        """Set the size of the viewport. Chromium's windows themselves are at least 500 px wide."""
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def prefer_theme(self, theme: str) -> None:
        """Set the system's colour scheme to "light" or "dark"."""
        features = [{"name": "prefers-color-scheme", "value": theme}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def scrolls_sideways(self) -> bool:
        """Return whether the page is wider than the viewport."""
        script = "const { scrollWidth, clientWidth } = document.documentElement; return scrollWidth > clientWidth"
        return bool(self.driver.execute_script(script))

    def complaints(self) -> list[str]:
        """Return the messages in the browser's console."""
        return [entry["message"] for entry in self.driver.get_log("browser")]

    def close(self) -> None:
        """Quit the browser."""
        self.driver.quit()


class FirefoxTab(Tab):
    """Like ``Tab``, except that ``resize``, ``prefer_theme`` and ``complaints`` are not available."""

    def __init__(self) -> None:
        options = webdriver.FirefoxOptions()
        options.add_argument("--headless")
        options.binary_location = require("firefox")
        # Firefox would otherwise announce the candidates of WebRTC to the local network by mDNS.
        options.set_preference("media.peerconnection.ice.obfuscate_host_addresses", False)
        service = webdriver.FirefoxService(str(conda_prefix(GECKODRIVER) / "bin" / "geckodriver"), port=free_port())
        self.driver = webdriver.Firefox(options=options, service=service)


class Loop:
    """An asyncio loop in a thread, for work that must continue while the browser driver blocks."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(WAIT_S)

    def begin(self, coroutine: Coroutine[Any, Any, T]) -> None:
        """Start a coroutine without waiting for it."""
        asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def close(self) -> None:
        """Stop and close the loop."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(WAIT_S)
        self._loop.close()
