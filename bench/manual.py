"""Writes the results of ``bench/compare`` into the manual, from the JSON files of one or several runs."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs
import figures
import production
import report
from figures import Figure

from relay.errors import ConfigError

PAGES = {
    "frameworks": "internals/benchmarks.md",
    "site": "internals/benchmarks.md",
    "games": "internals/benchmarks.md",
    "tunnels": "internals/benchmarks.md",
    "production": "internals/benchmarks.md",
    "deployments": "deployment/scaling.md",
}
"""The page for each group that has its own part of the manual. All other groups are a part of "production"."""
README_ROWS = {
    "say-crossbar": "A chat message over WAMP, which a Python handler checks and publishes | Crossbar.io",
    "call-pydantic-fastapi": "A call to a Python handler that uses pydantic and asyncio | FastAPI",
    "jobs-celery": "Jobs that are each flushed to disk, counting the producer and the worker | Celery on Redis",
    "pairs": "Messages from one client to another, 50 at a time | nats-server",
    "http-1": "A back end publishes to users over HTTP | Centrifugo",
    "mqtt-persistent-qos1": "MQTT with QoS 1 to persistent sessions, which only relay flushes to disk | Mosquitto",
}
"""The first two cells of each row in the README's table."""


@attrs.frozen
class _Result:
    """The figures of one row, and the run that has measured them."""

    figures: list[Figure]
    run: dict[str, Any]


def update(paths: Sequence[Path], docs: Path = report.DOCS) -> list[str]:
    """Replace the tables for which the files have any row, and return the names of the rows that they lack.

    The machine and the versions are replaced together with the largest part, "production". If several files have a
    row, the last one counts. Raises ``ConfigError``.
    """
    by_row = _read_results(paths)
    by_part: defaultdict[str, list[_Result]] = defaultdict(list)
    for group, rows in production.GROUPS.items():
        part = group if group in PAGES else "production"
        by_part[part] += [by_row[row.name] for row in rows if row.name in by_row]

    for part, results in by_part.items():
        if not results:
            continue
        page = docs / PAGES[part]
        command = _command(part, results)
        if part == "production":
            report.write("conditions", _conditions(list(by_row.values())), page=page)
            blocks = [command, *figures.for_manual([figure for result in results for figure in result.figures])]
        else:
            create_table = figures.deployment_table if part == "deployments" else figures.peer_table
            blocks = [create_table([result.figures[0] for result in results]), command]
        report.write(part, *blocks, page=page)
    return [name for name in production.ROWS if name not in by_row]


def update_readme(paths: Sequence[Path], readme: Path = report.DOCS.parent / "README.md") -> None:
    """Replace those ratios in the README's table that the files have. Raises ``ConfigError``."""
    by_row = _read_results(paths)
    text = readme.read_text("utf-8")
    for name in README_ROWS.keys() & by_row.keys():
        cells = f"| {README_ROWS[name]} | "
        ratio = figures.ratio_with_range(by_row[name].figures[0])
        text, count = re.subn(rf"{re.escape(cells)}[^|]+", f"{cells}{ratio} ", text)
        if not count:
            raise ConfigError(f"{readme} has no row that begins with {cells!r}; update README_ROWS in bench/manual.py")
    readme.write_text(text, "utf-8")


def _read_results(paths: Sequence[Path]) -> dict[str, _Result]:
    by_row: dict[str, _Result] = {}
    runs = [_read_run(path) for path in paths]
    for run in runs:
        found: dict[str, _Result] = {}
        for fields in run["rows"]:
            found.setdefault(fields["row"], _Result([], run)).figures.append(Figure.from_json(fields))
        by_row |= found
    if len({run["machine"] for run in runs}) > 1:
        raise ConfigError("the files come from different machines or Python builds; leave some out")
    return by_row


def _read_run(path: Path) -> dict[str, Any]:
    try:
        run = json.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {path}: {error}; give a file that --json has written") from None
    if not run.get("is_for_manual"):
        raise ConfigError(f"{path} does not compare relay, compiled, with its peers; leave it out")
    return run


def _command(part: str, results: Sequence[_Result]) -> str:
    command = "bench/compare" if part == "production" else f"bench/compare --only {part}"
    rounds = " or ".join(map(str, sorted({result.run["rounds"] for result in results})))
    return f"`{command}`, with `--rounds` {rounds}."


def _conditions(results: Sequence[_Result]) -> str:
    runs = [result.run for result in results]
    versions = "; ".join(sorted({version for run in runs for version in run["versions"]}))
    return report.paragraph(f"{runs[0]['machine']}. Versions: {versions}.")
