"""Remembers which rows of an outbox table wait, and for what, so that they are neither read nor tried with each batch.

    obstacle: a destination that has refused a row ─▶ the lanes whose first row waits for it ─▶ their rows, by ID

A *lane* is a sequence of rows that keep their order: a realm's partition, or in partition 0 the rows for one
destination. When an obstacle's retry is due, one of its rows is tried. Each success doubles that number, so the work
depends on the number of obstacles, and not on that of the rows.

The rows stay in the table, which relay may not update. New rows are read after ``last_id``, and all rows up to that ID
are known here. A transaction that commits late adds rows among them, which ``reconcile`` finds.
"""

from __future__ import annotations

import heapq
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from itertools import count, islice
from typing import Final

import attrs

from relay.bridges.brokers.interfaces import Destination, RowTargets

type LaneKey = tuple[str, int] | Destination | tuple[int]
"""A realm and partition, a destination in partition 0, or the ID of an urgent row, which has a lane of its own."""
type JobKey = tuple[str, str]
"""The realm of a tracked job, and the digest of its handle."""

WAITING_ROWS_MAX: Final = 1_000_000
"""No further rows are read while this many wait."""


@attrs.define(eq=False)
class Obstacle:
    """A destination for which rows wait.

    Attributes:
        since_s: When the oldest row that it has refused was written, of those since it last accepted one.
        rows_to_try: The most rows that the next retry reads.
    """

    destination: Destination
    since_s: float
    reason: str = ""
    is_full: bool = False
    failures: int = 0
    due_at_s: float = 0.0
    rows_to_try: int = 1
    lanes: OrderedDict[LaneKey, None] = attrs.Factory(OrderedDict)


@attrs.define(eq=False)
class _Lane:
    obstacle: Obstacle
    row_ids: list[int] = attrs.Factory(list)
    """A heap, because a row can commit late."""


@attrs.frozen
class _Row:
    lane: LaneKey
    realm: str
    channels: tuple[str, ...]
    job: str
    revokes_in: str


class WaitingRows:
    """The waiting rows of one table. ``len()`` returns their number.

    Attributes:
        last_id: The ID after which new rows are read, or None if no row waits.
        late_ids: The rows up to ``last_id`` that have not been tried yet.
        id_sum: The sum of the IDs of the waiting rows.
        channels: The number of waiting publications, by realm and channel.
        row_by_job: The waiting rows of tracked jobs.
    """

    def __init__(self, backoff_s: Callable[[int], float]) -> None:
        self._backoff_s = backoff_s
        self.last_id: int | None = None
        self.late_ids: set[int] = set()
        self.id_sum = 0
        self.channels: dict[str, Counter[str]] = {}
        self.row_by_job: dict[JobKey, int] = {}
        self.obstacles: dict[Destination, Obstacle] = {}
        self._rows: dict[int, _Row] = {}
        self._lanes: dict[LaneKey, _Lane] = {}
        self._revocations_by_transaction: dict[str, set[int]] = {}
        self._retries: list[tuple[float, int, Obstacle]] = []
        self._serials = count()

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, row_id: int) -> bool:
        return row_id in self._rows

    # --- deciding whether a row may be tried

    def has_lane(self, lane_key: LaneKey) -> bool:
        """Return whether any row waits in a lane."""
        return lane_key in self._lanes

    def has_earlier_row(self, lane_key: LaneKey, row_id: int) -> bool:
        """Return whether a row with a lower ID waits in a lane."""
        lane = self._lanes.get(lane_key)
        return lane is not None and lane.row_ids[0] < row_id

    def follows_revocation(self, transaction: str, row_id: int) -> bool:
        """Return whether an earlier row of the same transaction is a logout or a removal that waits."""
        return any(earlier < row_id for earlier in self._revocations_by_transaction.get(transaction, ()))

    def is_full(self, destination: Destination) -> bool:
        """Return whether rows wait for room in a queue or inbox."""
        obstacle = self.obstacles.get(destination)
        return obstacle is not None and obstacle.is_full

    # --- changes

    def add(
        self, row_id: int, lane_key: LaneKey, targets: RowTargets, obstacle: Obstacle | None, revokes_in: str = ""
    ) -> None:
        """Let a row wait in a lane, to which it moves if it already waits in another.

        Args:
            obstacle: What the row itself waits for, or None if it is behind an earlier row of the lane.
            revokes_in: The row's transaction, if it is a logout or a removal.
        """
        known = self._rows.get(row_id)
        if known is not None:
            former = self._lanes[known.lane].obstacle
            if known.lane != lane_key or obstacle not in (None, former):
                former.rows_to_try += 1  # The row has got past it.
        if known is None or known.lane != lane_key:
            self._remove(row_id)
            self._insert(row_id, _Row(lane_key, targets.destination.realm, targets.channels, targets.job, revokes_in))
            if lane_key not in self._lanes:
                assert obstacle is not None
                self._lanes[lane_key] = _Lane(obstacle)
            heapq.heappush(self._lanes[lane_key].row_ids, row_id)

        if obstacle is not None:
            lane = self._lanes[lane_key]
            if lane.obstacle is not obstacle:
                self._leave_obstacle(lane_key, lane)
                lane.obstacle = obstacle
            self.obstacles[obstacle.destination] = obstacle
            obstacle.lanes[lane_key] = None
            obstacle.lanes.move_to_end(lane_key)  # A row that is too large for the free room must not stop other lanes.

    def obstacle_for(self, destination: Destination, written_at_s: float) -> Obstacle:
        """Return the obstacle of a destination. A new one is kept once a row waits for it."""
        obstacle = self.obstacles.get(destination) or Obstacle(destination, written_at_s)
        obstacle.since_s = min(obstacle.since_s, written_at_s)
        return obstacle

    def postpone(self, obstacle: Obstacle, now_s: float) -> None:
        """Schedule the next retry after a failure. Further failures before that retry do not count."""
        if obstacle.due_at_s <= now_s:
            obstacle.rows_to_try = 1
            obstacle.failures += 1
            self._schedule(obstacle, now_s + self._backoff_s(obstacle.failures - 1))

    def finish(self, row_id: int, now_s: float) -> None:
        """Forget a row that has been executed, and retry at once what may have waited for the same reason."""
        self.late_ids.discard(row_id)
        row = self._rows.get(row_id)
        if row is None:
            return
        obstacle = self._lanes[row.lane].obstacle
        obstacle.failures = 0
        obstacle.since_s = now_s
        obstacle.rows_to_try += 1
        self._remove(row_id)

        followers = self.obstacles.get(Destination("transaction", row.revokes_in))
        if followers is not None:
            self._schedule(followers, now_s)

    def advance(self, last_id: int, untried_ids: list[int]) -> None:
        """Note that all rows of a batch up to ``last_id`` have been deleted, wait, or are among ``untried_ids``."""
        self.late_ids.update(untried_ids)
        self.last_id = last_id if self.last_id is None else max(self.last_id, last_id)

    def reconcile(self, stored_ids: set[int]) -> None:
        """Adopt the IDs that the table has up to ``last_id``. Another node or an operator may have deleted rows."""
        for row_id in self._rows.keys() - stored_ids:
            self._remove(row_id)
        self.late_ids = stored_ids - self._rows.keys()

    def reset_if_empty(self) -> None:
        """Read from the start of the table again if no row waits."""
        if not self._rows:
            self.last_id = None
            self.late_ids.clear()
            self._retries.clear()

    # --- retries

    def due_ids(self, now_s: float, rows_max: int) -> list[int]:
        """Return the rows to try again, of which there are at most ``rows_max``. Each obstacle gets its turn."""
        ids: list[int] = []
        tried: dict[Obstacle, None] = {}
        while self._retries and self._retries[0][0] <= now_s and len(ids) < rows_max:
            due_at_s, _, obstacle = heapq.heappop(self._retries)
            if due_at_s == obstacle.due_at_s and obstacle.lanes and obstacle not in tried:
                ids += self._first_ids(obstacle, min(obstacle.rows_to_try, rows_max - len(ids)))
                tried[obstacle] = None
        for obstacle in tried:
            self._schedule(obstacle, now_s)  # It stays due until a row fails.
        return ids

    def _first_ids(self, obstacle: Obstacle, rows_max: int) -> Iterator[int]:
        lane_keys = list(islice(obstacle.lanes, rows_max))
        for lane_key in lane_keys:
            lane = self._lanes[lane_key]
            taken: list[int] = []
            while lane.row_ids and len(taken) < rows_max // len(lane_keys):
                row_id = heapq.heappop(lane.row_ids)
                if self._is_in_lane(row_id, lane_key) and row_id not in taken[-1:]:
                    taken.append(row_id)
            for row_id in taken:
                heapq.heappush(lane.row_ids, row_id)
            yield from taken

    def _schedule(self, obstacle: Obstacle, due_at_s: float) -> None:
        obstacle.due_at_s = due_at_s
        heapq.heappush(self._retries, (due_at_s, next(self._serials), obstacle))

    # --- bookkeeping

    def _insert(self, row_id: int, row: _Row) -> None:
        self._rows[row_id] = row
        self.late_ids.discard(row_id)
        self.id_sum += row_id
        if row.channels:
            self.channels.setdefault(row.realm, Counter()).update(row.channels)
        if row.job:
            self.row_by_job[row.realm, row.job] = row_id
        if row.revokes_in:
            self._revocations_by_transaction.setdefault(row.revokes_in, set()).add(row_id)

    def _remove(self, row_id: int) -> None:
        row = self._rows.pop(row_id, None)
        if row is None:
            return
        self.id_sum -= row_id
        for channel in row.channels:
            counts = self.channels[row.realm]
            counts[channel] -= 1
            if not counts[channel]:
                del counts[channel]
            if not counts:
                del self.channels[row.realm]
        if self.row_by_job.get((row.realm, row.job)) == row_id:
            del self.row_by_job[row.realm, row.job]
        if row.revokes_in:
            revocations = self._revocations_by_transaction[row.revokes_in]
            revocations.remove(row_id)
            if not revocations:
                del self._revocations_by_transaction[row.revokes_in]

        # A row in the middle of a lane stays in its heap until it gets to the front.
        lane = self._lanes[row.lane]
        while lane.row_ids and not self._is_in_lane(lane.row_ids[0], row.lane):
            heapq.heappop(lane.row_ids)
        if not lane.row_ids:
            del self._lanes[row.lane]
            self._leave_obstacle(row.lane, lane)

    def _is_in_lane(self, row_id: int, lane_key: LaneKey) -> bool:
        row = self._rows.get(row_id)
        return row is not None and row.lane == lane_key

    def _leave_obstacle(self, lane_key: LaneKey, lane: _Lane) -> None:
        obstacle = lane.obstacle
        del obstacle.lanes[lane_key]
        if not obstacle.lanes:
            del self.obstacles[obstacle.destination]
