"""Mutants of the write-ahead log and snapshot files, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "snapshot-prunes-the-newest",
        "snapshots",
        "        return sorted(snapshots, reverse=True)\n",
        "        return sorted(snapshots, key=lambda kept: (kept.term, kept.position % 997), reverse=True)\n",
    ),
    (
        "urgent-is-not-counted",
        "wal.queue",
        "            self._urgent_taken += submission.urgent\n",
        "            self._urgent_taken += 1\n",
    ),
    (
        # Segments that are created after a restart do not record which node owns the log.
        "marker-is-lost-in-a-second-life",
        "wal.writer",
        "            has_snapshot = snapshot.index or snapshot.conf_state != ConfState()\n",
        "            has_snapshot = snapshot.index\n",
    ),
    (
        "marker-is-lost-with-its-segment",
        "wal.writer",
        "            if state.snapshot is not None:\n"
        "                offset = self._encode_snapshot(out, offset, RecordType.SNAPSHOT, group, "
        "state.snapshot)\n",
        "            if state.snapshot is not None and state.snapshot.index:\n"
        "                offset = self._encode_snapshot(out, offset, RecordType.SNAPSHOT, group, "
        "state.snapshot)\n",
    ),
)
