"""Divides test modules into shards and batches, using the times in ``durations.tsv``.

Each shard runs on a machine of its own, and each batch in a process of its own. Slow modules run alone and start
first, so that the run does not end with one busy process. Fast modules share a process, because starting one takes a
few seconds.

``bin/test --record`` updates the file. It is committed so that a fresh clone is scheduled well too, and so that the
same modules share a process on every machine. A stale entry only costs time.
"""

from pathlib import Path

from relay.test.tools.discovery import find_test_files, split_name
from relay.test.tools.suites import WEEKLY_PARTS, weekly_part_of

DURATIONS = Path(__file__).with_name("durations.tsv")
HEADER = "module\twall_s\tcpu_s"
IMPORT_S = 0.1
UNKNOWN_UNIT_S = 1.0
UNKNOWN_S = 20.0
BATCH_S_MIN = 15.0
BATCH_S_MAX = 300.0


def load_durations(path=DURATIONS):
    """Return ``[wall seconds, CPU seconds]`` by the stem of the test file, or by the entry of ``WEEKLY_PARTS``."""
    rows = [line.split("\t") for line in path.read_text("utf-8").splitlines()[1:]]
    return {stem: [float(wall), float(cpu)] for stem, wall, cpu in rows}


def save_durations(times, path=DURATIONS):
    """Merge ``times`` into the file, and drop the entries of test files and weekly parts that no longer exist."""
    merged = load_durations(path) | times
    existing = {each.stem for each in find_test_files()} | WEEKLY_PARTS
    rows = [f"{name}\t{merged[name][0]:.1f}\t{merged[name][1]:.1f}" for name in sorted(merged.keys() & existing)]
    path.write_text("\n".join([HEADER, *rows, ""]), "utf-8")


def estimate(name, durations):
    """Return how many seconds a test module or a weekly part is expected to take."""
    default = UNKNOWN_UNIT_S if name.startswith("relay.test.unit.") else UNKNOWN_S
    return IMPORT_S + durations.get(weekly_part_of(name) or split_name(name)[0], [default])[0]


def make_shards(seconds, count):
    """Divide names into ``count`` lists that take about equally long. The order of ``seconds`` does not matter."""
    shards = [[] for _ in range(count)]
    totals = [0.0] * count
    for name in _slowest_first(seconds):
        shortest = totals.index(min(totals))
        shards[shortest].append(name)
        totals[shortest] += seconds[name]
    return shards


def _slowest_first(seconds):
    return sorted(seconds, key=lambda name: (-seconds[name], name))


def make_batches(seconds, jobs, kind_of=lambda name: None):
    """Divide names into batches, in the order in which they should start.

    Batches shrink as less work remains, so that all ``jobs`` processes finish at about the same time.

    Args:
        seconds: The expected duration of each name.
        kind_of: Names share a batch only if this function returns the same for them.
    """
    remaining = sum(seconds.values())
    batches, open_batches, room = [], {}, {}
    for name in _slowest_first(seconds):
        kind = kind_of(name)
        if kind not in open_batches or seconds[name] > room[kind]:
            open_batches[kind] = []
            batches.append(open_batches[kind])
            room[kind] = min(max(remaining / (2 * jobs), BATCH_S_MIN), BATCH_S_MAX)
        open_batches[kind].append(name)
        room[kind] -= seconds[name]
        remaining -= seconds[name]
    return batches
