"""Splits last values into batches that fit into one record on the links between workers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from relay.core.last_values.replicated import VALUES_PER_ITERATION
from relay.errors import RelayError
from relay.interfaces.records import LastValue
from relay.internode.peer_rpc import WorkerRpc
from relay.internode.remote_history import PIECE_BYTES


def split_into_batches(values: Iterable[LastValue]) -> Iterator[list[LastValue]]:
    """Yield ``values`` in order, in lists that are not empty."""
    batch: list[LastValue] = []
    size = 0
    for value in values:
        batch.append(value)
        size += len(value.frame)
        if len(batch) >= VALUES_PER_ITERATION or size >= PIECE_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def send_batches(
    rpc: WorkerRpc,
    worker: int,
    method: str,
    batches: Iterator[list[LastValue]],
    done: Callable[[RelayError | None], object],
) -> None:
    """Send ``batches`` to ``worker``, and then call ``done``. Each batch waits for the previous one's answer."""
    batch = next(batches, None)
    if batch is None:
        done(None)
        return

    def answered(result: object, error: RelayError | None) -> None:
        if error is None:
            send_batches(rpc, worker, method, batches, done)
        else:
            done(error)

    rpc.request(worker, method, batch, None, answered)
