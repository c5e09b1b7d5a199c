"""A small library for application back ends, such as Django, Flask, FastAPI and Celery.

::

    from relay.backend import Backend

    relay = Backend("http://127.0.0.1:8080", api_key=API_KEY, secret=JWT_SECRET)
    token = relay.token("ann")
    relay.publish("news", {"headline": "Hello"})

It needs no Twisted. ``Backend`` blocks, and ``AsyncBackend`` is for asyncio. ``docs/guides/backend.md`` is the guide.

    api, async_api              the two back ends, which send messages and create game rooms
    _tokens                     signs tokens for both
    _operations                 builds their requests and reads the replies
    batch                       collects many messages for one request
    _realms                     keeps requests and tokens in the same realm
    _options                    refuses misspelt options
    results                     the values that they return
    transport, async_transport  send HTTP requests and reuse connections
    _http                       URLs, bodies and error conversion for both transports
    outbox                      sends messages as part of a PostgreSQL transaction
    _drivers                    runs the outbox's statement with any supported database library
    _triggers                   writes the SQL of the triggers that announce a table's changes
    _trigger_function           writes the function that those triggers run
    _quoting                    quotes names and texts for both
    webhooks                    verifies the requests that a node sends to the back end
    worker                      runs job handlers, in threads or on an event loop
    _threads                    the threads in which those handlers run
    _signals                    stops workers on SIGTERM and SIGINT
"""

from relay.backend.api import Backend
from relay.backend.async_api import AsyncBackend
from relay.backend.batch import Batch, BatchError
from relay.backend.outbox import Outbox
from relay.backend.results import CreatedRoom, Enqueued, LoggedOut, Published, Pushed, RoomList, RoomSummary
from relay.backend.webhooks import verify_webhook
from relay.backend.worker import Job, Worker
from relay.wire.job_tracking import Cancellation, FailJob, JobInterrupted, JobStatus, RetryJob
from relay.wire.names import to_segment

__all__ = [
    "AsyncBackend",
    "Backend",
    "Batch",
    "BatchError",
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
