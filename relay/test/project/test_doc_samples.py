"""Checks the samples in the documentation.

Those of the README and clients.md run unchanged, the browser samples pass ``tsc --strict``, and every name that a
sample uses is defined or imported in it.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs
from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.admin.test_console import TYPESCRIPT
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.node_process import NodeProcess

BROWSER: Final = ROOT / "relay" / "client" / "browser"
STRICT: Final = (
    "--strict", "--noEmit", "--target", "es2022", "--module", "es2022", "--moduleResolution", "bundler",
    "--lib", "es2023,dom,dom.iterable",
)  # fmt: skip
_SAMPLE: Final = re.compile(r"^```(python|js|sh)\n(.*?)^```", re.MULTILINE | re.DOTALL)
PROGRAMS: Final = {
    "asyncio.run(main())": ("room.1 ann {'text': 'hello'}", "job 7"),
    "react(lambda reactor": ("HELLO",),
}
"""What a sample of clients.md prints, by what it has in it; each prints one of the lines."""
PAGES: Final = {
    "onPush": ["1 here", "room.1", "a note: see you", "3"],
    "Queues": ["task 7", "1 at work"],
}


@attrs.frozen
class Sample:
    """One block of code; ``place``: file and line."""

    place: str
    language: str
    code: str


def samples(*pages: Path) -> Iterator[Sample]:
    """All of these pages."""
    for page in pages:
        text = page.read_text("utf-8")
        for found in _SAMPLE.finditer(text):
            line = text.count("\n", 0, found.start()) + 1
            yield Sample(f"{page.name}:{line}", found[1], found[2])


def with_ports(code: str, node: NodeProcess) -> str:
    """Replace the default ports in ``code`` with those of ``node``."""
    return code.replace(":8000", f":{node.stream}").replace(":8080", f":{node.web}")


class SampleCase(SynchronousTestCase):
    """Needs the documentation, which an installed package has not."""

    def setUp(self) -> None:
        require("docs")
        self.all = list(samples(ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))))

    def of(self, language: str, page: str = "") -> list[Sample]:
        """The samples in a language, of one page or all."""
        found = [each for each in self.all if each.language == language and each.place.startswith(page)]
        self.assertGreater(len(found), 1)
        return found


class WordTests(SampleCase):
    """What can be seen without running them."""

    def test_python_names(self) -> None:
        """Every name is built in, defined or imported."""
        with tempfile.TemporaryDirectory() as folder:
            for sample in self.of("python"):
                (Path(folder) / f"{sample.place.replace(':', '_')}.py").write_text(sample.code)
            command = [sys.executable, "-m", "ruff", "check", "--isolated", "--no-cache", "--select=E9,F821", folder]
            found = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(found.returncode, 0, found.stdout + found.stderr)

    def test_python_imports(self) -> None:
        """What is imported of relay is there, in lines within a sentence, too."""
        pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
        text = "\n".join(each.read_text("utf-8") for each in pages)
        lines = sorted(set(re.findall(r"from relay\.[\w.]+ import [\w, ]*\w", text)))
        self.assertGreater(len(lines), 5)
        subprocess.run([sys.executable, "-c", "\n".join(lines)], check=True, capture_output=True)

    def test_links(self) -> None:
        """Links in the introductory pages lead to files and headings that exist."""
        for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md", "docs/getting-started/quickstart.md"):
            page = ROOT / name
            for path, anchor in re.findall(r"\]\(([^)#:]+)(?:#([^)]+))?\)", page.read_text("utf-8")):
                target = page.parent / path
                self.assertTrue(target.is_file(), (name, path))
                if anchor:
                    headings = re.findall(r"^#+ (.*)", target.read_text("utf-8").lower(), re.MULTILINE)
                    self.assertIn(anchor, [re.sub(r"[^\w -]", "", each).replace(" ", "-") for each in headings], name)

    def test_plugins(self) -> None:
        """The modules of handlers.md can be imported."""
        for sample in self.of("python", "plugins.md"):
            exec(compile(sample.code, sample.place, "exec"), {"__name__": "sample"})

    def test_types(self) -> None:
        """``relay.d.ts`` and its like take the browser's samples, under TypeScript's strict rules."""
        require("npm")
        compiler = npm.packages(TYPESCRIPT) / "typescript" / "bin" / "tsc"
        with tempfile.TemporaryDirectory() as folder:
            for types in BROWSER.glob("*.d.ts"):
                (Path(folder) / types.name).write_text(types.read_text("utf-8"))
            for sample in self.of("js"):
                if re.search(r'from "(?!/relay)', sample.code):
                    continue  # a client that others make
                code = sample.code.replace('from "/relay', 'from "./relay')
                (Path(folder) / f"{sample.place.replace(':', '_').replace('.md', '')}.ts").write_text(code)
            command = ["node", str(compiler), *STRICT, *map(str, sorted(Path(folder).glob("*.ts")))]
            found = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(found.stdout + found.stderr, "")


class ReadmeTests(SampleCase):
    """Runs the README's samples against a node that has no configuration file, as a new user's does."""

    def setUp(self) -> None:
        super().setUp()
        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        ports = [f"--port=web={self.node.web}", f"--port=stream={self.node.stream}"]
        self.node.inside = lambda command: [*(each for each in command if not each.startswith("--config=")), *ports]
        self.node.start()

    def output(self, language: str, program: str) -> list[str]:
        """Run the README's only sample in ``language`` with ``program -c``, and return the lines that it prints."""
        (sample,) = (each for each in samples(ROOT / "README.md") if each.language == language)
        command = [program, "-c", with_ports(sample.code, self.node)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout.splitlines()

    def test_shell(self) -> None:
        """The first example reads back the message that it publishes."""
        require("curl")
        published, read = map(json.loads, self.output("sh", "sh"))
        events = [(event["offset"], event["body"]) for event in read["events"]]
        self.assertEqual(events, [(published["offset"], {"text": "hello"})])

    def test_python(self) -> None:
        """The program prints what its comments say."""
        self.assertEqual(self.output("python", sys.executable), ["room.1 {'text': 'hello'}", "6"])


class RunTests(SampleCase):
    """Runs samples against a node, changing only the port numbers."""

    def setUp(self) -> None:
        super().setUp()
        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        self.node.start()

    def test_python(self) -> None:
        """Each program ends by itself, and prints what it promises."""
        for sample in self.of("python", "clients.md"):
            code = with_ports(sample.code, self.node)
            done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=False)
            self.assertEqual((done.returncode, done.stderr), (0, ""), sample.place)
            wanted = next(lines for part, lines in PROGRAMS.items() if part in code)
            self.assertIn(done.stdout.strip(), wanted, sample.place)

    def test_browser(self) -> None:
        """Each module, on a page of the node."""
        require("chromium")
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.execute_cdp_cmd("Page.setBypassCSP", {"enabled": True})  # the page itself allows no such scripts
        for sample in self.of("js", "clients.md"):
            tab.driver.get(self.node.page)
            tab.driver.execute_script(
                "window.said = []; window.onerror = (error) => said.push(String(error));"
                "console.log = (...words) => said.push(words.map((each) => each?.text ?? each).join(' '));"
                "const made = document.createElement('script'); made.type = 'module'; made.textContent = arguments[0];"
                "document.head.append(made);", sample.code,
            )  # fmt: skip
            wanted = next(lines for part, lines in PAGES.items() if part in sample.code)

            def said() -> list[str]:
                return list(tab.driver.execute_script("return window.said"))

            tab.wait(lambda wanted=wanted: len(said()) >= len(wanted))  # type: ignore[misc]  # a default binds it
            for line in wanted:
                self.assertTrue(any(each.startswith(line) for each in said()), (sample.place, line, said()))
