"""Updates the manual's figures. Each script replaces its own part, between two HTML comments.

A part holds only figures and the conditions under which they were measured. Targets are printed to the terminal.
"""

from __future__ import annotations

import os
import platform
import sys
import sysconfig
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path

from relay.test.support.paths import CHECKOUT

DOCS = CHECKOUT / "docs"
PAGE = DOCS / "internals/benchmarks.md"
WIDTH = 120


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    lines = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    return "\n".join([*lines, *("| " + " | ".join(row) + " |" for row in rows)])


def paragraph(text: str) -> str:
    """Wrap text to the page's width."""
    return textwrap.fill(text, WIDTH, break_long_words=False, break_on_hyphens=False)


def write(part: str, *blocks: str, page: Path = PAGE) -> None:
    """Replace the text between the two comments that mark ``part``."""
    before, _, after = _split(part, page)
    page.write_text("\n".join([before, "\n\n".join(blocks), after]), "utf-8")


def _split(part: str, page: Path) -> tuple[str, str, str]:
    begin, end = f"<!-- {part} -->", f"<!-- end of {part} -->"
    before, _, rest = page.read_text("utf-8").partition(begin)
    text, found, after = rest.partition(end)
    if not found:
        raise SystemExit(f"{page} has no place for these figures; add the lines {begin} and {end}")
    return before + begin, text, end + after


def machine() -> str:
    """Describe the CPU, the number of cores, the kernel and the Python build."""
    model = "?"
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            model = line.partition(":")[2].strip()
            break
    return f"{os.cpu_count()} cores, {model}, Linux {platform.release()}, {describe_interpreter()}"


def describe_interpreter() -> str:
    """Describe this interpreter's version and build. Profile-guided optimisation makes one about a fifth faster."""
    if Path(sys.executable).resolve().parent == Path("/usr/bin"):
        build = f"{platform.freedesktop_os_release().get('NAME', 'the system')}'s build"
    elif "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        build = "built with --enable-optimizations"
    else:
        build = "built without --enable-optimizations"
    return f"Python {platform.python_version()} ({build})"


def busy_share() -> tuple[int, int]:
    """Return the busy ticks and the total ticks of all cores since boot."""
    ticks = [int(each) for each in Path("/proc/stat").read_text().splitlines()[0].split()[1:]]
    return sum(ticks) - ticks[3] - ticks[4], sum(ticks)
