"""Mutants of replicated histories, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "behind-a-gap-is-done",
        "cluster.slots.proposer",
        "        if entry.taken:\n",
        "        if entry.taken or command.number in self._sent:\n",
    ),
    (
        "gap-not-proposed-again",
        "cluster.slots.proposer",
        "self._proposal_lost(sent)  # an earlier command is missing",
        "pass",
    ),
    (
        "unknown-forgotten",
        "cluster.slots.proposer",
        'sent.unknown = sent.unknown or error.outcome == "unknown"',
        'sent.unknown = error.outcome == "unknown"',
    ),
    (
        "under-way-is-not-done",
        "cluster.slots.proposer",
        "unsure = unknown or each.unknown or each.in_flight",
        "unsure = unknown or each.unknown",
    ),
    (
        "unknown-is-not-done",
        "cluster.slots.proposer",
        "unsure = unknown or each.unknown or each.in_flight",
        "unsure = unknown or each.in_flight",
    ),
    ("life-goes-on", "cluster.slots.proposer", "self._incarnation, self._last = self._new_incarnation(), 0", "pass"),
    (
        "error-for-the-first-only",
        "cluster.slots.batching",
        "                for each in piece:\n",
        "                for each in piece[:1]:\n",
    ),
)
