"""Checks the samples in the documentation.

Samples marked ``<!-- run -->`` run against a real node (``support/doc_samples.py`` explains the markers). There is one
test for each page and language: ``bin/test test_doc_samples.PythonTests.test_guides_rpc``, and likewise
``BrowserTests`` and ``ShellTests``. All other samples are checked without running them.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar, Final

from selenium.common.exceptions import TimeoutException
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.doc_samples import DOCS, Sample, Setup, node_for, pages, samples, with_ports
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.node_process import NodeProcess, inherited

BROWSER: Final = ROOT / "relay" / "client" / "browser"
STRICT: Final = (
    "--strict",
    "--noEmit",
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
SAMPLE_S: Final = 60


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


class PageCase(SynchronousTestCase):
    """Gives each subclass a test for every page that has runnable samples in its ``language``.

    The samples of a test run in order, and share a node as long as the page does not change the setup. Tests do not
    share nodes, because histories, queues and sessions left by one page would change the output of another.
    """

    language: ClassVar[str]

    def __init_subclass__(cls) -> None:
        for page in pages():
            if re.search(rf"^<!-- run -->\n+```{cls.language}$", page.read_text("utf-8"), re.MULTILINE):
                setattr(cls, f"test_{identifier(str(page.relative_to(DOCS)))}", cls._test_for(page))

    @staticmethod
    def _test_for(page: Path) -> Callable[[PageCase], None]:
        def test(self: PageCase) -> None:
            """The page's samples end without an error, and print what the page says."""
            nodes: dict[Setup, NodeProcess] = {}
            for sample in samples(page):
                if sample.runs and sample.language == self.language:
                    if sample.setup not in nodes:
                        node = nodes[sample.setup] = node_for(sample.setup)
                        self.addCleanup(node.close)
                        node.start()
                    self.check(sample, nodes[sample.setup])

        return test

    def check(self, sample: Sample, node: NodeProcess) -> None:
        """Run ``sample`` against ``node``, and compare its output with the page."""
        raise NotImplementedError

    def missing(self, sample: Sample, node: NodeProcess, output: str) -> list[str]:
        """Return the lines that the page promises and ``output`` lacks."""
        return [line for line in sample.output if with_ports(line, node).strip() not in output]

    def check_program(self, program: list[str], sample: Sample, node: NodeProcess) -> str:
        """Check a sample that is the last argument of ``program``, and return its standard error."""
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        environment = inherited() | node.environment | {"PATH": path, "RELAY_URL": node.tcp}
        # Files instead of pipes: a background job that the sample leaves behind would keep a pipe open.
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            process = subprocess.Popen(
                [*program, with_ports(sample.code, node)],
                cwd=node.folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(SAMPLE_S)
            status = process.returncode
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            stdout.seek(0)
            stderr.seek(0)
            output = stdout.read()
            errors = stderr.read()
        report = f"{sample.place} {'did not end' if status is None else 'ended'}, and printed:\n{output}{errors}"
        self.assertEqual((status, self.missing(sample, node, output + errors)), (0, []), report)
        return errors


class PythonTests(PageCase):
    """Runs the Python samples, which must not log any error either."""

    language = "python"

    def check(self, sample: Sample, node: NodeProcess) -> None:
        self.assertEqual(self.check_program([sys.executable, "-c"], sample, node), "", sample.place)


class ShellTests(PageCase):
    """Runs the shell samples with ``sh -e`` in the node's directory, with ``relay`` on the path."""

    language = "sh"

    def check(self, sample: Sample, node: NodeProcess) -> None:
        if "curl" in sample.code:
            require("curl")
        self.check_program(["sh", "-ec"], sample, node)


class BrowserTests(PageCase):
    """Runs each JavaScript sample as a module in a freshly loaded page of the node."""

    language = "js"

    def setUp(self) -> None:
        self.tab = browsers.Tab()
        self.addCleanup(self.tab.close)
        # The node's page forbids inline scripts.
        self.tab.driver.execute_cdp_cmd("Page.setBypassCSP", {"enabled": True})

    def check(self, sample: Sample, node: NodeProcess) -> None:
        driver = self.tab.driver
        driver.get(node.page)
        driver.execute_script(browsers.IMPORT_MODULE, with_ports(sample.code, node))

        def problems() -> list[str]:
            ended, lines = driver.execute_script("return [window.ended, window.lines]")
            missing = self.missing(sample, node, "\n".join(lines))
            return [] if ended and not missing else [f"ended: {bool(ended)}", f"missing: {missing}", *lines]

        def failure() -> str | None:
            return driver.execute_script("return window.failure")

        with contextlib.suppress(TimeoutException):
            self.tab.wait(lambda: bool(failure()) or not problems())
        self.assertEqual((failure(), problems()), (None, []), sample.place)
