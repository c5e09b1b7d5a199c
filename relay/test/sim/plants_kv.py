"""Mutants of the key-value store, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "dedup-late-in-snapshot",
        "kv.snapshot",
        "    sessions = [\n"
        "        _Session(session.id, session.last_used_index, session.acknowledged_seq,"
        " sorted(session.results.items()))\n"
        "        for session in state.sessions.all()\n"
        "    ]\n",
        "    sessions = (\n"
        "        _Session(session.id, session.last_used_index, session.acknowledged_seq,"
        " sorted(session.results.items()))\n"
        "        for session in state.sessions.all()\n"
        "    )\n",
    ),
    (
        "session-use-is-not-kept",
        "kv.sessions",
        "            session.last_used_index = index\n",
        "",
    ),
    (
        "session-order-after-restore",
        "kv.sessions",
        "key=lambda session: (session.last_used_index, session.id)",
        "key=lambda session: session.id",
    ),
    (
        "unknown-is-forgotten",
        "kv_client",
        'is_outcome_unknown or error.outcome == "unknown"',
        'error.outcome == "unknown"',
    ),
    (
        "unknown-ends-as-not-done",
        "kv_client",
        'if is_outcome_unknown and error.outcome != "unknown":',
        "if False:",
    ),
    (
        "ended-session-repeats",
        "kv_client",
        "            if repeated:\n",
        "            if False:\n",
    ),
    (
        "read-without-barrier",
        "kv_client",
        "as_deferred(self.group.read_index)",
        "as_deferred(lambda done: done(None, None))",
    ),
    (
        "history-forgets-where-it-begins",
        "kv.snapshot",
        "WatchHistory(self.head.compacted, self.events)",
        "WatchHistory(0, self.events)",
    ),
    (
        "version-of-replaced",
        "kv.keyspace",
        "before.version + 1, lease)",
        "before.version + (revision % 64 > 0), lease)",
    ),
    (
        "limits-lost-in-snapshot",
        "kv.snapshot",
        "        state.limits = self.head.limits\n",
        "",
    ),
    (
        # This affects a node whose writes stay pending for a long time.
        "snapshot-keeps-the-newest-results",
        "kv.snapshot",
        "sorted(session.results.items())",
        "sorted(session.results.items())[-8:]",
    ),
    (
        "snapshot-keeps-the-newest-sessions",
        "kv.snapshot",
        "state.sessions.all()",
        "state.sessions.all()[-16:]",
    ),
    (
        "results-of-nodes-lost-in-snapshot",
        "kv.snapshot",
        "sorted(session.results.items())",
        "sorted(session.results.items()) if session.id > 0 else []",
    ),
    (
        "failed-results-lost-in-snapshot",
        "kv.snapshot",
        "sorted(session.results.items())",
        "[(seq, result) for seq, result in sorted(session.results.items()) if result.succeeded]",
    ),
    (
        # The clocks of two nodes have different origins.
        "time-of-a-new-leader-is-its-own",
        "lease_clock",
        "        self._counted_ms = self._machine.state.leases.time_ms\n",
        "        self._counted_ms = self._clock.seconds() * 1000\n",
    ),
    (
        "time-of-another-leader-is-ignored",
        "lease_clock",
        "        if not self._is_caught_up:\n            self._restart_count()\n",
        "        pass\n",
    ),
    (
        "time-of-a-former-leadership-goes-on",
        "lease_clock",
        "        self._term = term\n        self._is_caught_up = False\n",
        "        self._term = term\n",
    ),
    (
        "restored-deadlines-are-no-heap",
        "kv.leases",
        "            (lease.deadline_ms, lease.id) for lease in self._leases.values() if "
        "lease.deadline_ms is not None\n"
        "        ]\n"
        "        heapify(self._deadlines)\n",
        "            (lease.deadline_ms, lease.id) for lease in self._leases.values() if "
        "lease.deadline_ms is not None\n"
        "        ]\n",
    ),
    (
        "barrier-is-left-out-while-writes-are-under-way",
        "kv_client",
        "as_deferred(self.group.read_index)",
        "as_deferred((lambda done: done(None, None)) if any(self._writes_in_flight.values()) "
        "else self.group.read_index)",
    ),
    (
        "barrier-is-left-out-on-the-leader",
        "kv_client",
        "as_deferred(self.group.read_index)",
        "as_deferred((lambda done: done(None, None)) if self.group.leading else self.group.read_index)",
    ),
)
