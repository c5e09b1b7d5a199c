"""Stores the checkpoints of rooms in the key group that ``rooms.key_group`` names.

    relay.internal.rooms.host/HOST            empty; each heartbeat changes its revision
    relay.internal.rooms.owner/ROOM/REALM     a ``Stamp``
    relay.internal.rooms.state/ROOM/REALM     a ``Checkpoint``

Checkpoints contain hidden state and the keys of seats. Their prefix keeps them from the procedures for keys and from
the admin API. Backups and moves copy them with ``checkpoint_records``.

A stamp has a fixed size, so a room can be claimed, released and finished while the group is full. It begins with the
host and the serial, so a comparison of bytes checks both the owner and the order of its writes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import Final, NamedTuple

import msgspec
from twisted.internet.interfaces import IReactorTime

from relay import errors
from relay.core.internode.interfaces import PeerRequests
from relay.core.rooms.checkpoints.requests import (
    FORMAT,
    HEARTBEAT_S,
    HOST_ID_BYTES,
    RESPONSE_TYPES,
    SILENT_S,
    Checkpoint,
    Claim,
    Claimed,
    Heartbeat,
    Lookup,
    RoomKey,
    SeatLookup,
    SendRequest,
    Stamp,
    StoreRequest,
    Summary,
    Survey,
    Write,
)
from relay.interfaces.backup_records import KeyRecord
from relay.keys.kv import internal_keys
from relay.keys.kv.commands import Compare, Delete, Put, Step, Txn
from relay.keys.kv.state import KeyValueState
from relay.keys.kv_client import KeyValueClient
from relay.node.service import NodeServices

PREFIX: Final = internal_keys.PREFIX + "rooms."
HOSTS: Final = PREFIX + "host/"
OWNERS: Final = PREFIX + "owner/"
STATES: Final = PREFIX + "state/"
NOBODY: Final = " " * HOST_ID_BYTES
"""The host in the stamp of a room that has been released."""
CREATION_SHARE_MAX: Final = 0.8
"""No room is created above this share of the group's quota. The rest is for growing rooms, and for other keys."""
COUNTED_GAP_S_MAX: Final = 1.5 * HEARTBEAT_S
"""The most silence that one survey adds. After a longer gap, the store itself has probably been unavailable."""
RPC_METHOD: Final = "room checkpoints"

_STAMP: Final = Struct(f">{HOST_ID_BYTES}sQI?")


class _Silence(NamedTuple):
    revision: int
    duration_s: float


class _Seats(msgspec.Struct):
    """A part of a ``Checkpoint``, which can be decoded without copying the room's state."""

    sessions: list[str]
    users: list[str] = []


_decode_seats: Final = msgspec.msgpack.Decoder(_Seats).decode


class CheckpointStore:
    """Answers the requests of a node's hosts. ``open_keys`` may raise ``RelayError``."""

    def __init__(self, open_keys: Callable[[], KeyValueClient], clock: IReactorTime) -> None:
        self._open_keys = open_keys
        self._clock = clock
        self._silences: dict[str, _Silence] = {}
        self._surveyed_at = clock.seconds()

    async def answer(self, request: StoreRequest) -> object:
        """Return the response to a request. Raises ``RelayError``."""
        keys = self._open_keys()
        match request:
            case Heartbeat():
                return await self._heartbeat(keys, request.host)
            case Claim():
                return await _claim(keys, request)
            case Write():
                return await _write(keys, request)
            case Lookup():
                return await _look_up(keys, request.rooms)
            case SeatLookup():
                return await _find_seats(keys, request)

    async def _heartbeat(self, keys: KeyValueClient, host: str) -> Survey:
        try:
            await keys.execute(Txn((Put(HOSTS + host, b""),)))
        except errors.Full:
            await self._depose_silent_hosts(keys)  # This makes space for the successor of a host.
            raise
        await self._depose_silent_hosts(keys)

        alive = {pair.key.removeprefix(HOSTS) for pair in keys.state.keys.with_prefix(HOSTS)}
        survey = Survey(set(), set())
        for pair in keys.state.keys.with_prefix(OWNERS):
            owner = _decode_stamp(pair.value).host
            if owner == host:
                survey.owned.add(_room_of(pair.key))
            elif owner not in alive:
                survey.orphans.add(_room_of(pair.key))
        return survey

    async def _depose_silent_hosts(self, keys: KeyValueClient) -> None:
        now = self._clock.seconds()
        gap_s = min(now - self._surveyed_at, COUNTED_GAP_S_MAX)
        self._surveyed_at = now

        silences = {}
        for pair in keys.state.keys.with_prefix(HOSTS):
            earlier = self._silences.get(pair.key)
            if earlier is not None and earlier.revision == pair.mod_revision:
                silences[pair.key] = _Silence(pair.mod_revision, earlier.duration_s + gap_s)
            else:
                silences[pair.key] = _Silence(pair.mod_revision, 0.0)
        self._silences = silences

        for key, silence in silences.items():
            if silence.duration_s >= SILENT_S:
                await keys.execute(Txn((Delete(key),), (Compare(key, "mod", "=", silence.revision),)))


async def _claim(keys: KeyValueClient, claim: Claim) -> Claimed | None:
    owner = keys.state.keys.get(_key(OWNERS, claim.room))
    if owner is None:
        return None
    previous = _decode_stamp(owner.value)
    checkpoint = _read_checkpoint(keys, claim.room)  # It never changes without the stamp.
    conditions = [Compare(owner.key, "mod", "=", owner.mod_revision)]
    if previous.host != claim.host:
        conditions.append(Compare(HOSTS + previous.host, "create", "=", 0))
    elif previous.serial > claim.serial:
        return None

    has_crashed = previous.host != NOBODY  # This counts for a finished match too, whose ``closed`` may be the cause.
    stamp = Stamp(claim.host, claim.serial, previous.rollbacks + has_crashed, previous.is_finished)
    steps = Put(owner.key, _encode_stamp(stamp)), Put(HOSTS + claim.host, b"")
    result = await keys.execute(Txn(steps, tuple(conditions)))
    return Claimed(stamp, checkpoint) if result.succeeded else None


async def _write(keys: KeyValueClient, write: Write) -> bool:
    owner_key = _key(OWNERS, write.room)
    state_key = _key(STATES, write.room)
    stamp = write.stamp
    conditions = [
        Compare(owner_key, "value", ">", _stamp_prefix(stamp.host, write.owned_since)),
        Compare(owner_key, "value", "<", _stamp_prefix(stamp.host, stamp.serial)),
    ]
    if write.action == "release":
        stamp = msgspec.structs.replace(stamp, host=NOBODY)
    steps: list[Step] = [Put(owner_key, _encode_stamp(stamp))]

    if write.checkpoint is not None:
        encoded = msgspec.msgpack.encode(write.checkpoint)
        bytes_max = keys.state.limits.value_bytes_max
        if len(encoded) > bytes_max:
            raise errors.LimitExceeded(f"its checkpoint has {len(encoded)} bytes, and a key holds {bytes_max}")
        steps.append(Put(state_key, encoded))
    if write.action == "create":
        _require_spare_space(keys)
        conditions = [Compare(owner_key, "create", "=", 0)]
        steps.append(Put(HOSTS + stamp.host, b""))
    elif write.action == "delete":
        steps = [Delete(owner_key), Delete(state_key)]

    result = await keys.execute(Txn(tuple(steps), tuple(conditions)))
    return result.succeeded


async def _look_up(keys: KeyValueClient, rooms: list[RoomKey]) -> list[Summary]:
    await keys.read_barrier()
    summaries = []
    for room in rooms:
        owner = keys.state.keys.get(_key(OWNERS, room))
        if owner is not None:
            checkpoint = _read_checkpoint(keys, room)
            is_finished = _decode_stamp(owner.value).is_finished
            summaries.append(Summary(room, checkpoint.saved_at, checkpoint.sessions, is_finished, checkpoint.drain_s))
    return summaries


async def _find_seats(keys: KeyValueClient, lookup: SeatLookup) -> list[str]:
    await keys.read_barrier()
    names = []
    for pair in keys.state.keys.with_prefix(STATES + lookup.pattern.removesuffix("*")):
        try:
            seats = _decode_seats(pair.value)
        except msgspec.DecodeError, UnicodeDecodeError:
            continue  # The host that claims the room reports it.
        if lookup.user in seats.users and lookup.session not in seats.sessions:
            realm, name = _room_of(pair.key)
            if realm == lookup.realm and name.rpartition(".")[0] + ".*" == lookup.pattern:
                names.append(name)
    return names


def checkpoint_records(state: KeyValueState) -> list[KeyRecord]:
    """Return the keys with which another store can resume the rooms, as it would after a crash of their hosts."""
    records = []
    for owner in state.keys.with_prefix(OWNERS):
        checkpoint = state.keys.get(_key(STATES, _room_of(owner.key)))
        assert checkpoint is not None
        # The stamp comes last, because a host may claim the room as soon as that exists.
        records += [KeyRecord(checkpoint.key, checkpoint.value), KeyRecord(owner.key, owner.value)]
    return records


def _require_spare_space(keys: KeyValueClient) -> None:
    count, count_max, size, size_max = keys.usage()
    if count > CREATION_SHARE_MAX * count_max or size > CREATION_SHARE_MAX * size_max:
        raise errors.Full(f"no room is created while its keys are more than {CREATION_SHARE_MAX:.0%} full")


def _read_checkpoint(keys: KeyValueClient, room: RoomKey) -> Checkpoint:
    pair = keys.state.keys.get(_key(STATES, room))
    assert pair is not None  # It is created and deleted together with the stamp.
    try:
        return msgspec.msgpack.decode(pair.value, type=Checkpoint)
    except msgspec.DecodeError, UnicodeDecodeError:
        # No host can restore this one either, so the room becomes a problem that an operator can see and close.
        return Checkpoint(
            FORMAT,
            saved_at=0.0,
            sessions=[],
            room=pair.value,
            creator="",
            rollbacks=0,
            unaware=set(),
            interruption=None,
        )


def _key(prefix: str, room: RoomKey) -> str:
    realm, name = room
    return f"{prefix}{name}/{realm}"  # Only the realm can contain a slash.


def _room_of(key: str) -> RoomKey:
    _prefix, name, realm = key.split("/", 2)
    return realm, name


def _encode_stamp(stamp: Stamp) -> bytes:
    return _STAMP.pack(stamp.host.encode(), stamp.serial, stamp.rollbacks, stamp.is_finished)


def _decode_stamp(encoded: bytes) -> Stamp:
    """Decode a stamp. A damaged one names a host that is not alive, so its room is recovered as after a crash."""
    host, serial, rollbacks, is_finished = _STAMP.unpack_from(encoded.ljust(_STAMP.size, b"\0"))
    return Stamp(host.decode(errors="replace"), serial, rollbacks, is_finished)


def _stamp_prefix(host: str, serial: int) -> bytes:
    """Return bytes that sort just before every stamp with this host and serial."""
    return host.encode() + serial.to_bytes(8)


# --- workers ----------------------------------------------------------------------------------------------------------


def connect_to_store(node: NodeServices) -> SendRequest:
    """Return the function through which this process reaches the checkpoints. Only the first worker has the keys."""
    store = CheckpointStore(partial(node.open_keys, node.config.rooms.key_group), node.reactor)
    if node.worker is None:
        return store.answer

    from relay.node.workers.links import WorkerLinkService

    rpc = node[WorkerLinkService].rpc
    if not node.owns_data:
        return partial(_ask_first_worker, rpc)
    rpc.register(RPC_METHOD, StoreRequest, store.answer)
    return store.answer


async def _ask_first_worker(rpc: PeerRequests, request: StoreRequest) -> object:
    return await rpc.call(0, RPC_METHOD, request, RESPONSE_TYPES[type(request)])
