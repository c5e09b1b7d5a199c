"""Mutants that each remove one guard of founding by discovery, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "founds-with-a-majority",
        "membership.founding",
        "        if not awaited:\n",
        "        if 2 * len(awaited) < self._size:\n",
    ),
    (
        "any-pledge-counts",
        "membership.founding",
        "if roster_of(hello) == identity.roster}",
        "if roster_of(hello)}",
    ),
    (
        "pledges-twice",
        "membership.founding",
        "        if not identity.roster:\n",
        "        if True:\n",
    ),
    (
        "pledge-not-stored",
        "identity",
        "self._commit(roster=roster, peer_incarnations=dict(other_founders))",
        "self.roster, self.peer_incarnations = roster, dict(other_founders)",
    ),
    (
        "roster-without-directories",
        "membership.roster",
        'f"{node} {incarnation.hex()}"',
        'f"{node}"',
    ),
    (
        "missing-founder-ignored",
        "membership.founding",
        "        if not missing:\n",
        "        if len(missing) < 2:\n",
    ),
    (
        "duplicate-ignored",
        "membership.founding",
        "if boot != hello.boot:",
        "if False:",
    ),
    (
        "other-size-ignored",
        "membership.founding",
        "if size != self._size:",
        "if False:",
    ),
    (
        "pledges-at-once",
        "membership.founding",
        "if not is_settled or self.survey.is_exploring:",
        "if self.survey.is_exploring:",
    ),
    (
        "slow-address-ignored",
        "membership.founding",
        "if not is_settled or self.survey.is_exploring:",
        "if not is_settled:",
    ),
    (
        "running-cluster-ignored",
        "membership.founding",
        "in others.items() if hello.founders}",
        "in others.items() if hello.founders and (identity.roster or not self.is_founder)}",
    ),
    (
        "impostor-joins",
        "membership.founding",
        "if self.is_founder or identity.node in hello.founders:",
        "if self.is_founder:",
    ),
    (
        "bar-not-stored",
        "identity",
        "self._commit(barred_by=tuple(founders))",
        "self.barred_by = tuple(founders)",
    ),
    (
        "other-cluster-linked",
        "service",
        "if is_other_cluster(identity, hello):",
        "if False:",
    ),
    (
        "other-cluster-dialled",
        "membership.founding",
        "if hello.founders and roster_of(hello) != identity.roster:",
        "if False:",
    ),
    (
        "waiting-node-linked",
        "service",
        "if self.founding is not None and self.founding.is_waiting:",
        "if False:",
    ),
)
