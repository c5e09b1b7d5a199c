"""Finds where two transcripts differ, and checks that against the table in the manual."""

import json
import re
from fnmatch import fnmatchcase
from typing import NamedTuple

from relay.test.support.paths import DATA, DOCS

TABLE = DOCS / "reference" / "crossbar-differences.md"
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
    """Return the patterns in the last column of the manual's table."""
    rows = [line for line in TABLE.read_text().splitlines() if line.startswith("|")]
    return [pattern for row in rows for pattern in re.findall(r"`([^`]+)`", row.split("|")[-2])]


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
