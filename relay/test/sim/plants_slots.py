"""Mutants of replicated histories, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "behind-a-gap-is-done",
        "cluster.slots.proposer",
        "        if entry.was_executed:\n",
        "        if entry.was_executed or command.number in self._sent:\n",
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
        "may_be_executed = unknown or command.unknown or command.in_flight",
        "may_be_executed = unknown or command.unknown",
    ),
    (
        "unknown-is-not-done",
        "cluster.slots.proposer",
        "may_be_executed = unknown or command.unknown or command.in_flight",
        "may_be_executed = unknown or command.in_flight",
    ),
    (
        "life-goes-on",
        "cluster.slots.proposer",
        "        self._incarnation = self._new_incarnation()\n        self._last_number = 0\n",
        "",
    ),
    (
        "error-for-the-first-only",
        "cluster.slots.batching",
        "                for item in piece:\n",
        "                for item in piece[:1]:\n",
    ),
)
