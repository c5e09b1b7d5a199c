"""Handles the ``kv.*`` operations for keys, leases and elections.

They read this node's copy of a store. Each request examines a bounded number of keys, so that it cannot stall the node.
"""

from __future__ import annotations

import codecs
import heapq
from collections.abc import Callable, Iterator
from itertools import groupby, islice
from typing import TYPE_CHECKING, Final, Protocol

from relay.admin.schema import keys as schema
from relay.admin.schema.keys import NAMES_SHOWN_MAX, PREVIEW_BYTES
from relay.core.rpc.key_group_access import unknown_group_error
from relay.errors import NotFound, RelayError
from relay.keys.kv import elections
from relay.keys.kv.internal_keys import INTERNAL_PREFIXES, is_internal
from relay.wire.key_groups import DEFAULT_GROUP

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.admin.dispatcher import AdminDispatcher, Caller
    from relay.core.hub import Hub
    from relay.interfaces import IRaftGroup
    from relay.keys.kv.commands import Pair
    from relay.keys.kv.leases import Lease
    from relay.keys.kv.state import KeyValueState

CANDIDATES_MAX: Final = 2000
"""A page of elections ends once it has this many candidates."""
_HIDDEN_PREFIXES: Final = (elections.PREFIX, *INTERNAL_PREFIXES)


class KeyStore(Protocol):
    """This process's copy of a key group."""

    @property
    def group(self) -> IRaftGroup:
        """The group's log."""

    @property
    def state(self) -> KeyValueState:
        """The keys as far as this process has applied the log."""

    def read_barrier(self) -> Deferred[None]:
        """Wait until ``state`` has all acknowledged writes."""

    def usage(self) -> tuple[int, int, int, int]:
        """Return the number of keys and their quota, and their size and its quota."""


OpenKeys = Callable[[str], KeyStore]
"""Returns the store of a configured key group, or raises ``RelayError``."""


async def read_state(store: KeyStore) -> tuple[KeyValueState, bool]:
    """Return a store's state, and whether it may be out of date. An operator needs it most when there is no leader."""
    if not store.group.leader:
        return store.state, True
    try:
        await store.read_barrier()
    except RelayError:
        return store.state, True
    return store.state, False


def key_after(key: str) -> str:
    """Return the lowest key that sorts after ``key``, or "" if that is empty."""
    return key and key + "\0"


class KeyOperations:
    """Handles the operations that show keys, leases and elections."""

    def __init__(self, dispatcher: AdminDispatcher, hub: Hub, open_keys: OpenKeys) -> None:
        self._groups = [DEFAULT_GROUP, *(group.name for group in hub.config.key_groups)]
        self._open_keys = open_keys
        dispatcher.register(schema.LIST_GROUPS, self._list_groups)
        dispatcher.register(schema.LIST_KEYS, self._list_keys)
        dispatcher.register(schema.SHOW_KEY, self._show_key)
        dispatcher.register(schema.LIST_LEASES, self._list_leases)
        dispatcher.register(schema.LIST_ELECTIONS, self._list_elections)

    async def _read(self, group: str, caller: Caller) -> tuple[KeyValueState, bool]:
        caller.require_node_wide()
        if group not in self._groups:
            raise unknown_group_error(group)
        return await read_state(self._open_keys(group))

    def _list_groups(self, request: schema.ListKeyGroups, caller: Caller) -> schema.KeyGroups:
        caller.require_node_wide()
        return schema.KeyGroups(groups=tuple(map(self._describe_group, self._groups)))

    def _describe_group(self, group: str) -> schema.KeyGroupShown:
        try:
            store = self._open_keys(group)
        except RelayError as error:
            return schema.KeyGroupShown(group=group, error=str(error))
        keys, keys_max, size, size_max = store.usage()
        return schema.KeyGroupShown(
            group=group, keys=keys, keys_max=keys_max, size=size, size_max=size_max, leases=len(store.state.leases)
        )

    async def _list_keys(self, request: schema.ListKeys, caller: Caller) -> schema.KeyPage:
        state, is_stale = await self._read(request.group, caller)
        pairs = list(islice(_application_keys(state, request.prefix, key_after(request.after)), request.limit + 1))
        rows = tuple(map(_describe_key, pairs[: request.limit]))
        return schema.KeyPage(keys=rows, next=rows[-1].key if len(pairs) > len(rows) else "", stale=is_stale)

    async def _show_key(self, request: schema.ShowKey, caller: Caller) -> schema.KeyShown:
        state, is_stale = await self._read(request.group, caller)
        pair = None if is_internal(request.key) else state.keys.get(request.key)
        if pair is None:
            raise NotFound("there is no such key")
        return schema.KeyShown(
            key=pair.key,
            data=pair.value,
            revision=pair.mod_revision,
            create_revision=pair.create_revision,
            version=pair.version,
            lease=pair.lease,
            stale=is_stale,
        )

    async def _list_leases(self, request: schema.ListLeases, caller: Caller) -> schema.LeasePage:
        state, is_stale = await self._read(request.group, caller)
        after = int(request.after or 0)
        leases = [lease for lease in state.leases.all() if lease.id > after and request.lease in (0, lease.id)]
        rows = tuple(map(_describe_lease, leases[: request.limit]))
        return schema.LeasePage(
            leases=rows, next=str(rows[-1].lease) if len(leases) > len(rows) else "", stale=is_stale
        )

    async def _list_elections(self, request: schema.ListElections, caller: Caller) -> schema.ElectionPage:
        state, is_stale = await self._read(request.group, caller)
        start = request.after and end_of_prefix(f"{elections.PREFIX}{request.after}/")
        if "/" in request.prefix + request.election:  # No name has one, but it would match some of an election's keys.
            return schema.ElectionPage(elections=(), stale=is_stale)
        name_prefix = f"{request.election}/" if request.election else request.prefix
        pairs = state.keys.with_prefix(elections.PREFIX + name_prefix, start)

        rows: list[schema.ElectionShown] = []
        candidate_count = 0
        for name, election_pairs in groupby(pairs, lambda pair: elections.election_of(pair.key)):
            if len(rows) == request.limit or candidate_count >= CANDIDATES_MAX:
                return schema.ElectionPage(elections=tuple(rows), next=rows[-1].election, stale=is_stale)
            prefix = elections.candidates_prefix(name)
            candidates = [pair for pair in election_pairs if pair.key.startswith(prefix)]
            candidate_count += len(candidates)
            rows.append(_describe_election(state, name, candidates))
        return schema.ElectionPage(elections=tuple(rows), stale=is_stale)


def _application_keys(state: KeyValueState, prefix: str, start: str) -> Iterator[Pair]:
    """Yield the keys under ``prefix``. Elections and relay's own keys can be many, so their ranges are jumped over."""
    while True:
        for pair in state.keys.with_prefix(prefix, start):
            hidden_prefix = next((hidden for hidden in _HIDDEN_PREFIXES if pair.key.startswith(hidden)), "")
            if hidden_prefix:
                start = end_of_prefix(hidden_prefix)
                break
            if not is_internal(pair.key):
                yield pair
        else:
            return


def end_of_prefix(prefix: str) -> str:
    """Return the lowest key that sorts after all keys under ``prefix``, whose last character is ASCII."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)


def _preview(value: bytes) -> str:
    """Return the start of a value that is text, and otherwise ""."""
    try:
        # An incremental decoder accepts a character that the cut has split.
        return codecs.getincrementaldecoder("utf-8")().decode(value[:PREVIEW_BYTES], len(value) <= PREVIEW_BYTES)
    except UnicodeDecodeError:
        return ""


def _describe_key(pair: Pair) -> schema.KeyListed:
    return schema.KeyListed(
        key=pair.key, size=len(pair.value), revision=pair.mod_revision, lease=pair.lease, preview=_preview(pair.value)
    )


def _describe_lease(lease: Lease) -> schema.LeaseShown:
    visible_keys = (key for key in lease.keys if not is_internal(key))
    some_keys = sorted(islice(visible_keys, NAMES_SHOWN_MAX))  # Finding the first ones would examine them all.
    return schema.LeaseShown(lease=lease.id, ttl_ms=lease.ttl_ms, key_count=len(lease.keys), keys=tuple(some_keys))


def _describe_election(state: KeyValueState, name: str, candidates: list[Pair]) -> schema.ElectionShown:
    def describe(pair: Pair) -> schema.CandidateShown:
        lease = state.leases.get(pair.lease)
        assert lease is not None
        candidate = pair.key.removeprefix(elections.candidates_prefix(name))
        return schema.CandidateShown(
            candidate=candidate, value=_preview(pair.value), lease=lease.id, ttl_ms=lease.ttl_ms
        )

    # The oldest candidate leads, and the others follow in the order in which they joined.
    holder, *waiting = heapq.nsmallest(1 + NAMES_SHOWN_MAX, candidates, lambda pair: (pair.create_revision, pair.key))
    leadership = elections.leader_of(state.keys, name)
    assert leadership is not None
    return schema.ElectionShown(
        election=name,
        holder=describe(holder),
        token=f"{leadership.term}:{leadership.index}",
        waiting_count=len(candidates) - 1,
        waiting=tuple(map(describe, waiting)),
    )
