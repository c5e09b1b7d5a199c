"""Checks that the manual describes today's product: only the page on upgrading names earlier releases."""

import re
import tomllib

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.doc_samples import pages
from relay.test.support.paths import DOCS, ROOT
from relay.test.support.requirements import require

CODE = re.compile(r"^```.*?^```|^    \S[^\n]*|`[^`\n]*`", re.MULTILINE | re.DOTALL)
RELEASE = re.compile(
    r"\b(?:versions?|releases?|relay|runs?|running|in|of|from|before|since|until|than)\s+(?P<number>\d\.\d\d?)"
    # A duration, a size or the start of a range is not a release.
    r"(?!\.?\d|\s*(?:[mµ]?s|seconds|[kKMG]i?B|cores?|to)\b|\s*%)",
    re.IGNORECASE,
)


def major_and_minor(version):
    return tuple(int(part) for part in version.split(".")[:2])


def earlier_releases(page, version):
    """Return the phrases in the prose of ``page`` that name a release before ``version``."""
    prose = CODE.sub("", page)
    current = major_and_minor(version)
    return [found[0] for found in RELEASE.finditer(prose) if (0, 0) < major_and_minor(found["number"]) < current]


class EarlierReleaseTests(SynchronousTestCase):
    def test_only_the_upgrade_page_names_earlier_releases(self):
        require("checkout")
        version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
        mentions = [
            f"{page.relative_to(ROOT)}: {phrase}"
            for page in (ROOT / "README.md", *pages())
            if page != DOCS / "deployment/upgrading.md"
            for phrase in earlier_releases(page.read_text("utf-8"), version)
        ]
        self.assertEqual(mentions, [], "move these remarks to the changelog, or to docs/deployment/upgrading.md")

    def test_earlier_releases_are_found(self):
        page = "Version 0.4 lacks it. Nodes that run\n0.3 ignore it, as do clients older than 0.5."
        self.assertEqual(earlier_releases(page, "0.6.0"), ["Version 0.4", "run\n0.3", "than 0.5"])

    def test_releases_of_an_earlier_major_version_are_found(self):
        page = "It came in 0.7, and changed in 1.0."
        self.assertEqual(earlier_releases(page, "1.0.0"), ["in 0.7"])
        self.assertEqual(earlier_releases(page, "1.1.0"), ["in 0.7", "in 1.0"])

    def test_current_release_may_be_named(self):
        self.assertEqual(earlier_releases("relay is at version 0.6.", "0.6.0"), [])

    def test_measurements_and_code_are_not_releases(self):
        page = "It waits more than 0.2 s, or from 0.1 to 10 s.\n\n    campaign --release 0.5\n\nPass `--release 0.4`."
        self.assertEqual(earlier_releases(page, "0.6.0"), [])
