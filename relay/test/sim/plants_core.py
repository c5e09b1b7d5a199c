"""Mutants of the Raft algorithm, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "ack-before-fsync",
        "follower",
        "        r.messages_after_append.append(Message(MSG_APP_RESP, m.from_, r.id, r.term, 0, last))\n",
        "        r.messages.append(Message(MSG_APP_RESP, m.from_, r.id, r.term, 0, last))\n",
    ),
    (
        "read-of-follower-at-once",
        "follower",
        "    r.messages.append(Message(MSG_READ_INDEX, r.lead, m.from_ or r.id, entries=m.entries))\n",
        "    r.read_states.append(ReadState(r.log.committed, m.entries[0].data))\n",
    ),
    (
        "read-joint-incoming-only",
        "reads",
        "r.read_only.advance(r.configuration.incoming, r.configuration.outgoing)",
        "r.read_only.advance(r.configuration.incoming, ())",
    ),
    (
        "ack-of-known-entries-at-once",
        "follower",
        "        r.messages_after_append.append(Message(MSG_APP_RESP, m.from_, r.id, r.term, 0, last))\n",
        "        out = r.messages if m.entries and last < log.last_index else "
        "r.messages_after_append\n"
        "        out.append(Message(MSG_APP_RESP, m.from_, r.id, r.term, 0, last))\n",
    ),
    (
        "vote-again-at-once",
        "election",
        "    r.messages_after_append.append(Message(response, m.from_, r.id, m.term))\n",
        "    out = r.messages if r.vote == m.from_ else r.messages_after_append\n"
        "    out.append(Message(response, m.from_, r.id, m.term))\n",
    ),
    (
        "snapshot-not-wanted-ack-at-once",
        "follower",
        "    r.messages_after_append.append(Message(MSG_APP_RESP, m.from_, r.id, r.term, 0, index))\n",
        "    out = r.messages_after_append if restored else r.messages\n"
        "    out.append(Message(MSG_APP_RESP, m.from_, r.id, r.term, 0, index))\n",
    ),
    (
        "commit-half-of-even",
        "state",
        "    return matches[(len(matches) - 1) // 2]\n",
        "    return matches[len(matches) // 2]\n",
    ),
    (
        "match-survives-election",
        "tracker",
        "        self.match = match\n        self.next = next\n        self.sent_commit = 0\n        self.recent",
        "        self.match = max(match, self.match)\n"
        "        self.next = next\n"
        "        self.sent_commit = 0\n"
        "        self.recent",
    ),
    (
        "commit-unsynced-leader-at-change",
        "membership",
        "    if maybe_commit(r):\n        # A smaller",
        "    r.progress[r.id].maybe_update(r.log.last_index)\n    if maybe_commit(r):\n        # A smaller",
    ),
    (
        "read-at-what-is-known-here",
        "follower",
        "    r.read_states.append(ReadState(m.index, m.entries[0].data))\n",
        "    r.read_states.append(ReadState(min(m.index, r.log.committed), m.entries[0].data))\n",
    ),
    (
        # The acknowledgement of a new leader's first entry arrives after that leader was replaced.
        "pending-reads-need-no-confirmation",
        "reads",
        "    for m in waiting:\n        _confirm(r, m)\n",
        "    for m in waiting:\n        respond(r, m, r.log.committed)\n",
    ),
    (
        # The acknowledgement may be older than the read.
        "read-is-confirmed-by-appends",
        "leader",
        "    pr.recent_active = True\n    if m.reject:\n        _handle_rejection(r, m, pr)\n",
        "    pr.recent_active = True\n"
        "    r.read_only.acknowledge(m.from_, r.read_only.context())\n"
        "    handle_heartbeat_context(r, m)\n"
        "    if m.reject:\n"
        "        _handle_rejection(r, m, pr)\n",
    ),
    (
        # A link breaks repeatedly during one term, each time with frames in flight.
        "window-keeps-its-bytes",
        "tracker",
        "            self._window.clear()\n        self._bytes = 0\n",
        "            self._window.clear()\n",
    ),
)
