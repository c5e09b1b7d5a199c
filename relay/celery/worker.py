"""Adapts a Celery worker to relay when it starts."""

from __future__ import annotations

import os
from typing import Final

from celery import Task, bootsteps
from celery.worker import WorkController, state
from celery.worker.consumer import Consumer, Gossip, Mingle, Tasks

from relay.celery.pool_gate import PoolGate

_REVOCATION_S: Final = 31 * 86_400
"""How long a worker remembers that a task is revoked. This exceeds the default of a queue's ``delay_s_max``."""


def adapt_worker(worker: WorkController) -> None:
    """Prepare a worker that has read its settings, but has neither opened its state file nor connected."""
    # A new worker learns from the others which tasks are revoked, but only on the brokers that these list.
    Mingle.compatible_transports.add("relay")
    Gossip.compatible_transports.add("relay")

    with worker.app.connection_for_read() as connection:
        if connection.transport.driver_type != "relay":
            return
    worker.app.steps["consumer"].add(RunAtMostOnce)
    if worker.statedb:
        _prolong_revocations()


def _prolong_revocations() -> None:
    """Outlast the longest delay, unless the site has chosen a time. A worker sees a task only when that is due."""
    is_chosen = "CELERY_WORKER_REVOKE_EXPIRES" in os.environ or state.revoked.expires != state.REVOKE_EXPIRES
    if not is_chosen:
        state.revoked.expires = _REVOCATION_S


class RunAtMostOnce(bootsteps.StartStopStep):  # type: ignore[misc]
    """Has a worker without ``acks_late`` give back its prefetched tasks when the node stops."""

    requires = (Tasks,)

    def start(self, consumer: Consumer) -> None:
        """Set up the channel for tasks. Celery calls this for each new connection, before it consumes."""
        if not all(map(_is_acknowledged_at_start, consumer.app.tasks.values())):
            return
        pool = consumer.pool
        if not isinstance(pool.on_apply, PoolGate):
            pool.on_apply = PoolGate(pool, consumer.controller.semaphore)
        consumer.task_consumer.channel.gives_back_prefetched = True


def _is_acknowledged_at_start(task: Task) -> bool:
    # A strategy of its own, as for batches, can run a task without passing its request to the pool.
    return not task.acks_late and task.Strategy == Task.Strategy
