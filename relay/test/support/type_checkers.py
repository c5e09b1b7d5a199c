"""Runs mypy and pyright on the manual's samples as a user would: in strict mode, and without plugins."""

import ast
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

from relay.test.support.doc_samples import DOCS, pages, samples
from relay.test.support.paths import ROOT, TESTS
from relay.test.support.servers import npm

TIMEOUT_S = 600
USAGE = TESTS / "data" / "typed_usage.txt"
"""A program with correct and wrong uses of the API. The latter are marked."""
ZOPE_USAGE = TESTS / "data" / "zope_usage.txt"
"""The same for a project that uses the plugin mypy-zope."""
LIBRARIES_OF_SAMPLES = ("asyncpg", "fastapi", "httpx", "pydantic")
ASYNCPG_STUB = "from typing import Any\n\ndef create_pool(dsn: str) -> Any: ...\n"
"""asyncpg has no annotations, so strict mode rejects any use of it without a stub."""
STUBS_OF_THE_READER = {
    "shop/__init__.pyi": "",
    "shop/ranks.pyi": "def rank_of(user: str) -> int: ...\n",
    "shop/results.pyi": "def insert_result(match: str, outcome: str, winner: str | None) -> None: ...\n",
}
"""The modules that samples import, and leave for the reader to write."""
REFERENCE_WITH_PROGRAMS = ("plugin-behavior.md",)
"""The other reference pages show only signatures and fragments."""


def has_annotations(code):
    nodes = ast.walk(ast.parse(code))
    return any(getattr(node, "annotation", None) or getattr(node, "returns", None) for node in nodes)


def copy_samples(project):
    """Write the Python samples and examples into one directory, and return the names of those with annotations."""
    for page in (ROOT / "README.md", *pages()):
        if page.parent.name != "reference" or page.name in REFERENCE_WITH_PROGRAMS:
            for sample in samples(page):
                if sample.language == "python" and not sample.source and has_annotations(sample.code):
                    name = re.sub(r"\W", "_", sample.place.replace(".md", ""))
                    (project / f"{name}.py").write_text(sample.code, "utf-8")
                    _copy_imported_files(sample, project)
    for name, stub in STUBS_OF_THE_READER.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(stub, "utf-8")

    # Each example runs in its own directory, so that directory is where its imports start.
    for file in (DOCS / "examples").rglob("*.py"):
        parts = file.relative_to(DOCS / "examples").parts
        if not {".venv", "node_modules"}.intersection(parts):
            copy = project.joinpath(*(parts[1:] or parts))
            assert not copy.exists(), f"two examples have a file {copy.name}"
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)

    annotated = (file for file in project.rglob("*.py") if has_annotations(file.read_text("utf-8")))
    return sorted(file.relative_to(project).as_posix() for file in annotated)


def _copy_imported_files(sample, project):
    """Write those of the page's earlier files from which the sample imports."""
    for name, content in sample.setup.files:
        if f"from {name.removesuffix('.py')} import " in sample.code:
            (project / name).write_text(content, "utf-8")


def marked_mistakes(program):
    """Return the numbers of the lines that a checker must report."""
    lines = program.read_text("utf-8").splitlines()
    return {number for number, line in enumerate(lines, 1) if "# Wrong" in line}


def mypy_errors(project, names, python, config_file=""):
    """Check files with the packages that ``python`` has, and return ``(file, line, message)`` for each error."""
    options = [
        "--strict",
        f"--config-file={config_file}",
        "--follow-imports=silent",
        "--explicit-package-bases",
        "--output=json",
    ]
    lines = _run(
        [sys.executable, "-m", "mypy", *options, f"--python-executable={python}", *names], project
    ).splitlines()
    findings = [json.loads(line) for line in lines if line]
    return [(each["file"], each["line"], each["message"]) for each in findings if each["severity"] == "error"]


def pyright_errors(project, names, python):
    """Like ``mypy_errors``."""
    (project / "pyrightconfig.json").write_text(json.dumps({"typeCheckingMode": "strict", "include": names}))
    pyright = npm.packages(npm.PYRIGHT) / ".bin" / "pyright"
    report = json.loads(_run([pyright, "--outputjson", f"--pythonpath={python}"], project))
    assert report["summary"]["filesAnalyzed"] == len(names), report["summary"]
    return [
        (
            Path(each["file"]).relative_to(project.resolve()).as_posix(),
            each["range"]["start"]["line"] + 1,
            each["message"],
        )
        for each in report["generalDiagnostics"]
        if each["severity"] == "error"
    ]


def _run(command, project):
    result = subprocess.run(command, cwd=project, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode in (0, 1) and not result.stderr, result.stdout + result.stderr
    return result.stdout
