"""A small synchronous library for application back ends, such as Django, Flask and Celery.

::

    from relay.backend import Backend

    relay = Backend("http://127.0.0.1:8080", api_key=API_KEY, secret=JWT_SECRET)
    token = relay.token("ann")
    relay.publish("news", {"headline": "Hello"})

It needs no event loop and no Twisted. ``docs/guides/backend.md`` is the guide.

    api         signs tokens, sends messages and creates game rooms
    outbox      sends messages as part of a PostgreSQL transaction
    _drivers    runs the outbox's statement with any supported database library
    transport   HTTP requests, connection reuse and error conversion
    webhooks    verifies the requests that a node sends to the back end
    worker      runs job handlers, in threads or on an event loop
    _threads    the threads in which those handlers run
    _signals    stops workers on SIGTERM and SIGINT
"""

from relay.backend.api import (
    Backend,
    Cancellation,
    CreatedRoom,
    Enqueued,
    LoggedOut,
    Published,
    Pushed,
    RoomList,
    RoomSummary,
)
from relay.backend.outbox import Outbox
from relay.backend.webhooks import verify_webhook
from relay.backend.worker import Job, Worker
from relay.wire.job_tracking import FailJob, JobInterrupted, JobStatus, RetryJob
from relay.wire.names import to_segment

__all__ = [
    "Backend",
    "Cancellation",
    "CreatedRoom",
    "Enqueued",
    "FailJob",
    "Job",
    "JobInterrupted",
    "JobStatus",
    "LoggedOut",
    "Outbox",
    "Published",
    "Pushed",
    "RetryJob",
    "RoomList",
    "RoomSummary",
    "Worker",
    "to_segment",
    "verify_webhook",
]
