"""relay.js is generated from the modules beside it."""

import re
from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.site import STATIC
from relay.test.support.requirements import require
from relay.test.tools.make_browser_client import DIRECTORY, OUTPUT, join_modules

IMPORT = re.compile(r'^(?:import|export|\})[^;"]*? from "\./(.+?)";|import\("\./(.+?)"\)', re.MULTILINE)


def entry_files():
    return set(re.findall(r'"default": "\./(.+?)"', (DIRECTORY / "package.json").read_text("utf-8")))


def reachable_files(entries):
    """Return the names of the entry files, and of everything that they import."""
    found = set(entries)
    waiting = list(found)
    while waiting:
        source = (DIRECTORY / waiting.pop()).read_text("utf-8")
        imported = {static or dynamic for static, dynamic in IMPORT.findall(source)}
        waiting += imported - found
        found |= imported
    return found


class JoinedClientTests(SynchronousTestCase):
    def test_file_is_up_to_date(self):
        require("checkout")
        hint = "edit the modules instead of relay.js, and run `python -m relay.test.tools.make_browser_client`"
        self.assertTrue(OUTPUT.read_text("utf-8") == join_modules(), hint)

    def test_node_serves_exactly_the_modules_that_a_page_can_import(self):
        entries = {name for name in entry_files() if not name.startswith("relay-react")}
        served = {path for path in STATIC if path.startswith("relay") and path.endswith(".js")}
        self.assertEqual(served, reachable_files(entries))

    def test_each_error_class_exists_once_in_a_page(self):
        sources = "".join((DIRECTORY / name).read_text("utf-8") for name in reachable_files(entry_files()))
        counts = Counter(re.findall(r"class (\w+) extends \w*Error\b", sources))
        self.assertIn("RelayError", counts)
        self.assertEqual([name for name, count in counts.items() if count > 1], [])
