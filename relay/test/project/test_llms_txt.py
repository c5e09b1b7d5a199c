"""Tests of the hooks that add ``llms.txt`` and the pages' Markdown to the manual's site."""

import runpy
from pathlib import Path
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import DOCS
from relay.test.support.requirements import require

INDEX = """\
# Welcome

## Extras

- **Not a page:** [plugins](plugins.md).

## Guides

### Messaging

- [History](history.md): pagination,
  and recovery.
"""


class LlmsTxtTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        self.site = Path(self.mktemp())
        self.site.mkdir()
        hooks = runpy.run_path(str(DOCS / ".site/llms.py"))
        config = SimpleNamespace(site_dir=self.site)
        for path, markdown in {"README.md": INDEX, "history.md": "# History\n"}.items():
            hooks["on_page_markdown"](markdown, SimpleNamespace(file=SimpleNamespace(src_uri=path)), config, None)
        hooks["on_post_build"](config)

    def test_each_entry_of_the_index_is_one_line_below_its_heading(self):
        introduction, *sections = (self.site / "llms.txt").read_text("utf-8").split("\n## ")

        self.assertTrue(introduction.startswith("# relay\n\n> "))
        self.assertEqual(sections, ["Guides: Messaging\n\n- [History](history.md): pagination, and recovery.\n"])

    def test_pages_are_published_as_markdown(self):
        self.assertEqual((self.site / "history.md").read_text("utf-8"), "# History\n")
