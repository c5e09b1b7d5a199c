"""Starts the greenhouse example, in which four protocols share one channel, and drives it in a browser."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from selenium.common.exceptions import WebDriverException
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.util.ports import free_port

EXAMPLE = EXAMPLES / "greenhouse"
PACKAGES = npm.CENTRIFUGE | npm.MQTT | {"autobahn-browser": npm.AUTOBAHN["autobahn-browser"]}


class GreenhouseTests(SynchronousTestCase):
    def test_all_protocols_exchange_messages(self) -> None:
        require("npm", "chromium")
        folder = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, folder)
        others = shutil.ignore_patterns("node_modules", "relay-data")
        shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True, ignore=others)
        (folder / "node_modules").symlink_to(npm.packages(PACKAGES))
        page, web, stream = (free_port() for _ in range(3))
        ports = [f"--page={page}", f"--web={web}", f"--stream={stream}"]
        example = subprocess.Popen([sys.executable, folder / "greenhouse.py", *ports], stderr=subprocess.DEVNULL)
        self.addCleanup(example.wait)
        self.addCleanup(example.send_signal, signal.SIGINT)
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.wait(lambda: self.try_open(tab, f"http://127.0.0.1:{page}/?port={web}"))
        tab.wait(lambda: tab.one("#temperature").text.endswith("°C"))
        tab.complaints()  # the page may have been faster than the node
        tab.driver.execute_script("const all = document.getElementById('wanted'); all.value = 18; all.onchange();")
        tab.driver.switch_to.frame(0)
        tab.wait(lambda: re.fullmatch(r"\d+°", tab.one("#temperature").text) is not None)
        tab.one("#shade").click()
        tab.wait(lambda: tab.one("#shade").text == "Raise the blinds")
        tab.driver.switch_to.default_content()
        tab.wait(lambda: {line.split()[0] for line in self.log_lines(tab)} == {"sensor", "service", "desk", "phone"})
        self.assertIn("phone shade: true", self.log_lines(tab))
        self.assertIn("open", tab.one("#window").text)
        self.assertEqual(tab.complaints(), [])

    @staticmethod
    def try_open(tab: browsers.Tab, url: str) -> bool:
        try:
            tab.driver.get(url)
        except WebDriverException:
            return False
        return True

    @staticmethod
    def log_lines(tab: browsers.Tab) -> list[str]:
        lines = tab.driver.execute_script(
            "return [...document.querySelectorAll('#log li')].map((each) => `${each.dataset.from} ${each.textContent}`)"
        )
        return list(lines)
