"""Mutants of a node's Raft groups, as ``(name, module, old, new)``."""

from __future__ import annotations

from typing import Final

PLANTS: Final = (
    (
        "vote-written-without-sync",
        "multiraft.replica",
        "        if hard_state is not None and (hard_state.term, hard_state.vote) != "
        "self._voted:\n",
        "        if hard_state is not None and hard_state.term > self._voted[0] + 1:\n",
    ),
    (
        "vote-of-same-term-without-sync",
        "multiraft.replica",
        "        if hard_state is not None and (hard_state.term, hard_state.vote) != "
        "self._voted:\n",
        "        if hard_state is not None and hard_state.term != self._voted[0]:\n",
    ),
    (
        "snapshot-written-without-sync",
        "multiraft.replica",
        "        must_sync = bool(m.entries) or snapshot is not None\n",
        "        must_sync = bool(m.entries)\n",
    ),
    (
        "answers-pass-the-log",
        "multiraft.log_queue",
        "            if self._in_flight:\n",
        "            if False:\n",
    ),
    (
        "answers-of-the-oldest-write",
        "multiraft.log_queue",
        "                self._in_flight[-1].extend(responses)\n",
        "                self._in_flight[0].extend(responses)\n",
    ),
    (
        "last-write-decides-sync",
        "multiraft.log_queue",
        "        if must_sync:\n"
        "            submission.must_sync = True\n",
        "        submission.must_sync = must_sync\n",
    ),
    (
        "full-log-drops-a-write",
        "multiraft.log_queue",
        "            except Full:\n"
        "                return False\n",
        "            except Full:\n"
        "                waiting.popleft()\n"
        "                return False\n",
    ),
    (
        "full-log-answers",
        "multiraft.log_queue",
        "            except Full:\n"
        "                return False\n",
        "            except Full:\n"
        "                self._release_responses(responses)\n"
        "                return False\n",
    ),
    (
        "log-queue-newest-first",
        "multiraft.log_queue",
        "        oldest = self._in_flight.popleft()\n"
        "        assert oldest is responses",
        "        oldest = responses\n"
        "        assert oldest is responses",
    ),
    (
        "overwritten-is-done",
        "multiraft.requests",
        "                if entry.term == term:\n",
        "                if entry.term >= term:\n",
    ),
    (
        "overwritten-block-is-done",
        "multiraft.requests",
        "            if entries[at].term == term and entries[at + count - 1].term == term:  # fast path: all match\n",
        "            if entries[at].term == term or count > 1:\n",
    ),
    (
        "overwritten-any-term",
        "multiraft.requests",
        "            if entries[at].term == term and entries[at + count - 1].term == term:  # fast path: all match\n",
        "            if True:\n",
    ),
    (
        "block-ends-in-another-term",
        "multiraft.requests",
        "            if entries[at].term == term and entries[at + count - 1].term == term:  # fast path: all match\n",
        "            if entries[at].term == term:\n",
    ),
    (
        "skipped-is-not-done",
        "multiraft.requests",
        "            self.fail(block.callbacks[:count], Unavailable(\"replaced by a snapshot\", "
        "outcome=\"unknown\"))\n",
        "            self.fail(block.callbacks[:count], Unavailable(\"replaced by a snapshot\"))\n",
    ),
    (
        "lost-link-is-not-done",
        "multiraft.requests",
        "            self.fail(callbacks, Unavailable(\"the connection to the leader was lost\", "
        "outcome=\"unknown\"))\n",
        "            self.fail(callbacks, Unavailable(\"the connection to the leader was link_lost\"))\n",
    ),
    (
        "late-answer-is-not-done",
        "multiraft.requests",
        "            self.fail(callbacks, Unavailable(\"applied before its log index was known\", "
        "outcome=\"unknown\"))\n",
        "            self.fail(callbacks, Unavailable(\"applied before its log index was known\"))\n",
    ),
    (
        "silent-leader-is-not-done",
        "multiraft.requests",
        'DeadlineExceeded("the leader did not answer")',
        'DeadlineExceeded("the leader", outcome="not_done")',
    ),
    (
        "not-committed-is-not-done",
        "multiraft.requests",
        'DeadlineExceeded("no majority confirmed it in time")',
        'DeadlineExceeded("not in time", outcome="not_done")',
    ),
    (
        "rest-of-block-is-lost",
        "multiraft.requests",
        "                remaining.append(ProposalBlock(last + 1, block.term, rest, block.tick))\n",
        "                pass\n",
    ),
    (
        "rest-of-block-begins-later",
        "multiraft.requests",
        "                remaining.append(ProposalBlock(last + 1, block.term, rest, block.tick))\n",
        "                remaining.append(ProposalBlock(last + 2, block.term, rest, block.tick))\n",
    ),
    (
        "late-read-answer",
        "multiraft.requests",
        "        if context == self._context() and self._in_flight:\n",
        "        if self._in_flight:\n",
    ),
    (
        "read-joins-the-one-under-way",
        "multiraft.requests",
        "            if tick - self._requested_tick < retry_ticks:\n"
        "                return None\n",
        "            if tick - self._requested_tick < retry_ticks:\n"
        "                self._in_flight, self._waiting = self._in_flight + self._waiting, []\n"
        "                return None\n",
    ),
    (
        "read-one-entry-early",
        "multiraft.requests",
        "        while ready and ready[0][0] <= index:\n",
        "        while ready and ready[0][0] <= index + 1:\n",
    ),
    (
        "read-before-it-is-applied",
        "multiraft.requests",
        "        while ready and ready[0][0] <= index:\n",
        "        while ready:\n",
    ),
    (
        "read-of-a-later-index",
        "multiraft.replica",
        "                self.reads.applied(self.applier.index)\n",
        "                self.reads.applied(max(self.applier.index, state.index))\n",
    ),
    (
        "read-served-by-candidate",
        "multiraft.replica",
        "        if raft.lead == NONE:\n"
        "            return\n"
        "        context",
        "        if raft.lead == NONE:\n"
        "            self.reads.leader_responded(self.reads._context(), 0, 0)\n"
        "            return\n"
        "        context",
    ),
    (
        "reads-forgotten-with-leader",
        "multiraft.requests",
        "            self._waiting = self._in_flight + self._waiting\n"
        "            self._waiting_tick = self._since\n",
        "            self._waiting_tick = self._since\n",
    ),
    (
        "placed-one-later",
        "multiraft.replica",
        "        return self.raw.raft.log.last_index - len(data) + 1\n",
        "        return self.raw.raft.log.last_index - len(data) + 1 + (len(data) > 4)\n",
    ),
    (
        "placed-in-another-term",
        "multiraft.replica",
        "        term = self.raw.raft.term\n"
        "        self.host.outbound.send_propose_response",
        "        term = self.raw.raft.log.term_or_zero(self.raw.raft.log.committed)\n"
        "        self.host.outbound.send_propose_response",
    ),
    (
        "results-without-empty-entries",
        "multiraft.applier",
        "            results.append(members)\n"
        "            if len(self._changes):\n",
        "            if entry.data:\n"
        "                results.append(members)\n"
        "            if len(self._changes):\n",
    ),
    (
        "run-after-change-is-lost",
        "multiraft.applier",
        "            if run:\n"
        "                results += self._commands(run)\n"
        "                run = []\n"
        "            members",
        "            if run:\n"
        "                results += self._commands(run[:1]) + [None] * (len(run) - 1)\n"
        "                run = []\n"
        "            members",
    ),
    (
        "change-in-a-mixed-run",
        "multiraft.applier",
        "            if entry.type != ENTRY_NORMAL:\n"
        "                members",
        "            if entry.type != ENTRY_NORMAL and not results:\n"
        "                members",
    ),
    (
        "applied-index-after-snapshot",
        "multiraft.applier",
        "        self._machine.restore(chunks)\n"
        "        self.index = snapshot.index\n",
        "        self._machine.restore(chunks)\n"
        "        self.index = snapshot.index + 1\n",
    ),
    (
        "machine-is-not-restored",
        "multiraft.replica",
        "            self.applier.restore(*self._restored)\n",
        "            self.applier.restore(self._restored[0], self._restored[1]) if "
        "self.applier.index < 2 else None\n",
    ),
    (
        "groups-mixed-up",
        "multiraft.outbound",
        "            self._heartbeat_responses.append(HeartbeatResponse(group, message.term, message.context))\n",
        "            self._heartbeat_responses.append(HeartbeatResponse(1, message.term, message.context))\n",
    ),
    (
        "removed-node-ends",
        "multiraft.replica",
        "                continue  # this node was removed during the write",
        "                raise  # this node was removed during the write",
    ),
    (
        "passed-on-read-ends-the-link",
        "multiraft.inbound",
        "            sender = node if message.type in SENT_FOR_OTHERS else message.from_\n",
        "            sender = node if message.type == MSG_TRANSFER_LEADER else message.from_\n",
    ),
    (
        "answers-to-all-under-way",
        "multiraft.log_queue",
        "        self.written += 1\n"
        "        self._release_responses(responses)\n",
        "        self.written += 1\n"
        "        for each in (responses, *self._in_flight):\n"
        "            self._release_responses(each)\n",
    ),
    (
        "answers-without-entries-at-once",
        "multiraft.log_queue",
        "                    self._in_flight.append(responses)\n",
        "                    self._in_flight.append(responses)\n"
        "                    self._release_responses([each for each in responses if not each[1].entries])\n",
    ),
    (
        "answers-with-snapshot-at-once",
        "multiraft.log_queue",
        "                    self._in_flight.append(responses)\n",
        "                    self._in_flight.append(responses)\n"
        "                    self._release_responses([each for each in responses if each[1].snapshot is not None])\n",
    ),
    (
        "answers-to-votes-at-once",
        "multiraft.log_queue",
        "                    self._in_flight.append(responses)\n",
        "                    self._in_flight.append(responses)\n"
        "                    self._release_responses([each for each in responses if each[1].vote and not "
        "each[1].entries])\n",
    ),
    (
        "answers-of-the-write-before",
        "multiraft.log_queue",
        "                self._in_flight[-1].extend(responses)\n",
        "                self._in_flight[max(-2, -len(self._in_flight))].extend(responses)\n",
    ),
    (
        "answers-when-taken",
        "multiraft.log_queue",
        "            if self._in_flight:\n",
        "            if len(self._in_flight) > 1:\n",
    ),
    (
        "two-writes-of-a-group-together",
        "multiraft.log_queue",
        "            submission.with_entries.add(replica.number)\n",
        "",
    ),
    (
        "nothing-to-write-nothing-to-wait-for",
        "multiraft.replica",
        "        self.host.write(self, write, m, must_sync=must_sync)\n",
        "        if write is None:\n"
        "            return self.appended(m)\n"
        "        self.host.write(self, write, m, must_sync=must_sync)\n",
    ),
    (
        "commit-alone-waits-for-nothing",
        "multiraft.replica",
        "        self.host.write(self, write, m, must_sync=must_sync)\n",
        "        if not must_sync:\n"
        "            self.appended(m)\n"
        "        self.host.write(self, write, m, must_sync=must_sync)\n",
    ),
    (
        "term-alone-is-not-written",
        "multiraft.replica",
        "            write = self.host.stores.write(self.number, entries=m.entries, "
        "hard_state=hard_state, restore=snapshot)\n",
        "            kept = hard_state if m.entries or m.vote else None\n"
        "            write = self.host.stores.write(self.number, entries=m.entries, "
        "hard_state=kept, restore=snapshot)\n",
    ),
    (
        "restore-without-hard-state",
        "multiraft.replica",
        "            write = self.host.stores.write(self.number, entries=m.entries, "
        "hard_state=hard_state, restore=snapshot)\n",
        "            kept = hard_state if snapshot is None else None\n"
        "            write = self.host.stores.write(self.number, entries=m.entries, "
        "hard_state=kept, restore=snapshot)\n",
    ),
    (
        "entries-without-hard-state",
        "multiraft.replica",
        "            write = self.host.stores.write(self.number, entries=m.entries, "
        "hard_state=hard_state, restore=snapshot)\n",
        "            kept = None if m.entries else hard_state\n"
        "            write = self.host.stores.write(self.number, entries=m.entries, "
        "hard_state=kept, restore=snapshot)\n",
    ),
    (
        "beat-commits-own-tail",
        "multiraft.replica",
        "NONE, False, 0, heartbeat.context\n"
        "        )  # fmt: skip\n"
        "        self.raw.step(message)\n"
        "        self.host.schedule(self)\n"
        "        if heartbeat",
        "NONE, False, 0, heartbeat.context\n"
        "        )  # fmt: skip\n"
        "        self.raw.step(message)\n"
        "        if heartbeat.commit:\n"
        "            self.raw.raft.log.commit_to(raft.log.last_index)\n"
        "        self.host.schedule(self)\n"
        "        if heartbeat",
    ),
    (
        "beat-of-any-term",
        "multiraft.replica",
        "MSG_HEARTBEAT, self.host.node, node, heartbeat.term, 0, 0, (), heartbeat.commit,",
        "MSG_HEARTBEAT, self.host.node, node, max(heartbeat.term, raft.term), 0, 0, (), heartbeat.commit,",
    ),
    (
        "beat-back-of-any-term",
        "multiraft.replica",
        "MSG_HEARTBEAT_RESP, self.host.node, node, heartbeat.term,",
        "MSG_HEARTBEAT_RESP, self.host.node, node, max(heartbeat.term, self.raw.raft.term),",
    ),
    (
        "only-the-first-entry-is-looked-at",
        "multiraft.applier",
        "        for entry in entries:\n"
        "            if not entry.data or entry.type != ENTRY_NORMAL:\n"
        "                self._apply_mixed",
        "        for entry in entries[:1]:\n"
        "            if not entry.data or entry.type != ENTRY_NORMAL:\n"
        "                self._apply_mixed",
    ),
    (
        "applied-up-to-the-first",
        "multiraft.applier",
        "        self.index = entries[-1].index\n",
        "        self.index = entries[0].index\n",
    ),
    (
        "read-asked-again-under-the-same-name",
        "multiraft.requests",
        "        self._count += 1\n"
        "        return self._context()\n",
        "        self._count += len(self._in_flight) == 1\n"
        "        return self._context()\n",
    ),
    (
        "read-answer-of-this-life",
        "multiraft.requests",
        "        if context == self._context() and self._in_flight:\n",
        "        if context[:8] == self._boot and self._in_flight:\n",
    ),
    (
        "replaced-leader-is-not-done",
        "multiraft.requests",
        'the leader was replaced before it answered", outcome="unknown"',
        'the leader was replaced before it answered"',
    ),
)
