"""Mutants that show only when several events coincide, as ``(name, module, old, new)``.

They are kept whether or not anything catches them, so their detection rate is more informative than the overall rate.
"""

from __future__ import annotations

from typing import Final

GROUPS: Final = (
    (
        # Two followers forward proposals, and a frame is duplicated.
        "forwards-of-one-node-are-remembered",
        "multiraft.requests",
        "        boots = self._boots.setdefault(node, {})\n",
        "        if node not in self._boots:\n"
        "            self._boots = {node: {}}\n"
        "        boots = self._boots[node]\n",
    ),
    (
        # A frame is duplicated, and the copy arrives after a new election.
        "forwards-are-new-to-a-new-leader",
        "multiraft.replica",
        "            self.reads.requeue()\n",
        "            self.reads.requeue()\n"
        "            if raft.lead == self.host.node:\n"
        "                self._forwarders = ForwardedProposalFilter()\n",
    ),
    (
        # A frame is duplicated, and the reply to the original is lost.
        "repeated-forward-is-refused",
        "multiraft.replica",
        "        if not self._forwarders.is_new(node, frame.boot, frame.number, len(frame.data)):\n",
        "        if not self._forwarders.is_new(node, frame.boot, frame.number, len(frame.data)):\n"
        "            refused = ProposeResponse(self.number, frame.boot, frame.number, len(frame.data), 0, 0)\n"
        "            self.host.outbound.send_propose_response(node, refused)\n",
    ),
    (
        # The leader's reply is from an earlier term.
        "late-place-is-not-done",
        "multiraft.inbound",
        "            index, applied = response.index, replica.applier.index\n",
        "            late = response.term < replica.raw.raft.term\n"
        "            index, applied = 0 if late else response.index, replica.applier.index\n",
    ),
    (
        "place-is-one-of-the-present-term",
        "multiraft.inbound",
        "            replica.proposals.leader_responded(response.number, index, response.term, applied, "
        "self._host.ticks)\n",
        "            term = replica.raw.raft.term\n"
        "            replica.proposals.leader_responded(response.number, index, term, applied, self._host.ticks)\n",
    ),
    (
        # The leader has reached its limit of uncommitted entries.
        "place-is-told-before-it-is-taken",
        "multiraft.replica",
        "            index = self._append(frame.data)\n",
        "            index = self.raw.raft.log.last_index + 1\n"
        "            self._append(frame.data)\n",
    ),
    (
        # Two replies from a leader arrive in a different order from its log entries.
        "proposals-wait-for-the-place-after-the-last",
        "multiraft.requests",
        "        self._appended = deque(sorted((*blocks, block), key=lambda each: each.first))\n",
        "        block.first = blocks[-1].first + len(blocks[-1].callbacks)\n"
        "        blocks.append(block)\n",
    ),
    (
        # After a follower forwards several proposals in one frame, its next frame looks like a duplicate.
        "forwards-are-numbered-by-frames",
        "multiraft.requests",
        "        self._number += len(callbacks)\n",
        "        self._number += 1\n",
    ),
    (
        "reads-under-way-take-what-came-since",
        "multiraft.requests",
        "            self._ready.append((index, self._in_flight, tick))\n"
        "            self._in_flight = []\n",
        "            self._ready.append((index, self._in_flight + self._waiting, tick))\n"
        "            self._in_flight, self._waiting = [], []\n",
    ),
    (
        # A follower is partitioned from the others but has not noticed yet.
        "reads-of-a-quiet-group-at-once",
        "multiraft.group",
        "        else:\n"
        "            replica.reads.add(done, host.ticks)\n",
        "        elif replica.quiet:\n"
        "            self._complete(done, None)\n"
        "        else:\n"
        "            replica.reads.add(done, host.ticks)\n",
    ),
    (
        # The log is full, and a group's latest write overtakes its earlier ones.
        "full-log-takes-the-oldest-place",
        "multiraft.log_queue",
        "        submission = waiting[-1] if waiting else None\n",
        "        submission = waiting[0] if waiting else None\n",
    ),
    (
        # The power fails after a snapshot is complete, but before the following commit index is written.
        "start-forgets-what-follows-the-snapshot",
        "multiraft.startup",
        "        snapshot.index > hard_state.commit and log.term(snapshot.index) != snapshot.term\n",
        "        snapshot.index > hard_state.commit\n",
    ),
    (
        # A former leader that was sent a snapshot restarts with its own entries in place of the snapshot.
        "start-with-a-snapshot-that-is-too-new",
        "multiraft.startup",
        "        snapshot.index > hard_state.commit and log.term(snapshot.index) != snapshot.term\n"
        "    )\n"
        "    if replaced:\n"
        "        term = max(hard_state.term, snapshot.term)\n"
        "        vote = hard_state.vote if term == hard_state.term else 0\n"
        "        return [stores.write(number, restore=snapshot, hard_state=HardState(term, vote, snapshot.index))]\n"
        "    if log.term(snapshot.index) != snapshot.term:\n",
        "        False\n"
        "    )\n"
        "    if replaced:\n"
        "        term = max(hard_state.term, snapshot.term)\n"
        "        vote = hard_state.vote if term == hard_state.term else 0\n"
        "        return [stores.write(number, restore=snapshot, hard_state=HardState(term, vote, snapshot.index))]\n"
        "    if log.term(snapshot.index) != snapshot.term and snapshot.index <= hard_state.commit:\n",
    ),
    (
        # The power fails after a snapshot from the leader is complete, but before it is recorded in the log.
        "start-from-a-snapshot-with-the-newest-term",
        "multiraft.startup",
        "        return [stores.write(number, restore=snapshot, hard_state=HardState(term, vote, snapshot.index))]\n",
        "        newest = Snapshot(b\"\", snapshot.index, term, snapshot.conf_state)\n"
        "        return [stores.write(number, restore=newest, hard_state=HardState(term, vote, snapshot.index))]\n",
    ),
    (
        # A snapshot is taken in the middle of a joint change.
        "snapshot-of-members-that-will-be",
        "multiraft.snapshots.builder",
        "        term, state = raft.log.term(index), raft.configuration.conf_state()\n",
        "        term, now = raft.log.term(index), raft.configuration.conf_state()\n"
        "        state = ConfState(now.voters, (*now.learners, *now.learners_next))\n",
    ),
    (
        "snapshot-keeps-its-first-members",
        "multiraft.snapshots.builder",
        "        self.available = snapshot\n"
        "        return True\n",
        "        first = self.available.conf_state if self.available else snapshot.conf_state\n"
        "        self.available = Snapshot(b\"\", snapshot.index, snapshot.term, first)\n"
        "        return True\n",
    ),
)

CORE: Final = (
    (
        # A follower and the leader both read, and an entry is committed between the two reads.
        "reads-confirmed-together-have-one-index",
        "read_only",
        "        return [self._waiting.popleft() for _ in range(count)]\n",
        "        index = self._waiting[0][1]\n"
        "        return [(self._waiting.popleft()[0], index) for _ in range(count)]\n",
    ),
    (
        # The acknowledgement of a new leader's first entry arrives after that leader was replaced.
        "pending-reads-need-no-confirmation",
        "reads",
        "    for m in waiting:\n"
        "        _confirm(r, m)\n",
        "    for m in waiting:\n"
        "        respond(r, m, r.log.committed)\n",
    ),
    (
        # The acknowledgement may be older than the read.
        "read-is-confirmed-by-appends",
        "leader",
        "    pr.recent_active = True\n"
        "    if m.reject:\n"
        "        _handle_rejection(r, m, pr)\n",
        "    pr.recent_active = True\n"
        "    r.read_only.acknowledge(m.from_, r.read_only.context())\n"
        "    handle_heartbeat_context(r, m)\n"
        "    if m.reject:\n"
        "        _handle_rejection(r, m, pr)\n",
    ),
    (
        # A leader sends a snapshot, and dies before the follower has written it.
        "campaign-while-a-snapshot-is-written",
        "state",
        "        return own is not None and not own.is_learner and self.log.unstable.snapshot is None\n",
        "        return own is not None and not own.is_learner\n",
    ),
    (
        # A link breaks repeatedly during one term, each time with frames in flight.
        "window-keeps-its-bytes",
        "tracker",
        "            self._window.clear()\n"
        "        self._bytes = 0\n",
        "            self._window.clear()\n",
    ),
)

STORE: Final = (
    (
        # One group stays idle across two restarts, while another group keeps writing to the log.
        "vote-is-lost-in-a-second-life",
        "wal.writer",
        "            hard_state, _ = log.initial_state()\n",
        "            hard_state, _ = log.initial_state()\n"
        "            hard_state = HardState(hard_state.term, 0, hard_state.commit)\n",
    ),
)
