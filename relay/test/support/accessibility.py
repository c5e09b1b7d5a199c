"""Checks the page in a browser with axe-core."""

import functools

from relay.test.support.servers import npm

AXE = {"axe-core": "4.14.2"}
RUN = """
const done = arguments[0];
axe.run({ resultTypes: ["violations"] }).then(
  ({ violations }) => done(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`)),
  (error) => done([`axe-core failed: ${error}`]),
);
"""


@functools.cache
def _axe_source():
    return (npm.packages(AXE) / "axe-core" / "axe.min.js").read_text("utf-8")


def violations(tab):
    """Return a description of each rule that the tab's page breaks."""
    if not tab.driver.execute_script("return 'axe' in window"):
        tab.driver.execute_script(_axe_source())
    return tab.driver.execute_async_script(RUN)
