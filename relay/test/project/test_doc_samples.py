"""Checks the samples in the documentation.

Samples marked ``<!-- run -->`` run against a real node (``support/doc_samples.py`` explains the markers). There is one
test for each page and language: ``bin/test test_doc_samples.PythonTests.test_guides_rpc``, and likewise
``BrowserTests`` and ``ShellTests``. All other samples are checked without running them.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar, Final

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.doc_samples import DOCS, Sample, pages, samples
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require
from relay.test.support.sample_runners import BrowserCase, PythonCase, RunnerCase, ShellCase
from relay.test.support.servers import npm

BROWSER: Final = ROOT / "relay" / "client" / "browser"
STRICT: Final = (
    "--strict",
    "--noEmit",
    "--skipDefaultLibCheck",
    "--target",
    "es2022",
    "--module",
    "es2022",
    "--moduleResolution",
    "bundler",
    "--lib",
    "es2023,dom,dom.iterable",
    "--moduleDetection",
    "force",
)


def identifier(place: str) -> str:
    """Turn ``guides/key-value.md`` into ``guides_key_value``."""
    return re.sub(r"\W", "_", place.replace(".md", ""))


class SampleCase(SynchronousTestCase):
    """Loads the samples, and skips in an installed package, which has no documentation."""

    def setUp(self) -> None:
        require("checkout")
        self.all = [sample for page in (ROOT / "README.md", *pages()) for sample in samples(page)]

    def samples_in(self, language: str, page: str = "") -> list[Sample]:
        """Return the samples in ``language``, from one page or from all. Excerpts are left out: they are incomplete."""
        whole = [sample for sample in self.all if not sample.source]
        matching = [sample for sample in whole if sample.language == language and sample.place.startswith(page)]
        self.assertGreater(len(matching), 1)
        return matching


class WordTests(SampleCase):
    """Checks that need no node."""

    def test_python_samples_define_every_name(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            for sample in self.samples_in("python"):
                (Path(folder) / f"{identifier(sample.place)}.py").write_text(sample.code)
            command = [sys.executable, "-m", "ruff", "check", "--isolated", "--no-cache", "--select=E9,F821", folder]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_excerpts_are_in_their_examples(self) -> None:
        excerpts = [sample for sample in self.all if sample.source]
        self.assertNotEqual(excerpts, [])
        for sample in excerpts:
            source = "\n" + (DOCS / "examples" / sample.source).read_text("utf-8")
            variants = ("\n" + textwrap.indent(sample.code, " " * width) for width in range(0, 18, 2))
            self.assertTrue(any(variant in source for variant in variants), f"{sample.place} differs from its source")

    def test_documented_imports_exist(self) -> None:
        """Everything that a page imports from relay exists, even if the import is part of a sentence."""
        text = "\n".join(page.read_text("utf-8") for page in (ROOT / "README.md", *pages()))
        lines = sorted(set(re.findall(r"from relay\.[\w.]+ import [\w, ]*\w", text)))
        self.assertGreater(len(lines), 5)
        subprocess.run([sys.executable, "-c", "\n".join(lines)], check=True, capture_output=True)

    def test_links_resolve(self) -> None:
        """Links in the introductory pages lead to files and headings that exist."""
        for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md", "docs/getting-started/quickstart.md"):
            page = ROOT / name
            for path, anchor in re.findall(r"\]\(([^)#:]+)(?:#([^)]+))?\)", page.read_text("utf-8")):
                target = page.parent / path
                self.assertTrue(target.is_file(), (name, path))
                if anchor:
                    headings = re.findall(r"^#+ (.*)", target.read_text("utf-8").lower(), re.MULTILINE)
                    self.assertIn(
                        anchor, [re.sub(r"[^\w -]", "", heading).replace(" ", "-") for heading in headings], name
                    )

    def test_plugin_samples_import(self) -> None:
        for sample in self.samples_in("python", "guides/plugins.md"):
            if not sample.runs:
                exec(compile(sample.code, sample.place, "exec"), {"__name__": "sample"})

    def test_browser_samples_type_check(self) -> None:
        """The browser samples pass ``tsc --strict`` with relay's type declarations."""
        require("npm")
        compiler = npm.packages(npm.TYPESCRIPT) / "typescript" / "bin" / "tsc"
        with tempfile.TemporaryDirectory() as folder:
            for types in BROWSER.glob("*.d.ts"):
                if not types.name.startswith("relay-react"):  # needs React's types; test_npm_package compiles it
                    (Path(folder) / types.name).write_text(types.read_text("utf-8"))
            for sample in self.samples_in("js"):
                code = re.sub(r'from "(https?://[^/"]+)?/relay', 'from "./relay', sample.code)
                if re.search(r'from "(?!\./relay)|\bautobahn\.', code):
                    continue  # uses a third-party client
                (Path(folder) / f"{identifier(sample.place)}.ts").write_text(code)
            command = ["node", str(compiler), *STRICT, *map(str, sorted(Path(folder).glob("*.ts")))]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)


class PageTests:
    """Gives each subclass a test for every page that has runnable samples in its ``language``."""

    language: ClassVar[str]

    def __init_subclass__(cls) -> None:
        for page in pages():
            if re.search(rf"^<!-- run -->\n+```{cls.language}$", page.read_text("utf-8"), re.MULTILINE):
                setattr(cls, f"test_{identifier(str(page.relative_to(DOCS)))}", cls._test_for(page))

    @staticmethod
    def _test_for(page: Path) -> Callable[[RunnerCase], None]:
        def test(self: RunnerCase) -> None:
            """The page's samples end without an error, and print what the page says."""
            self.check_page(page)

        return test


class PythonTests(PageTests, PythonCase):
    pass


class ShellTests(PageTests, ShellCase):
    pass


class BrowserTests(PageTests, BrowserCase):
    pass
