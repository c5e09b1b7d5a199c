"""Takes the pictures of the console for the README and the manual from ``relay demo``.

    python -m relay.test.tools.readme_picture

It rewrites ``docs/images/console.png`` and ``docs/images/trace.png``.
"""

import contextlib
import time

from relay.test.support.paths import DOCS
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.demo import Demo

TRAFFIC_S = 10
TRACED_MESSAGES = 15


def main():
    """Start the demo, let its clients work for a while, and save the Cluster and Trace pages."""
    with contextlib.closing(Demo()) as demo, contextlib.closing(Tab()) as tab:
        tab.resize(1280, 860)
        tab.driver.get(demo.console_link())
        tab.wait(lambda: tab.texts("h1") == ["Overview"])
        time.sleep(TRAFFIC_S)
        tab.driver.execute_script("location.hash = '#/cluster'")
        tab.wait(lambda: "All nodes reach each other." in tab.texts(".topology p"))
        tab.driver.save_screenshot(str(DOCS / "images" / "console.png"))

        tab.resize(1360, 720)
        tab.driver.execute_script("location.hash = '#/trace?channel=orders'")
        tab.wait(lambda: sum("delivered" in text for text in tab.texts(".ways .end")) >= TRACED_MESSAGES)
        # The newest messages may still lack the steps of other nodes.
        tab.driver.execute_script("document.querySelectorAll('.ways summary')[3].click()")
        tab.wait(lambda: any(tab.texts(".way th")))
        tab.driver.save_screenshot(str(DOCS / "images" / "trace.png"))
        demo.interrupt()


if __name__ == "__main__":
    main()
