"""Each thing that a client can hold or store, and how one client takes as much of it as it is allowed."""

import hashlib
import resource
from collections.abc import Callable
from typing import NamedTuple

from relay.config.cluster import ClusterKeys
from relay.config.limits import Limits
from relay.test.support.neighbours.connection import frame

LIMITS = Limits()
LONG_MS = 600_000
LARGE_TEXT = "x" * 60_000


class Holding(NamedTuple):
    """One way in which a client uses a node.

    Attributes:
        take: Called with the client's ``Connection``. It returns once the client holds all that it can.
        limits: The settings that stop the client, each named by its section's class.
        same_request: A request for the same thing, which another realm must be able to make too.
        problem: A part of the problem that the node reports with the default settings, if the client then uses up
            something that all realms share.
        has_share: Whether the production checklist has a setting that leaves some of that for other realms. If it has
            none, it tells operators to grant the permission only to their own services, or only for a few names.
        share_problem: A part of the problem that the node reports when the client has filled that share.
        not_in: The topologies that do not have these limits, or in which each process counts for itself.
    """

    take: Callable
    limits: str
    same_request: dict
    problem: str = ""
    has_share: bool = False
    share_problem: str = ""
    not_in: tuple = ()

    @property
    def name(self):
        """The name of the holding, which is also its client's realm."""
        return self.take.__name__


def take_until_refused(client, make_request, *reasons):
    """Repeat a request until the node refuses it, which must be for one of ``reasons``."""
    error = client.repeat_until_refused(make_request)
    assert any(reason in str(error) for reason in reasons), error


def start_until_refused(client, request, count, *reasons):
    """Start ``count`` requests that never end, and one more. At least one must be refused, for one of ``reasons``."""
    client.start_all([request] * count)
    error = client.request(request)
    assert any(reason in str(error) for reason in reasons), error


def sessions(client):
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for _ in range(LIMITS.sessions_per_user_max):
        greeting = client.open_another().greeting
    assert "sessions_per_user_max" in str(greeting), greeting


def subscriptions(client):
    take_until_refused(client, lambda number: frame("subscribe", f"a{number}.*"), "patterns_max")
    take_until_refused(client, lambda number: frame("subscribe", f"a{number}"), "subscriptions_max")


def subscription_options(client):
    options = {"tags": {f"tag{number}": "x" * 200 for number in range(16)}, "info": "x" * 1000}
    take_until_refused(client, lambda number: frame("subscribe", f"a{number}", options), "subscription_bytes_max")


def registrations(client):
    take_until_refused(client, lambda number: frame("register", f"a{number}"), "registrations_max")
    take_until_refused(
        client, lambda number: frame("pull", "$route.bind", {"procedure": "a0", "key": str(number)}), "routes_max"
    )


def calls_to_a_client(client):
    client.request(frame("register", "silent"))
    call = frame("pull", "silent", deadline_ms=LONG_MS)
    start_until_refused(client, call, LIMITS.pending_pulls_max, "pending_pulls_max")


def calls_to_a_plugin(client):
    call = frame("pull", "shop.wait", deadline_ms=LONG_MS)
    start_until_refused(client, call, LIMITS.pending_pulls_max, "pending_pulls_max", "running_per_client_max")


def large_calls(client):
    call = frame("pull", "shop.wait", deadline_ms=LONG_MS)
    start_until_refused(client, call | {"body": {"padding": "x" * 1_000_000}}, 70, "pending_bytes_max")


def pushes_to_a_plugin(client):
    take_until_refused(client, lambda _: frame("push", "shop.note"), "running_max", "running_per_client_max")


def document_watches(client):
    watch = frame("pull", "$config.watch", {"name": "prices"}, deadline_ms=LONG_MS)
    start_until_refused(client, watch, LIMITS.pending_pulls_max, "pending_pulls_max")


def key_watches(client):
    watch = frame("pull", "$raft.watch", {"prefix": "quiet/"}, deadline_ms=LONG_MS)
    start_until_refused(client, watch, ClusterKeys().watches_max, "watches_max")


def key_writes(client):
    """Leave writes in flight, more than the node accepts at once."""
    client.start_all([frame("pull", "$raft.put", {"key": "busy", "value": "1"})] * 2000)


def document_writes(client):
    """Leave writes in flight, more than the node accepts at once."""
    client.start_all([frame("pull", "$config.put", {"name": "busy", "text": "1"})] * 2000)


def leases(client):
    take_until_refused(client, lambda _: frame("pull", "$raft.lease_grant", {"ttl_s": 3600}), "leases are the limit")


def documents(client):
    take_until_refused(
        client,
        lambda number: frame("pull", "$config.put", {"name": f"a{number}", "text": LARGE_TEXT, "format": "text"}),
        "bytes of keys and values are the limit",
        "realm_documents_percent",
    )


def jobs(client):
    take_until_refused(
        client, lambda _: frame("push", "work", LARGE_TEXT, queue="jobs"), "the store is full", "realm_bytes_max"
    )


def queues(client):
    take_until_refused(client, lambda number: frame("consume", f"a{number}"), "consumers_max")
    take_until_refused(client, lambda number: frame("push", "work", 1, queue=f"b{number}"), "queues_max")


def histories(client):
    take_until_refused(client, lambda number: frame("publish", f"kept.{number}", 1), "channels_max")


def last_values(client):
    take_until_refused(client, lambda number: frame("publish", f"a{number}", 1, flags=["retained"]), "values_max")
    take_until_refused(
        client, lambda number: frame("publish", f"a{number}", LARGE_TEXT, flags=["retained"]), "bytes_max"
    )


def offer(name, size):
    root = hashlib.sha256(name.encode()).hexdigest()
    return frame("pull", "$files.offer", {"name": name, "size": size, "root": root, "to": "bob"})


def uploads(client):
    """Offer files without sending them. An upload counts with its whole size from the start."""
    take_until_refused(client, lambda number: offer(f"large{number}", 100 << 20), "user_bytes_max")
    take_until_refused(client, lambda number: offer(f"small{number}", 1), "user_files_max")


def join(room):
    return frame("pull", "$room.join", {"room": room, "create": True})


def rooms(client):
    """Create rooms and leave them, which keeps them open for a while, and then stay in the last ones."""
    for number in range(2000):
        answer = client.request(join(f"table.a{number}"))
        if answer["kind"] == "reply":
            client.request(frame("pull", "$room.leave", {name: answer["body"][name] for name in ("room", "member")}))
        elif "rooms_per_session_max" not in str(answer):  # A room on another node frees its seat a little later.
            break
    assert "rooms_per_creator_max" in str(answer), answer
    take_until_refused(
        client, lambda number: frame("pull", "$room.join", {"room": f"table.a{number}"}), "rooms_per_session_max"
    )


PUT_DOCUMENT = frame("pull", "$config.put", {"name": "prices", "text": LARGE_TEXT, "format": "text"})
GRANT_LEASE = frame("pull", "$raft.lease_grant", {"ttl_s": 5})
GREET = frame("pull", "shop.greet", "Bob")

HOLDINGS = (
    Holding(sessions, "Limits.sessions_per_user_max", GREET, not_in=("workers",)),
    Holding(subscriptions, "Limits.subscriptions_max Limits.patterns_max", frame("subscribe", "other.*")),
    Holding(subscription_options, "Limits.subscription_bytes_max", frame("subscribe", "other", {"info": "x"})),
    Holding(registrations, "Limits.registrations_max Limits.routes_max", frame("register", "other")),
    Holding(calls_to_a_client, "Limits.pending_pulls_max", GREET),
    Holding(large_calls, "Limits.pending_bytes_max", GREET),
    Holding(document_watches, "", frame("pull", "$config.put", {"name": "small", "text": "1"})),
    Holding(document_writes, "", GRANT_LEASE),
    Holding(key_writes, "ClusterKeys.writes_max", GREET),
    Holding(uploads, "FileStore.user_bytes_max FileStore.user_files_max", offer("other", 100 << 20)),
    Holding(rooms, "Rooms.rooms_per_creator_max Rooms.rooms_per_session_max", join("table.other")),
    Holding(
        key_watches,
        "ClusterKeys.watches_max",
        frame("pull", "$raft.watch", {"prefix": "other/"}),
        problem="keys.watches_max",
    ),
    Holding(
        histories,
        "Store.channels_max",
        frame("publish", "kept.other", 1),
        problem="store.channels_max",
        not_in=("cluster", "redis"),
    ),
    Holding(
        queues,
        "QueueLimits.consumers_max QueueLimits.queues_max",
        frame("push", "work", 1, queue="other"),
        problem="queue_limits.queues_max",
    ),
    Holding(
        last_values,
        "LastValues.values_max LastValues.bytes_max",
        frame("publish", "other", 1, flags=["retained"]),
        problem="last_values.bytes_max",
    ),
    Holding(leases, "ClusterKeys.leases_max", GRANT_LEASE, problem="keys.leases_max"),
    Holding(documents, "ClusterKeys.bytes_max Limits.realm_documents_percent", PUT_DOCUMENT, has_share=True),
    Holding(
        jobs,
        "Store.file_bytes_max Store.realm_bytes_max",
        frame("push", "work", LARGE_TEXT, queue="jobs"),
        problem="store.realm_bytes_max",
        has_share=True,
        share_problem="the realm is 'jobs'",
        not_in=("redis",),
    ),
    Holding(calls_to_a_plugin, "Handlers.running_max", GREET, has_share=True),
    Holding(pushes_to_a_plugin, "Handlers.running_per_client_max", GREET, has_share=True),
)
"""What is stored stays on the node, so the holdings that use something up come last."""
