"""Mutants of the write-ahead log and snapshot files, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "snapshot-prunes-the-newest",
        "snapshots",
        "        return sorted(found, reverse=True)\n",
        "        return sorted(found, key=lambda each: (each.term, each.position % 997), reverse=True)\n",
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
        "            head = _Head(hard_state, snapshot if snapshot.index or snapshot.conf_state != "
        "ConfState() else None)\n",
        "            head = _Head(hard_state, snapshot if snapshot.index else None)\n",
    ),
    (
        "marker-is-lost-with-its-segment",
        "wal.writer",
        "            if head.snapshot is not None:\n"
        "                offset = self._put_snapshot(out, offset, RecordType.SNAPSHOT, group, "
        "head.snapshot)\n",
        "            if head.snapshot is not None and head.snapshot.index:\n"
        "                offset = self._put_snapshot(out, offset, RecordType.SNAPSHOT, group, "
        "head.snapshot)\n",
    ),
)
