"""Mutants of Raft groups and their snapshots, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "vote-written-without-sync",
        "multiraft.replica",
        "        if hard_state is not None and (hard_state.term, hard_state.vote) != self._persisted_vote:\n",
        "        if hard_state is not None and hard_state.term > self._persisted_vote[0] + 1:\n",
    ),
    (
        "vote-of-same-term-without-sync",
        "multiraft.replica",
        "        if hard_state is not None and (hard_state.term, hard_state.vote) != self._persisted_vote:\n",
        "        if hard_state is not None and hard_state.term != self._persisted_vote[0]:\n",
    ),
    (
        "snapshot-written-without-sync",
        "multiraft.replica",
        "        must_sync = bool(message.entries) or snapshot is not None\n",
        "        must_sync = bool(message.entries)\n",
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
        "silent-leader-is-not-done",
        "multiraft.requests",
        'DeadlineExceeded("the leader did not answer")',
        'DeadlineExceeded("the leader", outcome="not_done")',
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
        "        if raft.lead == NONE:\n            return\n        context",
        "        if raft.lead == NONE:\n"
        "            self.reads.index_received(self.reads._context(), 0, 0)\n"
        "            return\n"
        "        context",
    ),
    (
        "results-without-empty-entries",
        "multiraft.applier",
        "            results.append(members)\n            if len(self._changes):\n",
        "            if entry.data:\n                results.append(members)\n            if len(self._changes):\n",
    ),
    (
        "run-after-change-is-lost",
        "multiraft.applier",
        "            if run:\n"
        "                results += self._apply_commands(run)\n"
        "                run = []\n"
        "            members",
        "            if run:\n"
        "                results += self._apply_commands(run[:1]) + [None] * (len(run) - 1)\n"
        "                run = []\n"
        "            members",
    ),
    (
        "change-in-a-mixed-run",
        "multiraft.applier",
        "            if entry.type != ENTRY_NORMAL:\n                members",
        "            if entry.type != ENTRY_NORMAL and not results:\n                members",
    ),
    (
        "applied-index-after-snapshot",
        "multiraft.applier",
        "        self._machine.restore(chunks)\n        self.index = snapshot.index\n",
        "        self._machine.restore(chunks)\n        self.index = snapshot.index + 1\n",
    ),
    (
        "answers-to-all-under-way",
        "multiraft.log_queue",
        "        self.written += 1\n        self._release_responses(responses)\n",
        "        self.written += 1\n"
        "        for each in (responses, *self._in_flight):\n"
        "            self._release_responses(each)\n",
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
        "nothing-to-write-nothing-to-wait-for",
        "multiraft.replica",
        "        self.host.write(self, write, message, must_sync=must_sync)\n",
        "        if write is None:\n"
        "            return self.appended(message)\n"
        "        self.host.write(self, write, message, must_sync=must_sync)\n",
    ),
    (
        "term-alone-is-not-written",
        "multiraft.replica",
        "hard_state=hard_state,",
        "hard_state=hard_state if message.entries or message.vote else None,",
    ),
    (
        "restore-without-hard-state",
        "multiraft.replica",
        "hard_state=hard_state,",
        "hard_state=hard_state if snapshot is None else None,",
    ),
    (
        "entries-without-hard-state",
        "multiraft.replica",
        "hard_state=hard_state,",
        "hard_state=None if message.entries else hard_state,",
    ),
    (
        "beat-commits-own-tail",
        "multiraft.replica",
        "        self.host.schedule(self)\n        if heartbeat",
        "        if heartbeat.commit:\n"
        "            raft.log.commit_to(raft.log.last_index)\n"
        "        self.host.schedule(self)\n"
        "        if heartbeat",
    ),
    (
        "beat-of-any-term",
        "multiraft.replica",
        "heartbeat.term, commit=",
        "max(heartbeat.term, raft.term), commit=",
    ),
    (
        "beat-back-of-any-term",
        "multiraft.replica",
        "MSG_HEARTBEAT_RESP, self.host.node, node, heartbeat.term,",
        "MSG_HEARTBEAT_RESP, self.host.node, node, max(heartbeat.term, self.raw.raft.term),",
    ),
    (
        "read-asked-again-under-the-same-name",
        "multiraft.requests",
        "        self._request_count += 1\n        return self._context()\n",
        "        self._request_count += len(self._in_flight) == 1\n        return self._context()\n",
    ),
    (
        "snapshot-labelled-later",
        "multiraft.snapshots.builder",
        "        index = replica.applier.index\n",
        "        index = raft.log.committed\n",
    ),
    (
        "snapshot-content-later",
        "multiraft.snapshots.builder",
        "        chunks = _split(replica.machine.snapshot(), self._host.options.snapshot_chunk_bytes)\n",
        "        later = (each for _ in (0,) for each in replica.machine.snapshot())\n"
        "        chunks = _split(later, self._host.options.snapshot_chunk_bytes)\n",
    ),
    (
        "snapshot-with-newest-members",
        "multiraft.snapshots.builder",
        "            if snapshot_members.issuperset(members):\n",
        "            if True:\n",
    ),
    (
        "snapshot-of-old-members",
        "multiraft.snapshots.builder",
        "state = raft.configuration.conf_state()\n",
        "state = self.available.conf_state if self.available else raft.configuration.conf_state()\n",
    ),
    (
        "snapshot-of-newest-term",
        "multiraft.snapshots.builder",
        "term = raft.log.term(index)",
        "term = raft.term",
    ),
    (
        "chunks-in-any-order",
        "multiraft.snapshots.receiver",
        "        if frame.number != transfer.next_chunk:\n",
        "        if frame.number < transfer.next_chunk:\n",
    ),
    (
        "chunks-of-any-snapshot",
        "multiraft.snapshots.receiver",
        "        if (frame.index, frame.term) != (snapshot.index, snapshot.term):\n"
        "            return\n"
        "        if frame.number",
        "        if frame.number",
    ),
    (
        "sending-is-never-given-up",
        "multiraft.snapshots.manager",
        "        if self.sender.busy:\n",
        "        if False:\n",
    ),
    (
        "start-with-founders-members",
        "multiraft.startup",
        "    return GroupStartState(ReplicaStorage(log, snapshot.conf_state), snapshot.conf_state, "
        "snapshot.index, snapshot)\n",
        "    state = ConfState(snapshot.conf_state.voters[:3])\n"
        "    return GroupStartState(ReplicaStorage(log, state), state, snapshot.index, snapshot)\n",
    ),
    (
        # The leader's replies arrive in a different order from its log entries.
        "blocks-in-order-of-their-terms",
        "multiraft.requests",
        "        if not blocks or blocks[-1].first <= first:\n",
        "        if not blocks or blocks[-1].term <= term:\n",
    ),
    (
        # A partitioned leader rejoins and is sent a snapshot, while it has proposals with unknown outcomes.
        "proposals-survive-a-snapshot",
        "multiraft.applier",
        "        self._proposals.snapshot_restored(snapshot.index)\n",
        "",
    ),
    (
        # A burst of proposals does not fit into one message.
        "rest-of-a-burst-has-the-first-outcomes",
        "multiraft.requests",
        "self.queued_callbacks = callbacks[count:]",
        "self.queued_callbacks = callbacks[:-count]",
    ),
    (
        "block-of-two-terms-has-the-first-results",
        "multiraft.requests",
        "results[offset:]",
        "results",
    ),
    (
        "forwards-are-new-in-a-second-life",
        "multiraft.requests",
        "        if first <= boots.get(boot, 0):\n",
        "        if first <= boots.get(boot, 0) and next(iter(boots)) == boot:\n",
    ),
    (
        # On a node with a slow disk, new reads arrive while earlier ones are waiting for their index.
        "later-reads-join-one-that-waits",
        "multiraft.requests",
        "        self._waiting.append(done)\n        self.count += 1\n",
        "        (self._ready[-1][1] if self._ready else self._waiting).append(done)\n        self.count += 1\n",
    ),
    (
        "reads-that-wait-are-served-together",
        "multiraft.requests",
        "        while ready and ready[0][0] <= index:\n            self._complete(ready.popleft()[1], None)\n",
        "        if ready and ready[0][0] <= index:\n"
        "            self._complete([done for _, dones, _ in ready for done in dones], None)\n"
        "            ready.clear()\n",
    ),
    (
        "read-index-is-what-is-shown",
        "multiraft.replica",
        "                self.reads.index_received(state.request_ctx, state.index, self.host.ticks)\n",
        "                shown = min(state.index, self.applier.index)\n"
        "                self.reads.index_received(state.request_ctx, shown, self.host.ticks)\n",
    ),
    (
        "reads-of-a-busy-leader-at-once",
        "multiraft.replica",
        "        if context is not None:\n            self.raw.read_index(context)\n",
        "        if context is not None and raft.role == LEADER and self.proposals.count:\n"
        "            self.reads.index_received(context, raft.log.committed, self.host.ticks)\n"
        "        elif context is not None:\n"
        "            self.raw.read_index(context)\n",
    ),
    (
        "reads-of-a-leader-heard-lately-at-once",
        "multiraft.replica",
        "        if context is not None:\n            self.raw.read_index(context)\n",
        "        if context is not None and all(pr.recent_active for _, pr in raft.peers):\n"
        "            self.reads.index_received(context, raft.log.committed, self.host.ticks)\n"
        "        elif context is not None:\n"
        "            self.raw.read_index(context)\n",
    ),
    (
        "reads-after-a-change-of-leader-at-once",
        "multiraft.replica",
        "        if raft.lead != previous_leader:\n            self.reads.requeue()\n",
        "        if raft.lead != previous_leader:\n"
        "            self.reads.index_received(self.reads._context(), raft.log.committed, self.host.ticks)\n",
    ),
    (
        "vote-for-oneself-without-sync",
        "multiraft.replica",
        "            self._persisted_vote = (hard_state.term, hard_state.vote)\n            must_sync = True\n",
        "            self._persisted_vote = (hard_state.term, hard_state.vote)\n"
        "            must_sync = must_sync or hard_state.vote != self.host.node\n",
    ),
    (
        "vote-for-the-known-leader-without-sync",
        "multiraft.replica",
        "            self._persisted_vote = (hard_state.term, hard_state.vote)\n            must_sync = True\n",
        "            must_sync = must_sync or hard_state.vote != self._persisted_vote[1]\n"
        "            self._persisted_vote = (hard_state.term, hard_state.vote)\n",
    ),
    (
        "vote-after-entries-of-its-term-without-sync",
        "multiraft.replica",
        "            self._persisted_vote = (hard_state.term, hard_state.vote)\n            must_sync = True\n",
        "            self._persisted_vote = (hard_state.term, hard_state.vote)\n"
        "            must_sync = must_sync or self.raw.raft.log.last_term < hard_state.term - 1\n",
    ),
    (
        "entries-of-a-second-turn-wait-for-nobody",
        "multiraft.log_queue",
        "                if submission.must_sync:\n"
        "                    self._log.submit(submission.writes, partial(self._done, responses))\n",
        "                if submission.must_sync:\n"
        "                    if len(self._in_flight) > 1 and not submission.with_entries:\n"
        "                        self._release_responses(responses[:])\n"
        "                    self._log.submit(submission.writes, partial(self._done, responses))\n",
    ),
    (
        "results-of-a-run-after-a-change-come-first",
        "multiraft.applier",
        "        if run:\n            results += self._apply_commands(run)\n        self._proposals",
        "        if run:\n            results[:0] = self._apply_commands(run)\n        self._proposals",
    ),
    (
        "empty-entry-of-a-leader-has-a-result",
        "multiraft.applier",
        "            results.append(members)\n",
        "            if entry.data or not results:\n                results.append(members)\n",
    ),
    (
        # A member is installing a snapshot, or has a slow disk, while the group is otherwise idle.
        "quiet-with-a-member-that-lags",
        "multiraft.replica",
        "        if any(progress.match != last or progress.state != REPLICATE for _, progress in reachable):\n",
        "        if any(progress.match != last and progress.state == REPLICATE for _, progress in reachable):\n",
    ),
    (
        "reads-of-the-leader-at-once-while-it-commits",
        "multiraft.replica",
        "        if context is not None:\n            self.raw.read_index(context)\n",
        "        if context is not None and raft.role == LEADER and raft.log.last_index > raft.log.committed:\n"
        "            self.reads.index_received(context, raft.log.committed, self.host.ticks)\n"
        "        elif context is not None:\n"
        "            self.raw.read_index(context)\n",
    ),
    (
        # One reply is lost or late.
        "answers-are-taken-in-order",
        "multiraft.requests",
        "        batch = self._forwarded.pop(number, None)\n",
        "        batch = self._forwarded.pop(next(iter(self._forwarded), number), None)\n",
    ),
    (
        "lost-forwards-are-not-done-when-there-are-more",
        "multiraft.requests",
        'was lost", outcome="unknown"',
        'was lost", outcome="not_done" if self._forwarded else "unknown"',
    ),
    (
        "expired-proposals-are-not-done-without-a-leader",
        "multiraft.requests",
        '            self.fail(self._forwarded.pop(number)[1], DeadlineExceeded("the leader did not answer"))\n',
        '            known = "not_done" if self.queued else "unknown"\n'
        '            self.fail(self._forwarded.pop(number)[1], DeadlineExceeded("no answer", '
        "outcome=known))\n",
    ),
    (
        "overwritten-in-the-middle-is-done",
        "multiraft.requests",
        "            if entries[offset].term == term and entries[offset + count - 1].term == term:  "
        "# fast path: all match\n",
        "            if entries[offset].term == term and (count < 3 or entries[offset + 1].term == term):\n",
    ),
    (
        "run-before-a-change-is-applied-again",
        "multiraft.applier",
        "            if run:\n"
        "                results += self._apply_commands(run)\n"
        "                run = []\n"
        "            members",
        "            if run:\n                results += self._apply_commands(run)\n            members",
    ),
    (
        "reads-of-the-next-entry-are-served",
        "multiraft.applier",
        "            self._reads.applied(self.index)\n",
        "            self._reads.applied(self.index + 1)\n",
    ),
    (
        "passed-blocks-are-told-by-the-newest",
        "multiraft.inbound",
        "applied = replica.applier.index",
        "applied = min(replica.applier.index, replica.raw.raft.log.unstable.offset - 2)",
    ),
    (
        "reads-that-wait-too-long-are-served",
        "multiraft.requests",
        '            self._complete(self._ready.popleft()[1], DeadlineExceeded("not applied in '
        'time", outcome="not_done"))\n',
        "            self._complete(self._ready.popleft()[1], None)\n",
    ),
    (
        "expired-proposals-stay-in-the-queue",
        "multiraft.requests",
        "            callbacks, self.queued_callbacks = self.queued_callbacks, []\n            self.queued = []\n",
        "            callbacks = self.queued_callbacks[:]\n            self._queued_tick = before\n",
    ),
    (
        "results-of-a-run-between-changes-are-lost",
        "multiraft.applier",
        "            if run:\n"
        "                results += self._apply_commands(run)\n"
        "                run = []\n"
        "            members",
        "            if run:\n"
        "                results = [*self._apply_commands(run)]\n"
        "                run = []\n"
        "            members",
    ),
    (
        "empty-entries-are-no-entries-of-a-run",
        "multiraft.applier",
        "            results.append(members)\n            if len(self._changes):\n",
        "            results.insert(0, members)\n            if len(self._changes):\n",
    ),
    (
        "snapshot-restores-up-to-the-log",
        "multiraft.applier",
        "        self._proposals.snapshot_restored(snapshot.index)\n",
        "        self._proposals.snapshot_restored(self._raw.raft.log.applied)\n",
    ),
    (
        "snapshot-without-those-who-learn",
        "multiraft.snapshots.builder",
        "            if snapshot_members.issuperset(members):\n",
        "            if snapshot_members.issuperset(self._replica.raw.raft.configuration.incoming):\n",
    ),
    (
        "blocks-of-a-former-term-are-not-done",
        "multiraft.requests",
        "        blocks = self._appended\n        if not blocks or blocks[-1].first",
        "        blocks = self._appended\n"
        "        while blocks and blocks[0].term < term:\n"
        "            self.fail(blocks.popleft().callbacks, Unavailable(OVERWRITTEN))\n"
        "        if not blocks or blocks[-1].first",
    ),
    (
        "changes-of-members-have-no-result",
        "multiraft.applier",
        "            results.append(members)\n",
        "            if entry.type == ENTRY_NORMAL:\n                results.append(members)\n",
    ),
    (
        "reads-wait-for-the-oldest-index",
        "multiraft.requests",
        "            self._ready.append((index, self._in_flight, tick))\n",
        "            oldest = self._ready[0][0] if self._ready else index\n"
        "            self._ready.append((min(index, oldest), self._in_flight, tick))\n",
    ),
    (
        "not-committed-is-not-done-while-others-wait",
        "multiraft.requests",
        '            self.fail(self._appended.popleft().callbacks, DeadlineExceeded("no majority '
        'confirmed it in time"))\n',
        '            known = "not_done" if self.queued else "unknown"\n'
        '            self.fail(self._appended.popleft().callbacks, DeadlineExceeded("in time", outcome=known))\n',
    ),
    (
        "quiet-leader-tells-those-that-are-silent",
        "multiraft.replica",
        "        for node, _ in reachable:\n",
        "        for node, _ in raft.peers:\n",
    ),
    (
        "lost-forwards-are-not-done-in-a-burst",
        "multiraft.requests",
        '            self.fail(callbacks, Unavailable("the connection to the leader was lost", outcome="unknown"))\n',
        '            known = "unknown" if len(callbacks) < 3 else "not_done"\n'
        '            self.fail(callbacks, Unavailable("the connection to the leader was link_lost", '
        "outcome=known))\n",
    ),
    (
        # A later reply from the same leader arrives first.
        "blocks-behind-a-new-one-are-not-done",
        "multiraft.requests",
        "        self._appended = deque(sorted((*blocks, block), key=lambda block: block.first))\n",
        "        while blocks and blocks[-1].first > first:\n"
        "            self.fail(blocks.pop().callbacks, Unavailable(OVERWRITTEN))\n"
        "        blocks.append(block)\n",
    ),
    (
        "blocks-behind-a-snapshot-are-not-done",
        "multiraft.requests",
        "        while self._appended and self._appended[0].first <= index:\n",
        "        while self._appended and self._appended[-1].first > index:\n"
        "            self.fail(self._appended.pop().callbacks, Unavailable(OVERWRITTEN))\n"
        "        while self._appended and self._appended[0].first <= index:\n",
    ),
    (
        "reads-of-a-busy-follower-at-once",
        "multiraft.replica",
        "        if context is not None:\n            self.raw.read_index(context)\n",
        "        if context is not None and raft.role == FOLLOWER and self.proposals.count:\n"
        "            self.reads.index_received(context, raft.log.committed, self.host.ticks)\n"
        "        elif context is not None:\n"
        "            self.raw.read_index(context)\n",
    ),
    (
        # The incarnations of members that joined later are not remembered.
        "incarnations-of-founders-are-remembered",
        "identity",
        "        recorded = self.peer_incarnations.get(node)\n        if recorded is not None and",
        "        recorded = self.peer_incarnations.get(node) if node in self.founders or not self.founders else None\n"
        "        if recorded is not None and",
    ),
    (
        "snapshot-is-compacted-to-what-is-applied",
        "multiraft.snapshots.builder",
        "            write = self._stores.write(number, snapshot=snapshot, compact=oldest)\n",
        "            write = self._stores.write(number, snapshot=snapshot, compact=self._replica.applier.index)\n",
    ),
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
        "index = response.index",
        "index = 0 if response.term < replica.raw.raft.term else response.index",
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
        "            index = self.raw.raft.log.last_index + 1\n            self._append(frame.data)\n",
    ),
    (
        # Two replies from a leader arrive in a different order from its log entries.
        "proposals-wait-for-the-place-after-the-last",
        "multiraft.requests",
        "        self._appended = deque(sorted((*blocks, block), key=lambda block: block.first))\n",
        "        block.first = blocks[-1].first + len(blocks[-1].callbacks)\n        blocks.append(block)\n",
    ),
    (
        # After a follower forwards several proposals in one frame, its next frame looks like a duplicate.
        "forwards-are-numbered-by-frames",
        "multiraft.requests",
        "        self._last_number += len(callbacks)\n",
        "        self._last_number += 1\n",
    ),
    (
        # A follower is partitioned from the others but has not noticed yet.
        "reads-of-a-quiet-group-at-once",
        "multiraft.group",
        "        else:\n            replica.reads.add(done, host.ticks)\n",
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
        # The power fails after a snapshot from the leader is complete, but before it is recorded in the log.
        "start-from-a-snapshot-with-the-newest-term",
        "multiraft.startup",
        "        return [stores.write(number, restore=snapshot, hard_state=HardState(term, vote, snapshot.index))]\n",
        '        newest = Snapshot(b"", snapshot.index, term, snapshot.conf_state)\n'
        "        return [stores.write(number, restore=newest, hard_state=HardState(term, vote, snapshot.index))]\n",
    ),
    (
        # A snapshot is taken in the middle of a joint change.
        "snapshot-of-members-that-will-be",
        "multiraft.snapshots.builder",
        "state = raft.configuration.conf_state()\n",
        "state = raft.configuration.conf_state()\n"
        "        state = ConfState(state.voters, (*state.learners, *state.learners_next))\n",
    ),
    (
        "snapshot-keeps-its-first-members",
        "multiraft.snapshots.builder",
        "        self.available = snapshot\n        return True\n",
        "        first = self.available.conf_state if self.available else snapshot.conf_state\n"
        '        self.available = Snapshot(b"", snapshot.index, snapshot.term, first)\n'
        "        return True\n",
    ),
)
