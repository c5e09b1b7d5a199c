"""More mutants of snapshots, node start-up and the log, as ``(name, module, old, new)``."""

from __future__ import annotations

from typing import Final

GROUPS: Final = (
    (
        # The incarnations of members that joined later are not remembered.
        "incarnations-of-founders-are-remembered",
        "identity",
        "        known = self.peer_incarnations.get(node)\n"
        "        if known is not None and",
        "        known = self.peer_incarnations.get(node) if node in self.founders or not self.founders else None\n"
        "        if known is not None and",
    ),
    (
        "snapshot-is-compacted-to-what-is-applied",
        "multiraft.snapshots.builder",
        "            write = self._stores.write(number, snapshot=snapshot, compact=oldest)\n",
        "            write = self._stores.write(number, snapshot=snapshot, "
        "compact=self._replica.applier.index)\n",
    ),
)

STORE: Final = (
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
