"""Tests of ``relay docs`` in a checkout. ``test_packaging`` runs it from the wheel."""

from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import manual
from relay.cli.main import cli
from relay.test.support.paths import DOCS, ROOT
from relay.test.support.requirements import require


def relay_docs(*arguments):
    return CliRunner().invoke(cli, ["docs", *arguments], prog_name="relay")


class DocsTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")

    def assert_prints(self, page, *arguments):
        result = relay_docs(*arguments)
        self.assertEqual((result.exit_code, result.stdout), (0, page.read_text("utf-8")), arguments)

    def refusal(self, *arguments):
        result = relay_docs(*arguments)
        self.assertEqual((result.exit_code, result.stdout), (2, ""), arguments)
        return result.stderr

    def test_default_is_the_one_page(self):
        self.assert_prints(DOCS / "getting-started/one-page.md")

    def test_page_is_found_as_messages_and_links_name_it(self):
        for name in (
            "guides/plugins",
            "docs/guides/plugins.md",
            "docs/guides/plugins.md.",
            "docs/guides/plugins.md#hooks",
            "../guides/plugins.md",
            "plugins.md",
        ):
            self.assert_prints(DOCS / "guides/plugins.md", name)

    def test_index_and_changelog_are_pages(self):
        self.assert_prints(DOCS / "README.md", "README")
        self.assert_prints(ROOT / "CHANGELOG.md", "../../CHANGELOG.md")

    def test_misspelt_page_suggests_near_ones(self):
        self.assertIn("Did you mean guides/plugins", self.refusal("docs/guides/plugns.md"))
        self.assertIn("Did you mean guides/presence", self.refusal("presense"))
        self.assertIn("Did you mean CHANGELOG", self.refusal("changelog"))

    def test_name_of_several_pages_suggests_each(self):
        self.assertIn("Did you mean guides/queues or reference/queues?", self.refusal("queues"))

    def test_unknown_page_points_to_the_index(self):
        self.assertIn("no page 'xyzzy'. `relay docs README` lists", self.refusal("xyzzy"))

    def test_other_files_are_not_read(self):
        notes = Path(self.mktemp() + ".md").resolve()
        notes.write_text("private")
        for name in (str(notes), "../pyproject.toml", "../SECURITY.md", "examples/relay.yaml", "guides", ""):
            self.assertIn("has no page", self.refusal(name))

    def test_installation_without_the_manual_says_so(self):
        self.patch(manual, "PACKAGE", Path(self.mktemp(), "relay"))

        result = relay_docs()

        self.assertEqual(result.exit_code, 1)
        self.assertIn("built without its manual", result.stderr)
