"""The client libraries.

The Python client consists of a state machine that does no I/O, and a thin adapter for each supported event loop.

::

    from relay.client import connect

    async with await connect("tcp://127.0.0.1:8000", user="ann") as client:
        print((await client.call("add", [1, 2])).value)

``relay.client.connect`` is for asyncio; on Twisted, use ``relay.client.tx.connect``. The other names exported here work
with both event loops. Each name is imported on first use, so importing this package loads no event loop.

==========================  ====================================================================
tx, aio                     the client for Twisted and for asyncio
api, queues, rooms, events  the methods that applications call and the objects that they receive
subscriptions               the handles of subscriptions, streams and registrations
subscription_tokens         keeps a subscription's token fresh
mistakes                    warns of subscriptions that receive less than expected
message_iterator            the base class of the iterators over messages
unhandled_events            finds the events that the application has not handled yet
call_runner                 runs the application's procedure handlers
consumption, queue_leases   queue consumers, and the leases of their messages
queue_worker                runs the application's handler for queue messages
supervised_worker           does that for a handler with options such as a time limit
job_attempt                 supervises one run of a handler, and reports its progress
job_results                 decides whether a job's followers get its result
running_jobs                interrupts and releases the jobs that outlast a stop
last_values_view            a mapping that follows the last values of a pattern
job_following               follows and cancels tracked jobs
room_snapshots              buffers a game room's snapshots, and estimates its clock
_room_requests              holds a player's moves while a new session regains the seat
coordination                keys, locks, elections and application configuration
options                     the client's identity and limits
protocol                    the state machine: handshake, resume, subscriptions, calls, queues
driver, callbacks, runtime  connect the state machine to an event loop
launcher                    starts the application's callbacks
background                  runs clients in a thread, for the adapters to Celery and Channels
transports                  framing and adapters for each transport
direct, files, tunnels      peer-to-peer connections, file transfers and tunnels
tracing                     OpenTelemetry trace propagation
timestamps, log_throttle    converts times, and limits repeated log messages
browser                     the JavaScript client, which a node serves as ``/relay.js``
==========================  ====================================================================
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from relay.client.aio import connect
    from relay.client.api import Client
    from relay.client.consumption import Consumption, Delivery
    from relay.client.coordination.leases import LeaseLost
    from relay.client.coordination.transactions import Delete, Get, Key, Put
    from relay.client.direct.conversation import Direct
    from relay.client.events import Answer, Call, LastValues, Published, Pushed
    from relay.client.last_values_view import LastValuesView
    from relay.client.options import ClientOptions, DirectSettings, KcpSettings, SecureChannel, TlsFiles
    from relay.client.protocol.connection import CannotConnect
    from relay.client.protocol.effects import Changed
    from relay.client.queues import Queued
    from relay.client.rooms import JoinedRoom
    from relay.client.subscriptions import Pushes, Registration, Replies, Subscription
    from relay.errors import ApplicationError, RelayError
    from relay.wire.events import Event, History
    from relay.wire.job_tracking import FailJob, JobInterrupted, JobStatus, RetryJob

__all__ = [
    "Answer", "ApplicationError", "Call", "CannotConnect", "Changed", "Client", "ClientOptions", "Consumption",
    "Delete", "Delivery", "Direct", "DirectSettings", "Event", "FailJob", "Get", "History", "JobInterrupted",
    "JobStatus", "JoinedRoom", "KcpSettings", "Key", "LastValues", "LastValuesView", "LeaseLost", "Published",
    "Pushed", "Pushes", "Put", "Queued", "Registration", "RelayError", "Replies", "RetryJob", "SecureChannel",
    "Subscription", "TlsFiles", "connect",
]  # fmt: skip

_EXPORTS = {
    "relay.client.aio": ("connect",),
    "relay.client.api": ("Client",),
    "relay.client.consumption": ("Consumption", "Delivery"),
    "relay.client.coordination.leases": ("LeaseLost",),
    "relay.client.coordination.transactions": ("Delete", "Get", "Key", "Put"),
    "relay.client.direct.conversation": ("Direct",),
    "relay.client.events": ("Answer", "Call", "LastValues", "Published", "Pushed"),
    "relay.client.options": ("ClientOptions", "DirectSettings", "KcpSettings", "SecureChannel", "TlsFiles"),
    "relay.client.protocol.connection": ("CannotConnect",),
    "relay.client.protocol.effects": ("Changed",),
    "relay.client.queues": ("Queued",),
    "relay.client.rooms": ("JoinedRoom",),
    "relay.client.last_values_view": ("LastValuesView",),
    "relay.client.subscriptions": ("Pushes", "Registration", "Replies", "Subscription"),
    "relay.errors": ("ApplicationError", "RelayError"),
    "relay.wire.events": ("Event", "History"),
    "relay.wire.job_tracking": ("FailJob", "JobInterrupted", "JobStatus", "RetryJob"),
}

if not TYPE_CHECKING:  # Otherwise a type checker would accept any name.

    def __getattr__(name: str) -> object:
        for module, names in _EXPORTS.items():
            if name in names:
                return getattr(importlib.import_module(module), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
