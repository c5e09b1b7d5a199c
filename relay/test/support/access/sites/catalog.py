"""What the manual requires for each admin operation and built-in procedure, and a harmless request for it.

A request may fail for any reason other than access, as one for a queue that does not exist does.
"""

from typing import NamedTuple

NAME = "<name>"
"""Stands for a channel, procedure, queue, room or user, which a key's ``names`` may not cover."""
ABSENT = "absent"
DOCUMENT = "prices"
DOCUMENT_CHANNEL = f"config.{DOCUMENT}"
KEY_GROUP = "orders"


class Operation(NamedTuple):
    """An admin operation (http-api.md).

    Attributes:
        names: The names that a key must be allowed to use.
        session_needs: The actions and names that a session must be allowed by itself (key-value.md, "Access").
    """

    role: str
    fields: dict
    is_node_wide: bool = False
    names: tuple = ()
    session_needs: tuple = ()


def _in_realm(role, **fields):
    return Operation(role, fields)


def _named(role, **fields):
    return Operation(role, fields, names=(NAME,))


def _node_wide(role, **fields):
    return Operation(role, fields, is_node_wide=True)


def _on_keys(procedure, **fields):
    return Operation("admin", fields, is_node_wide=True, session_needs=(("call", procedure),))


def _on_documents(procedure, action, channel, **fields):
    return Operation("admin", fields, True, (channel,), (("call", procedure), (action, channel)))


def _each(names, operation):
    return dict.fromkeys(names.split(), operation)


OPERATIONS = {
    "publish": _named("publish", channel=NAME, text="hello"),
    "push": _named("publish", name="note", user=NAME, text="hello"),
    "enqueue": _named("publish", queue=NAME, text="hello"),
    "call": _named("publish", name=NAME, text="hello"),
    "broadcast": _named("publish", channels=[NAME], text="hello"),
    "batch": _named("publish", steps=[{"publish": {"channel": NAME, "text": "hello"}}]),
    **_each("channel.show channel.presence channel.history channel.follow", _named("read", channel=NAME)),
    **_each("channel.purge retained.delete", _named("operate", channel=NAME)),
    **_each("channel.subscribe channel.unsubscribe channel.remove", _named("operate", channel=NAME, user=ABSENT)),
    **_each("queue.peek queue.jobs queue.workers", _named("read", queue=NAME)),
    **_each("queue.requeue queue.remove", _named("operate", queue=NAME, offsets=[1])),
    **_each("queue.purge queue.forget queue.pause queue.resume", _named("operate", queue=NAME)),
    "queue.job": _named("read", queue=NAME, offset=1),
    **_each("queue.cancel queue.run", _named("operate", queue=NAME, offset=1)),
    "queue.withdraw": _named("publish", queue=NAME, offset=1, cancel_key="a key that no job of this queue has"),
    **_each("job.status job.cancel", _named("publish", handle=f"relay_{'A' * 43}:1:{NAME}")),
    "queue.turn": _named("publish", queue=NAME, busy=True),
    "room.create": _named("publish", room=NAME),
    "room.call": _named("publish", room=NAME, method=ABSENT),
    **_each("room.reload room.close", _named("operate", room=NAME)),
    **_each(
        "channel.list retained.list queue.list schedule.list session.list user.list procedure.list "
        "room.list tunnel.list direct.list turn.list webhook.list bridge.list node.show node.figures node.refusals "
        "node.charts trace realm.list",
        _in_realm("read"),
    ),
    "session.show": _in_realm("read", session=ABSENT),
    "user.show": _in_realm("read", user=ABSENT),
    "procedure.show": _in_realm("read", procedure=ABSENT),
    **_each("session.end session.refresh token.revoke", _in_realm("operate", user=ABSENT)),
    "token.check": _in_realm("operate", token=ABSENT),
    "token.issue": _in_realm("admin", user=ABSENT),
    "realm.delete": _in_realm("admin", confirm=ABSENT),
    "webhook.retry": _in_realm("operate", webhook=ABSENT),
    "tunnel.open": _in_realm("admin", tunnel=ABSENT, user=ABSENT, kind="tcp", target=ABSENT),
    "tunnel.close": _in_realm("operate", tunnel=ABSENT),
    "kv.groups": _on_keys("$raft.status"),
    **_each("kv.list kv.leases", _on_keys("$raft.range")),
    "kv.elections": _on_keys(f"$keys.{KEY_GROUP}.range", group=KEY_GROUP),
    "kv.show": _on_keys("$raft.range", key=ABSENT),
    "kv.documents": _on_documents("$config.get", "subscribe", "config.**"),
    "kv.document": _on_documents("$config.get", "subscribe", DOCUMENT_CHANNEL, name=DOCUMENT),
    "kv.save": _on_documents("$config.put", "publish", DOCUMENT_CHANNEL, name=DOCUMENT, text="1"),
    **_each(
        "application.list application.errors cluster.show cluster.status problem.list node.log node.config "
        "application.openapi node.check listener.list logger.list drain.show drain.follow "
        "proxy.show proxy.get proxy.versions",
        _node_wide("read"),
    ),
    **_each("application.running node.reload node.restart logger.reset drain.cancel", _node_wide("admin")),
    **_each("cluster.transfer cluster.add cluster.promote cluster.remove", _node_wide("admin", node=99)),
    "node.profile": _node_wide("admin", seconds=0.01),
    **_each("listener.start listener.stop", _node_wide("admin", listener=ABSENT)),
    "logger.set": _node_wide("admin", logger=ABSENT, level="debug"),
    "proxy.set": _node_wide("admin", table={}, check=True),
    **_each("proxy.add proxy.drain proxy.remove", _node_wide("admin", pool=ABSENT, backend="127.0.0.1:1")),
    "proxy.rollback": _node_wide("admin", version=1),
    "drain.start": _node_wide("admin", over_s=3600),  # It comes last, because it may disconnect its caller.
}


def spans_realms(operation):
    """Return whether an operation can act in all realms at once (authentication.md, "The realm of a request")."""
    if operation.startswith("kv."):
        return operation not in ("kv.documents", "kv.document", "kv.save")
    if operation in ("token.revoke", "token.check", "tunnel.list", "tunnel.close", "realm.list", "queue.turn"):
        return True
    subjects = ("session.", "webhook.", "bridge.", "direct.", "turn.", "node.")
    return operation.startswith(subjects) or OPERATIONS[operation].is_node_wide


class Procedure(NamedTuple):
    """A built-in procedure (permissions.md).

    Attributes:
        needs: The actions and names that its caller's permissions and role must allow, apart from the call itself.
    """

    arguments: object
    needs: tuple = ()


def _family(prefix, names, arguments=(), *needs):
    return {f"{prefix}.{name}": Procedure(dict(arguments), needs) for name in names.split()}


def _key_procedures(prefix):
    return {
        **_family(prefix, "get put delete", {"key": ABSENT}),
        **_family(prefix, "range watch session_open status snapshot"),
        **_family(prefix, "txn", {"then": []}),
        **_family(prefix, "lease_grant", {"ttl_s": 10}),
        **_family(prefix, "lease_keep", {"leases": [10**9]}),
        **_family(prefix, "lease_revoke", {"lease": 10**9}),
        **_family(prefix, "session_close", {"session": 10**9}),
        **_family(prefix, "election", {"election": ABSENT}),
        **_family(prefix, "campaign resign", {"election": ABSENT, "candidate": ABSENT, "lease": 10**9}),
        **_family(prefix, "transfer", {"node": 99}),
    }


PRIVILEGED_PROCEDURES = {
    **_key_procedures("$raft"),
    **_key_procedures(f"$keys.{KEY_GROUP}"),
    **_family("$raft", "member_add member_promote member_remove", {"node": 99}),
    **_family("$config", "get watch", {"name": DOCUMENT}, ("subscribe", DOCUMENT_CHANNEL)),
    **_family("$config", "put", {"name": DOCUMENT, "text": "1"}, ("publish", DOCUMENT_CHANNEL)),
    **_family("$config", "delete", {"name": ABSENT}, ("publish", f"config.{ABSENT}")),
    **_family("$backup", "start", {"log_bytes_max": ABSENT}),
    **_family("$backup", "read", {"backup": ABSENT, "offset": 0}),
    **_family("$backup", "cancel", {"backup": ABSENT}),
    **_family("$backup", "stop"),
}
"""Only a ``call`` pattern with the same first segment opens these."""

OPEN_PROCEDURES = {
    **_family("$room", "join list", {"room": NAME}, ("call", NAME)),
    **_family("$room", "ask", {"room": NAME, "name": ABSENT}),
    **_family("$room", "leave", {"room": NAME, "member": ABSENT}),
    **_family("$direct", "call", {"user": NAME}, ("direct", NAME)),
    **_family("$direct", "rejoin", {"user": NAME, "call": "a" * 22, "key": ABSENT}, ("direct", NAME)),
    **_family("$direct", "end", {"call": ABSENT}),
    **_family("$direct", "path plan result send signal servers verify"),
    **_family("$turn", "credentials"),
    **_family("$tunnel", "carrier close health open open_protected"),
    **_family("$files", "cancel data done hashes read remove waiting"),
    **_family("$files", "offer", {"name": ABSENT, "size": 1, "root": "0" * 64, "to": NAME}, ("push", NAME)),
    **_family("$route", "bind unbind", {"procedure": NAME, "key": ABSENT}),
}
"""These need no ``call`` permission. They are limited by other permissions, or to what the session already has."""

META_PROCEDURES = {
    **_family("$wamp.session", "count list get"),
    **_family("$wamp.registration", "list lookup match get list_callees count_callees"),
    **_family("$wamp.subscription", "list lookup match get list_subscribers count_subscribers"),
}
"""They need a ``call`` permission for their name without the ``$``."""

DESTRUCTIVE_META_PROCEDURES = {
    **_family("$wamp.session", "kill kill_by_authid kill_by_authrole kill_all", {ABSENT: 1}),
    **_family("$wamp.registration", "remove_callee"),
    **_family("$wamp.subscription", "remove_subscriber"),
}
"""They need a ``call`` pattern that starts with ``wamp.``."""

PROCEDURES = PRIVILEGED_PROCEDURES | OPEN_PROCEDURES | META_PROCEDURES | DESTRUCTIVE_META_PROCEDURES
