"""Mutants of the Raft algorithm, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "ack-before-fsync",
        "follower",
        "        raft.messages_after_append.append(Message(MSG_APP_RESP, message.from_, raft.id, "
        "raft.term, 0, last))\n",
        "        raft.messages.append(Message(MSG_APP_RESP, message.from_, raft.id, raft.term, 0, last))\n",
    ),
    (
        "read-of-follower-at-once",
        "follower",
        "    raft.messages.append(Message(MSG_READ_INDEX, raft.lead, message.from_ or raft.id, "
        "entries=message.entries))\n",
        "    raft.read_states.append(ReadState(raft.log.committed, message.entries[0].data))\n",
    ),
    (
        "read-joint-incoming-only",
        "reads",
        "raft.read_only.advance(raft.configuration.incoming, raft.configuration.outgoing)",
        "raft.read_only.advance(raft.configuration.incoming, ())",
    ),
    (
        "ack-of-known-entries-at-once",
        "follower",
        "        raft.messages_after_append.append(Message(MSG_APP_RESP, message.from_, raft.id, "
        "raft.term, 0, last))\n",
        "        out = raft.messages if message.entries and last < log.last_index else raft.messages_after_append\n"
        "        out.append(Message(MSG_APP_RESP, message.from_, raft.id, raft.term, 0, last))\n",
    ),
    (
        "vote-again-at-once",
        "election",
        "    raft.messages_after_append.append(Message(response_type, message.from_, raft.id, message.term))\n",
        "    out = raft.messages if raft.vote == message.from_ else raft.messages_after_append\n"
        "    out.append(Message(response_type, message.from_, raft.id, message.term))\n",
    ),
    (
        "snapshot-not-wanted-ack-at-once",
        "follower",
        "    raft.messages_after_append.append(Message(MSG_APP_RESP, message.from_, raft.id, raft.term, 0, index))\n",
        "    out = raft.messages_after_append if restored else raft.messages\n"
        "    out.append(Message(MSG_APP_RESP, message.from_, raft.id, raft.term, 0, index))\n",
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
        "    if maybe_commit(raft):\n        # A smaller",
        "    raft.progress[raft.id].maybe_update(raft.log.last_index)\n    if maybe_commit(raft):\n        # A smaller",
    ),
    (
        "read-at-what-is-known-here",
        "follower",
        "    raft.read_states.append(ReadState(message.index, message.entries[0].data))\n",
        "    raft.read_states.append(ReadState(min(message.index, raft.log.committed), message.entries[0].data))\n",
    ),
    (
        # The acknowledgement of a new leader's first entry arrives after that leader was replaced.
        "pending-reads-need-no-confirmation",
        "reads",
        "    for message in waiting:\n        _confirm_read(raft, message)\n",
        "    for message in waiting:\n        respond(raft, message, raft.log.committed)\n",
    ),
    (
        # The acknowledgement may be older than the read.
        "read-is-confirmed-by-appends",
        "leader",
        "    progress.recent_active = True\n"
        "    if message.reject:\n"
        "        _handle_rejection(raft, message, progress)\n",
        "    progress.recent_active = True\n"
        "    raft.read_only.acknowledge(message.from_, raft.read_only.context())\n"
        "    handle_heartbeat_context(raft, message)\n"
        "    if message.reject:\n"
        "        _handle_rejection(raft, message, progress)\n",
    ),
    (
        # A link breaks repeatedly during one term, each time with frames in flight.
        "window-keeps-its-bytes",
        "tracker",
        "            self._window.clear()\n        self._bytes = 0\n",
        "            self._window.clear()\n",
    ),
)
