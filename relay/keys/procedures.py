"""The ``$raft.…`` procedures, through which clients and ``relay raft`` use the key-value store and manage the cluster.

They can be called on any node. Each procedure takes an object as its argument. The table shows the fields of that
object, followed by the fields of the response:

    put                  key, value or data, lease, absent or revision or equals ─▶ revision, previous
    get                  key, stale ─▶ a pair, or ``not_found``
    range                prefix, start, end, limit, stale ─▶ revision, pairs, next
    delete               key or prefix, revision ─▶ revision, deleted
    txn                  compare, then, otherwise ─▶ revision, succeeded, outputs
    watch                prefix, revision ─▶ a stream of (revision, events), until the call's deadline
    lease_grant          ttl_s ─▶ lease
    lease_keep           leases ─▶ lost
    lease_revoke         lease ─▶ deleted
    session_open         ─▶ session
    session_close        session ─▶ session
    campaign             election, candidate, lease, value ─▶ candidate, token, state
    resign, election     election, candidate ─▶ candidate, token, state
    status               ─▶ node, leader, term, members, …
    member_add, member_promote, member_remove
                         node, and force for a removal ─▶ members: voters, learners, outgoing
    transfer             node (0 picks the best) ─▶ leader
    snapshot             ─▶ index

A request passes text in ``value``, or bytes in ``data`` (as base64 in JSON). A response uses ``value`` if the stored
bytes are valid UTF-8 and contain no control characters except tabs and line breaks. Otherwise it uses ``data``.

To make a write safe to retry, open a session with ``session_open``. Pass the session's ID as ``client``, the write's
sequence number as ``seq``, and the number up to which you have received all results as ``ack``. The write is then
applied only once, even if it is repeated on another node.

Reads are linearizable by default. If ``stale`` is set, a read returns this node's local state immediately.

Clients cannot access relay's internal keys (see ``relay.keys.kv.internal_keys``). A request that names such a key is
denied, and a request for a prefix skips them.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import closing
from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from relay import app, errors
from relay.cluster.raft.types import ConfState
from relay.interfaces.raft import MemberChange
from relay.keys.kv import commands, elections
from relay.keys.kv.internal_keys import covers_internal, is_internal
from relay.keys.kv_client import KeyValueClient
from relay.keys.majority_check import as_unavailable
from relay.util.coroutines import as_deferred

PAIRS_MAX: Final = 1000
"""The maximum number of pairs in one ``range`` response."""
ANSWER_BYTES_MAX: Final = 262_144
"""The maximum total size of the keys and values in a response that has several items.

Even after JSON escaping or base64 encoding, this much data fills only half of a frame of the default maximum size.
"""
EVENTS_MAX: Final = 256
"""The maximum number of events in one ``watch`` response."""
_CONTROL: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f]")
"""The control characters that cause a value to be returned as binary data. JSON would need six bytes to escape each."""
PREFIX: Final = "$raft"

Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Text = Annotated[str, Meta(max_length=4096)]
ChangeMembers = Callable[[MemberChange, int, bool], Awaitable[ConfState]]
"""Adds, promotes or removes a node. The last argument forces a removal."""


class PairResponse(msgspec.Struct, omit_defaults=True):
    """A key-value pair in a response."""

    key: str
    revision: int
    create_revision: int
    version: int
    value: str | UnsetType = UNSET
    data: bytes | UnsetType = UNSET
    lease: int = 0


class EventResponse(msgspec.Struct, omit_defaults=True):
    """A key change in a ``watch`` response."""

    type: Literal["put", "delete"]
    key: str
    revision: int
    value: str | UnsetType = UNSET
    data: bytes | UnsetType = UNSET
    version: int = 0
    lease: int = 0


class CompareRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A condition of a ``txn`` request.

    ``what`` selects the property of ``key`` to compare. The key's value is compared with ``value`` or ``data``, and any
    other property with ``number``.
    """

    key: Text
    what: Literal["create", "mod", "version", "lease", "value"]
    relation: Literal["=", "!=", "<", ">"] = "="
    number: Number = 0
    value: str | None = None
    data: bytes | None = None


class TxnStepRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A step of ``txn``."""

    do: Literal["put", "delete", "delete_prefix", "get"]
    key: Text
    value: str | None = None
    data: bytes | None = None
    lease: Number = 0


class LeaseRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The argument of ``lease_revoke``."""

    lease: Number


class LeasesRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The argument of ``lease_keep``."""

    leases: list[Number]


class TtlRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The argument of ``lease_grant``."""

    ttl_s: Annotated[float, Meta(gt=0, le=1e6)]


class SessionRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The argument of ``session_close``."""

    session: Number


class NodeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The argument of the ``member_…`` procedures."""

    node: Number


class _RemovalRequest(NodeRequest):
    """The argument of ``member_remove``."""

    force: bool = False


class TransferRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The argument of ``transfer``: the new leader, or 0 to pick the most up-to-date voter."""

    node: Number = 0


@app.route(PREFIX)
class KeyValueProcedures:
    """The procedures for keys, leases, sessions and elections."""

    __relay_refuses_unknown_arguments__ = True  # A misspelt condition would make a write unconditional.

    def __init__(self, keys: KeyValueClient) -> None:
        self._keys = keys

    # --- writing --------------------------------------------------------------------------------------------------

    @app.pull
    async def put(
        self,
        key: Text,
        value: str | None = None,
        data: bytes | None = None,
        lease: Number = 0,
        absent: bool = False,
        revision: Number | None = None,
        equals: str | None = None,
        client: Number = 0,
        seq: Number = 0,
        ack: Number = 0,
    ) -> dict[str, int]:
        """Set a key. Raises ``Conflict`` if one of the conditions does not hold.

        Args:
            absent: Require that the key does not exist.
            revision: Require that the key was last modified at this revision.
            equals: Require that the key holds this text.
        """
        compare = []
        if absent:
            compare.append(commands.Compare(key, "create", "=", 0))
        if revision is not None:
            compare.append(commands.Compare(key, "mod", "=", revision))
        if equals is not None:
            compare.append(commands.Compare(key, "value", "=", equals.encode()))

        put = commands.Put(key, _request_bytes(value, data), lease)
        otherwise = (commands.Get(key),) if compare else ()
        result = await self._write(commands.Txn((put,), tuple(compare), otherwise), client, seq, ack)
        if not result.succeeded:
            current = result.outputs[0]
            if isinstance(current, commands.Pair):
                raise errors.Conflict(f"{key} was changed at revision {current.mod_revision}")
            raise errors.Conflict(f"{key} does not exist")

        previous = result.outputs[0]
        assert isinstance(previous, int)
        return {"revision": result.revision, "previous": previous}

    @app.pull
    async def delete(
        self,
        key: Text | None = None,
        prefix: Text | None = None,
        revision: Number | None = None,
        client: Number = 0,
        seq: Number = 0,
        ack: Number = 0,
    ) -> dict[str, int]:
        """Delete a key, or all keys under ``prefix``.

        If ``revision`` is given, the key is deleted only if that is the revision of its last modification.
        """
        if (key is None) == (prefix is None):
            raise errors.BadBody("give either key or prefix")
        if prefix is not None and revision is not None:
            raise errors.BadBody("revision applies to one key, not to a prefix; use txn for a conditional deletion")

        step: commands.Step = commands.Delete(key) if key is not None else commands.DeletePrefix(prefix or "")
        compare: tuple[commands.Compare, ...] = ()
        if key is not None and revision is not None:
            compare = (commands.Compare(key, "mod", "=", revision),)
        result = await self._write(commands.Txn((step,), compare), client, seq, ack)
        if not result.succeeded:
            raise errors.Conflict(f"{key} was not last changed at revision {revision}")
        deleted = result.outputs[0]
        assert isinstance(deleted, int)
        return {"revision": result.revision, "deleted": deleted}

    @app.pull
    async def txn(
        self,
        then: list[TxnStepRequest],
        compare: list[CompareRequest] | None = None,
        otherwise: list[TxnStepRequest] | None = None,
        client: Number = 0,
        seq: Number = 0,
        ack: Number = 0,
    ) -> dict[str, object]:
        """Run a transaction atomically.

        If every condition in ``compare`` holds, the steps in ``then`` are run. If not, the steps in ``otherwise`` are
        run.
        """
        operation = commands.Txn(
            then=tuple(map(_decode_step, then)),
            compare=tuple(map(_decode_condition, compare or ())),
            otherwise=tuple(map(_decode_step, otherwise or ())),
        )
        result = await self._write(operation, client, seq, ack)
        outputs = [pair_response(output) if isinstance(output, commands.Pair) else output for output in result.outputs]
        return {"revision": result.revision, "succeeded": result.succeeded, "outputs": outputs}

    async def _write(
        self, operation: commands.Operation, client: int = 0, seq: int = 0, ack: int = 0
    ) -> commands.Result:
        await self._keys.wait_for_import()
        if isinstance(operation, commands.Txn):
            operation = self._restrict_to_user_keys(operation)
        if not client:
            return await self._keys.execute(operation)
        if not seq or ack >= seq:
            raise errors.BadBody("a command in a session needs a seq of at least 1 and an ack below its seq")
        return await self._keys.execute_in_session(operation, client, seq, ack)

    def _restrict_to_user_keys(self, txn: commands.Txn) -> commands.Txn:
        """Return ``txn`` in a form that cannot touch an internal key. Raises ``Denied`` if it names one."""

        def restrict(step: commands.Step) -> commands.Step:
            if not isinstance(step, commands.DeletePrefix):
                _check_key(step.key)
            elif covers_internal(step.prefix):
                return commands.DeleteClientKeys(step.prefix)
            return step

        for condition in txn.compare:
            _check_key(condition.key)
        return commands.Txn(tuple(map(restrict, txn.then)), txn.compare, tuple(map(restrict, txn.otherwise)))

    # --- reading --------------------------------------------------------------------------------------------------

    @app.pull
    async def get(self, key: Text, stale: bool = False) -> PairResponse:
        """Return a key and its value. Raises ``NotFound``."""
        _check_key(key)
        await self._keys.wait_for_import()
        if not stale:
            await self._keys.read_barrier()
        pair = self._keys.state.keys.get(key)
        if pair is None:
            raise errors.NotFound(f"there is no key {key}")
        return pair_response(pair)

    @app.pull
    async def range(
        self,
        prefix: Text = "",
        start: Text = "",
        end: Text | None = None,
        limit: Annotated[int, Meta(ge=1, le=PAIRS_MAX)] = PAIRS_MAX,
        stale: bool = False,
    ) -> dict[str, object]:
        """List keys in order.

        To get the next page, pass the response's ``next`` field as ``start``. That field is '' after the last page.
        """
        await self._keys.wait_for_import()
        if not stale:
            await self._keys.read_barrier()
        pairs, next_key = self._keys.range(prefix, start, end, limit, ANSWER_BYTES_MAX, internal=False)
        return {"revision": self._keys.state.keys.revision, "pairs": [*map(pair_response, pairs)], "next": next_key}

    @app.pull
    async def watch(
        self, prefix: Text = "", revision: Number = 0, require_leader: bool = True
    ) -> AsyncGenerator[dict[str, object]]:
        """Stream every change, starting at ``revision`` (0 means now).

        The first response has no events, and confirms that the watch has started. It has the store's ``epoch``, if that
        is known. Raises ``Gone`` if the revision has been compacted, and ``Unavailable`` when this node has no
        majority, or has lost Redis.

        Args:
            require_leader: Has no effect. The Python client of 1.1.0 sends it.
        """
        await self._keys.wait_for_import()
        try:
            await self._keys.read_barrier()
            epoch = await self._keys.read_epoch()
        except errors.RelayError as error:
            raise as_unavailable(error) from None
        with closing(self._keys.watch(prefix, revision)) as watch:
            yield {"revision": watch.revision, "events": [], **({"epoch": epoch} if epoch else {})}
            while True:
                events = await watch.read(EVENTS_MAX, ANSWER_BYTES_MAX)
                # ``revision`` is where a new watch would resume after these events.
                yield {"revision": watch.revision, "events": [*map(_event_response, events)]}

    # --- leases and sessions --------------------------------------------------------------------------------------

    @app.pull
    async def lease_grant(self, request: TtlRequest) -> dict[str, int]:
        """Create a lease. Its keys are deleted if it is not renewed within ``ttl_s``."""
        result = await self._write(commands.Grant(int(request.ttl_s * 1000)))
        return {"lease": result.ids[0]}

    @app.pull
    async def lease_keep(self, request: LeasesRequest) -> dict[str, object]:
        """Renew leases. The ``lost`` field of the response lists the leases that no longer exist."""
        result = await self._write(commands.KeepAlive(tuple(request.leases)))
        return {"lost": list(result.ids)}

    @app.pull
    async def lease_revoke(self, request: LeaseRequest) -> dict[str, object]:
        """Revoke a lease, and return the number of keys deleted with it."""
        result = await self._write(commands.Revoke(request.lease))
        return {"deleted": result.outputs[0]}

    @app.pull
    async def session_open(self) -> dict[str, int]:
        """Open a session for deduplicated writes. Pass its ID as ``client`` in each write."""
        result = await self._write(commands.OpenSession())
        return {"session": result.ids[0]}

    @app.pull
    async def session_close(self, request: SessionRequest) -> dict[str, int]:
        """Close a session."""
        await self._write(commands.CloseSession(request.session))
        return {"session": request.session}

    # --- elections ------------------------------------------------------------------------------------------------

    @app.pull
    async def campaign(
        self, election: Text, candidate: Text, lease: Number, value: str | None = None, data: bytes | None = None
    ) -> dict[str, object]:
        """Join an election as a candidate, and return the current leader.

        The candidacy ends when ``lease`` expires or is revoked. Watch ``$election/NAME/`` for changes.
        """
        await self._write(commands.Campaign(election, candidate, lease, _request_bytes(value, data, optional=True)))
        return self._election_status(election, candidate)

    @app.pull
    async def resign(self, election: Text, candidate: Text, lease: Number = 0) -> dict[str, object]:
        """Leave an election. The next candidate is already the leader when this returns."""
        await self._write(commands.Resign(election, candidate, lease))
        return self._election_status(election, candidate)

    @app.pull
    async def election(self, election: Text, candidate: Text = "", stale: bool = False) -> dict[str, object]:
        """Return the leader of an election and the state of ``candidate``."""
        await self._keys.wait_for_import()
        if not stale:
            await self._keys.read_barrier()
        return self._election_status(election, candidate)

    def _election_status(self, election: str, candidate: str) -> dict[str, object]:
        keys = self._keys.state.keys
        leader_record = elections.leader_of(keys, election)
        prefix = elections.candidates_prefix(election)
        candidates = [pair.key.removeprefix(prefix) for pair in keys.with_prefix(prefix)]

        state = "out"
        if leader_record is not None and leader_record.candidate == candidate:
            state = "on-duty"
        elif candidate in candidates:
            state = "standby"
        return {
            "election": election,
            "candidate": "" if leader_record is None else leader_record.candidate,
            "token": None if leader_record is None else leader_record.token,
            "value": "" if leader_record is None else leader_record.value.decode(errors="replace"),
            "state": state,
            "candidates": candidates[:PAIRS_MAX],
        }


class LogProcedures:
    """The procedures that inspect and administer the log of a key-value store.

    Args:
        status: Builds this node's status report.
    """

    def __init__(self, keys: KeyValueClient, status: Callable[[], dict[str, object]]) -> None:
        self._group = keys.group
        self._status = status

    @app.pull
    async def status(self) -> dict[str, object]:
        """Return this node's view of the Raft group."""
        return self._status()

    @app.pull
    async def transfer(self, request: TransferRequest) -> dict[str, int]:
        """Transfer leadership to the given node, or to the most up-to-date voter if the node is 0."""
        await as_deferred(lambda done: self._group.transfer(request.node, done))
        return {"leader": self._group.leader}

    @app.pull
    async def snapshot(self) -> dict[str, object]:
        """Take a snapshot on this node now."""
        return {"index": await as_deferred(self._group.take_snapshot)}


@app.route(PREFIX)
class ClusterProcedures(LogProcedures):
    """Adds the procedures that change the cluster's membership.

    Args:
        change_members: Carries out a change, or is None outside a cluster.
    """

    def __init__(
        self, keys: KeyValueClient, status: Callable[[], dict[str, object]], change_members: ChangeMembers | None = None
    ) -> None:
        super().__init__(keys, status)
        self._change_members = change_members

    @app.pull
    async def member_add(self, request: NodeRequest) -> dict[str, object]:
        """Add a node as a learner, which receives the log but does not vote."""
        return await self._change("add", request.node)

    @app.pull
    async def member_promote(self, request: NodeRequest) -> dict[str, object]:
        """Make a learner a voter. The learner must have caught up in every Raft group."""
        return await self._change("promote", request.node)

    @app.pull
    async def member_remove(self, request: _RemovalRequest) -> dict[str, object]:
        """Remove a node permanently. A removal that would lose the majority is refused, unless it is forced."""
        return await self._change("remove", request.node, request.force)

    async def _change(self, change: MemberChange, node: int, force: bool = False) -> dict[str, object]:
        if self._change_members is None:
            raise errors.Unsupported("this node is not in a cluster (cluster is not configured)")
        state = await self._change_members(change, node, force)
        return {"members": {"voters": state.voters, "learners": state.learners, "outgoing": state.voters_outgoing}}


def _check_key(key: str) -> None:
    if is_internal(key):
        raise errors.Denied(f"{key} is one of relay's internal keys, which clients cannot use; choose another name")


# --- wire conversions ---------------------------------------------------------------------------------------------


def pair_response(pair: commands.Pair) -> PairResponse:
    """Convert a stored pair to its response form."""
    text, data = _as_text_or_data(pair.value)
    return PairResponse(
        key=pair.key,
        revision=pair.mod_revision,
        create_revision=pair.create_revision,
        version=pair.version,
        value=text,
        data=data,
        lease=pair.lease,
    )


def _event_response(event: commands.Event) -> EventResponse:
    pair = event.pair
    if event.deleted:
        return EventResponse("delete", pair.key, pair.mod_revision)
    text, data = _as_text_or_data(pair.value)
    return EventResponse("put", pair.key, pair.mod_revision, text, data, pair.version, pair.lease)


def _as_text_or_data(value: bytes) -> tuple[str | UnsetType, bytes | UnsetType]:
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return UNSET, value
    return (UNSET, value) if _CONTROL.search(text) else (text, UNSET)


def _request_bytes(value: str | None, data: bytes | None, optional: bool = False) -> bytes:
    if value is not None and data is not None:
        raise errors.BadBody("give either value or data, not both")
    if value is not None:
        return value.encode()
    if data is None and not optional:
        raise errors.BadBody("give a value or data")
    return data or b""


def _decode_step(request: TxnStepRequest) -> commands.Step:
    match request.do:
        case "put":
            return commands.Put(request.key, _request_bytes(request.value, request.data), request.lease)
        case "delete":
            return commands.Delete(request.key)
        case "delete_prefix":
            return commands.DeletePrefix(request.key)
        case "get":
            return commands.Get(request.key)


def _decode_condition(request: CompareRequest) -> commands.Compare:
    operand = _request_bytes(request.value, request.data) if request.what == "value" else request.number
    return commands.Compare(request.key, request.what, request.relation, operand)
