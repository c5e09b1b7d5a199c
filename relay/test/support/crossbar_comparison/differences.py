"""Finds where two transcripts differ, and checks that against the table in the manual."""

import json
import tomllib
from fnmatch import fnmatchcase
from typing import NamedTuple

from relay.test.support.paths import DATA, DOCS

TABLE = DOCS / "reference" / "crossbar-differences.md"
PATTERNS = DATA / "crossbar_differences.toml"
"""For each case in the table, the parts of the transcript that may differ."""
RECORDING = DATA / "crossbar_transcript.json"
"""Crossbar's transcript, for the tests that run without it."""
ABSENT = "<absent>"


class Difference(NamedTuple):
    path: str
    crossbar: object
    relay: object

    def __str__(self):
        return f"{self.path}: Crossbar {json.dumps(self.crossbar)}, relay {json.dumps(self.relay)}"


def find_differences(crossbar, relay, path=""):
    """Yield each smallest part in which two values differ."""
    if isinstance(crossbar, list) and isinstance(relay, list) and len(crossbar) == len(relay):
        crossbar, relay = dict(enumerate(crossbar)), dict(enumerate(relay))
    if isinstance(crossbar, dict) and isinstance(relay, dict):
        for key in crossbar | relay:
            yield from find_differences(crossbar.get(key, ABSENT), relay.get(key, ABSENT), f"{path}/{key}")
    elif crossbar != relay or type(crossbar) is not type(relay):
        yield Difference(path.removeprefix("/"), crossbar, relay)


def listed_patterns():
    """Return the patterns of the cases that the manual lists and does not mark as untested.

    Raises:
        KeyError: If such a case is missing from ``PATTERNS``.
    """
    rows = [line for line in TABLE.read_text("utf-8").splitlines() if line.startswith("| ")]
    cases = [row.split("|")[1].strip() for row in rows]
    tested_cases = [case for case in cases if case != "Case" and not case.endswith("†")]
    patterns = tomllib.loads(PATTERNS.read_text("utf-8"))
    return [pattern for case in tested_cases for pattern in patterns[case]]


def find_problems(crossbar, relay, patterns):
    """Describe each difference that no pattern covers, and each pattern that covers no difference."""
    differences = list(find_differences(crossbar, relay))
    unlisted = [each for each in differences if not any(fnmatchcase(each.path, pattern) for pattern in patterns)]
    unused = [pattern for pattern in patterns if not any(fnmatchcase(each.path, pattern) for each in differences)]
    return [f"not listed: {each}" for each in unlisted] + [f"listed, but not found: {each}" for each in unused]


def disagreements_with_recording(transcript):
    return find_problems(read_recording(), transcript, listed_patterns())


def read_recording():
    return json.loads(RECORDING.read_text())


def write_recording(transcript):
    lines = [f"{json.dumps(case)}: {json.dumps(value, sort_keys=True)}" for case, value in transcript.items()]
    RECORDING.write_text("{\n" + ",\n".join(lines) + "\n}\n")
