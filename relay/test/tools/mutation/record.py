"""Keeps a sample of mutants and their verdicts between runs, and reports on them."""

import json
import textwrap
from dataclasses import asdict

from relay.test.tools.mutation.mutants import CONDITION, STATEMENT, Mutant

KILLED = "killed"
SURVIVED = "survived"
NOT_REACHED = "not reached"
TIMED_OUT = "timed out"
REMOVED = "removed"
"""The mutated code no longer exists."""


def load_sample(path):
    return [Mutant(**fields) for fields in json.loads(path.read_text("utf-8"))]


def save_sample(path, sample):
    """Replace the file in one step, so that an interrupted run keeps its verdicts."""
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_suffix(".new")
    draft.write_text(json.dumps([asdict(mutant) for mutant in sample], indent=1), "utf-8")
    draft.replace(path)


def follow_edits(sample, population):
    """Update the survivors' line numbers, and mark those whose code is gone."""
    lines = {mutant.id: mutant.line for mutant in population}
    for mutant in find_survivors(sample):
        if mutant.id in lines:
            mutant.line = lines[mutant.id]
        else:
            mutant.verdict = REMOVED


def update_verdict(mutant, verdict):
    """Record a verdict, unless these tests did not reach a mutant that earlier ones did."""
    if verdict != NOT_REACHED or mutant.verdict not in (SURVIVED, TIMED_OUT):
        mutant.verdict = verdict


def find_survivors(sample):
    return [mutant for mutant in sample if mutant.verdict not in (KILLED, REMOVED)]


def describe(mutant):
    code = textwrap.shorten(mutant.code, 100)
    return f"{mutant.path}:{mutant.line}: {mutant.verdict}\n    {mutant.operator}: {code}"


def summarize(sample):
    """Return the score as text. Removed mutants do not count."""
    scores = []
    for kind in (CONDITION, STATEMENT):
        verdicts = [mutant.verdict for mutant in sample if mutant.kind == kind and mutant.verdict != REMOVED]
        scores.append(f"{verdicts.count(KILLED)} of {len(verdicts)} {kind}s")
    return f"killed {' and '.join(scores)}"
