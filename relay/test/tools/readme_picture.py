"""Takes the README's picture of the console from ``relay demo``.

    python -m relay.test.tools.readme_picture

It rewrites ``docs/images/console.png``.
"""

import contextlib
import time

from relay.test.support.paths import DOCS
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.demo import Demo

TRAFFIC_S = 10


def main():
    """Start the demo, let its clients work for a while, and save the Cluster page."""
    with contextlib.closing(Demo()) as demo, contextlib.closing(Tab()) as tab:
        tab.resize(1280, 860)
        tab.driver.get(demo.console_link())
        tab.wait(lambda: tab.texts("h1") == ["Overview"])
        time.sleep(TRAFFIC_S)
        tab.driver.execute_script("location.hash = '#/cluster'")
        tab.wait(lambda: "All nodes reach each other." in tab.texts(".topology p"))
        tab.driver.save_screenshot(str(DOCS / "images" / "console.png"))
        demo.interrupt()


if __name__ == "__main__":
    main()
