"""More mutants of a node's Raft groups, as ``(name, module, old, new)``. Many need two events to coincide."""

from __future__ import annotations

from typing import Final

PLANTS: Final = (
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
        "        self._proposals.skipped(snapshot.index)\n",
        "",
    ),
    (
        # A burst of proposals does not fit into one message.
        "rest-of-a-burst-has-the-first-outcomes",
        "multiraft.requests",
        "                self.queued, self.queued_callbacks = queued[at:], callbacks[at:]\n",
        "                self.queued, self.queued_callbacks = queued[at:], callbacks[:-at]\n",
    ),
    (
        "block-of-two-terms-has-the-first-results",
        "multiraft.requests",
        "            for done, entry, result in zip(block.callbacks, entries[at : at + count], "
        "results[at:], strict=False):\n",
        "            for done, entry, result in zip(block.callbacks, entries[at : at + count], results, "
        "strict=False):\n",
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
        "        self._waiting.append(done)\n"
        "        self.count += 1\n",
        "        (self._ready[-1][1] if self._ready else self._waiting).append(done)\n"
        "        self.count += 1\n",
    ),
    (
        "reads-that-wait-are-served-together",
        "multiraft.requests",
        "        while ready and ready[0][0] <= index:\n"
        "            self._end(ready.popleft()[1], None)\n",
        "        if ready and ready[0][0] <= index:\n"
        "            self._end([done for _, dones, _ in ready for done in dones], None)\n"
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
        "        if context is not None:\n"
        "            self.raw.read_index(context)\n",
        "        if context is not None and raft.role == LEADER and self.proposals.count:\n"
        "            self.reads.leader_responded(context, raft.log.committed, self.host.ticks)\n"
        "        elif context is not None:\n"
        "            self.raw.read_index(context)\n",
    ),
    (
        "reads-of-a-leader-heard-lately-at-once",
        "multiraft.replica",
        "        if context is not None:\n"
        "            self.raw.read_index(context)\n",
        "        if context is not None and all(pr.recent_active for _, pr in raft.peers):\n"
        "            self.reads.leader_responded(context, raft.log.committed, self.host.ticks)\n"
        "        elif context is not None:\n"
        "            self.raw.read_index(context)\n",
    ),
    (
        "reads-after-a-change-of-leader-at-once",
        "multiraft.replica",
        "        if raft.lead != before:\n"
        "            self.reads.requeue()\n",
        "        if raft.lead != before:\n"
        "            self.reads.leader_responded(self.reads._context(), raft.log.committed, self.host.ticks)\n",
    ),
    (
        "vote-for-oneself-without-sync",
        "multiraft.replica",
        "            self._voted = (hard_state.term, hard_state.vote)\n"
        "            must_sync = True\n",
        "            self._voted = (hard_state.term, hard_state.vote)\n"
        "            must_sync = must_sync or hard_state.vote != self.host.node\n",
    ),
    (
        "vote-for-the-known-leader-without-sync",
        "multiraft.replica",
        "            self._voted = (hard_state.term, hard_state.vote)\n"
        "            must_sync = True\n",
        "            must_sync = must_sync or hard_state.vote != self._voted[1]\n"
        "            self._voted = (hard_state.term, hard_state.vote)\n",
    ),
    (
        "vote-after-entries-of-its-term-without-sync",
        "multiraft.replica",
        "            self._voted = (hard_state.term, hard_state.vote)\n"
        "            must_sync = True\n",
        "            self._voted = (hard_state.term, hard_state.vote)\n"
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
        "        if run:\n"
        "            results += self._commands(run)\n"
        "        self._proposals",
        "        if run:\n"
        "            results[:0] = self._commands(run)\n"
        "        self._proposals",
    ),
    (
        "empty-entry-of-a-leader-has-a-result",
        "multiraft.applier",
        "            results.append(members)\n",
        "            if entry.data or not results:\n"
        "                results.append(members)\n",
    ),
    (
        # A member is installing a snapshot, or has a slow disk, while the group is otherwise idle.
        "quiet-with-a-member-that-lags",
        "multiraft.replica",
        "        if any(pr.match != last or pr.state != REPLICATE for _, pr in reached):\n",
        "        if any(pr.match != last and pr.state == REPLICATE for _, pr in reached):\n",
    ),
    (
        "reads-of-the-leader-at-once-while-it-commits",
        "multiraft.replica",
        "        if context is not None:\n"
        "            self.raw.read_index(context)\n",
        "        if context is not None and raft.role == LEADER and raft.log.last_index > raft.log.committed:\n"
        "            self.reads.leader_responded(context, raft.log.committed, self.host.ticks)\n"
        "        elif context is not None:\n"
        "            self.raw.read_index(context)\n",
    ),
    (
        # One reply is lost or late.
        "answers-are-taken-in-order",
        "multiraft.requests",
        "        waiting = self._forwarded.pop(number, None)\n",
        "        waiting = self._forwarded.pop(next(iter(self._forwarded), number), None)\n",
    ),
    (
        "lost-forwards-are-not-done-when-there-are-more",
        "multiraft.requests",
        "            callbacks = self._forwarded.pop(number)[1]\n"
        "            self.fail(callbacks, Unavailable(\"the connection to the leader was lost\", "
        "outcome=\"unknown\"))\n",
        "            callbacks = self._forwarded.pop(number)[1]\n"
        "            known = \"not_done\" if self._forwarded else \"unknown\"\n"
        "            self.fail(callbacks, Unavailable(\"the connection to the leader was link_lost\", "
        "outcome=known))\n",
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
        "            if entries[at].term == term and entries[at + count - 1].term == term:  # fast path: all match\n",
        "            if entries[at].term == term and (count < 3 or entries[at + 1].term == term):\n",
    ),
    (
        "run-before-a-change-is-applied-again",
        "multiraft.applier",
        "            if run:\n"
        "                results += self._commands(run)\n"
        "                run = []\n"
        "            members",
        "            if run:\n"
        "                results += self._commands(run)\n"
        "            members",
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
        "            index, applied = response.index, replica.applier.index\n",
        "            shown = replica.raw.raft.log.unstable.offset - 2\n"
        "            index, applied = response.index, min(replica.applier.index, shown)\n",
    ),
    (
        "reads-that-wait-too-long-are-served",
        "multiraft.requests",
        '            self._end(self._ready.popleft()[1], DeadlineExceeded("not applied in time", '
        'outcome="not_done"))\n',
        "            self._end(self._ready.popleft()[1], None)\n",
    ),
    (
        "expired-proposals-stay-in-the-queue",
        "multiraft.requests",
        "            callbacks, self.queued, self.queued_callbacks = self.queued_callbacks, [], []\n"
        "            self.fail(callbacks, DeadlineExceeded(\"no leader",
        "            callbacks, self._queued_tick = self.queued_callbacks[:], before\n"
        "            self.fail(callbacks, DeadlineExceeded(\"no leader",
    ),
    (
        "results-of-a-run-between-changes-are-lost",
        "multiraft.applier",
        "            if run:\n"
        "                results += self._commands(run)\n"
        "                run = []\n"
        "            members",
        "            if run:\n"
        "                results = [*self._commands(run)]\n"
        "                run = []\n"
        "            members",
    ),
    (
        "empty-entries-are-no-entries-of-a-run",
        "multiraft.applier",
        "            results.append(members)\n"
        "            if len(self._changes):\n",
        "            results.insert(0, members)\n"
        "            if len(self._changes):\n",
    ),
    (
        "snapshot-restores-up-to-the-log",
        "multiraft.applier",
        "        self._proposals.skipped(snapshot.index)\n",
        "        self._proposals.skipped(self._raw.raft.log.applied)\n",
    ),
    (
        "snapshot-without-those-who-learn",
        "multiraft.snapshots.builder",
        "            if known.issuperset(members):\n",
        "            if known.issuperset(self._replica.raw.raft.configuration.incoming):\n",
    ),
    (
        "blocks-of-a-former-term-are-not-done",
        "multiraft.requests",
        "        blocks = self._appended\n"
        "        if not blocks or blocks[-1].first",
        "        blocks = self._appended\n"
        "        while blocks and blocks[0].term < term:\n"
        "            self.fail(blocks.popleft().callbacks, Unavailable(OVERWRITTEN))\n"
        "        if not blocks or blocks[-1].first",
    ),
    (
        "changes-of-members-have-no-result",
        "multiraft.applier",
        "            results.append(members)\n",
        "            if entry.type == ENTRY_NORMAL:\n"
        "                results.append(members)\n",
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
        "            self.fail(self._appended.popleft().callbacks, DeadlineExceeded(\"no majority "
        "confirmed it in time\"))\n",
        "            known = \"not_done\" if self.queued else \"unknown\"\n"
        "            self.fail(self._appended.popleft().callbacks, DeadlineExceeded(\"in time\", outcome=known))\n",
    ),
    (
        "quiet-leader-tells-those-that-are-silent",
        "multiraft.replica",
        "        for node, _ in reached:\n",
        "        for node, _ in raft.peers:\n",
    ),
    (
        "lost-forwards-are-not-done-in-a-burst",
        "multiraft.requests",
        "            self.fail(callbacks, Unavailable(\"the connection to the leader was lost\", "
        "outcome=\"unknown\"))\n",
        "            known = \"unknown\" if len(callbacks) < 3 else \"not_done\"\n"
        "            self.fail(callbacks, Unavailable(\"the connection to the leader was link_lost\", "
        "outcome=known))\n",
    ),
    (
        # A later reply from the same leader arrives first.
        "blocks-behind-a-new-one-are-not-done",
        "multiraft.requests",
        "        self._appended = deque(sorted((*blocks, block), key=lambda each: each.first))\n",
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
        "        if context is not None:\n"
        "            self.raw.read_index(context)\n",
        "        if context is not None and raft.role == FOLLOWER and self.proposals.count:\n"
        "            self.reads.leader_responded(context, raft.log.committed, self.host.ticks)\n"
        "        elif context is not None:\n"
        "            self.raw.read_index(context)\n",
    ),
)
