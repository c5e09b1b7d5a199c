"""Mutants of Raft group snapshots and node start-up, as ``(name, module, old, new)``."""

from __future__ import annotations

from typing import Final

PLANTS: Final = (
    (
        "emptied-node-comes-back",
        "identity",
        "        if known is not None and known != incarnation:\n",
        "        if known is not None and known < incarnation < known:\n",
    ),
    (
        "snapshot-labelled-later",
        "multiraft.snapshots.builder",
        "        index = replica.applier.index\n",
        "        index = raft.log.committed\n",
    ),
    (
        "snapshot-labelled-earlier",
        "multiraft.snapshots.builder",
        "        index = replica.applier.index\n",
        "        index = max(1, replica.applier.index - 1)\n",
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
        "            if known.issuperset(members):\n",
        "            if True:\n",
    ),
    (
        "snapshot-of-old-members",
        "multiraft.snapshots.builder",
        "        term, state = raft.log.term(index), raft.configuration.conf_state()\n",
        "        term, state = raft.log.term(index), self.available.conf_state if self.available "
        "else raft.configuration.conf_state()\n",
    ),
    (
        "snapshot-of-newest-term",
        "multiraft.snapshots.builder",
        "        term, state = raft.log.term(index), raft.configuration.conf_state()\n",
        "        term, state = raft.term, raft.configuration.conf_state()\n",
    ),
    (
        "snapshot-cut-loses-a-piece",
        "multiraft.snapshots.builder",
        "            for at in range(0, len(chunk), size):\n",
        "            for at in range(0, len(chunk) - 1, size + (len(chunk) > 4 * size)):\n",
    ),
    (
        "chunks-in-any-order",
        "multiraft.snapshots.receiver",
        "        if frame.number != receiving.expected:\n",
        "        if frame.number < receiving.expected:\n",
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
        "received-snapshot-is-not-committed",
        "multiraft.snapshots.receiver",
        "            receiving.writer.commit()\n"
        "            identity",
        "            receiving.writer._store.files.rename(receiving.writer._temporary, "
        "receiving.writer._path)\n"
        "            identity",
    ),
    (
        "sending-is-never-given-up",
        "multiraft.snapshots.manager",
        "        if self.sending.busy:\n",
        "        if False:\n",
    ),
    (
        "sending-failed-is-not-told",
        "multiraft.snapshots.sender",
        "        self._stop_sending(sending.node)\n"
        "        self._report(sending.node, failed=True)\n",
        "        self._stop_sending(sending.node)\n",
    ),
    (
        "restore-record-is-not-written",
        "multiraft.startup",
        "    if replaced:\n",
        "    if False:\n",
    ),
    (
        "restore-record-forgets-term",
        "multiraft.startup",
        "        term = max(hard_state.term, snapshot.term)\n",
        "        term = snapshot.term\n",
    ),
    (
        "start-applies-from-the-log",
        "multiraft.startup",
        "    return GroupStartState(ReplicaStorage(log, snapshot.conf_state), snapshot.conf_state, "
        "snapshot.index, snapshot)\n",
        "    return GroupStartState(ReplicaStorage(log, snapshot.conf_state), snapshot.conf_state, "
        "log.first_index() - 1, snapshot)\n",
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
        "restore-record-forgets-commit",
        "multiraft.startup",
        "HardState(term, vote, snapshot.index))]\n"
        "    if log",
        "HardState(term, vote, 0))]\n"
        "    if log",
    ),
)
