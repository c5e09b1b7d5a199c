"""Serializes a game room for migration, and restores it on the new node."""

from __future__ import annotations

from typing import Any

import msgspec

from relay import errors
from relay.core.rooms.hidden_state import SAVE_REMEDY, create_supplement, find_fields_losing_secrets, restore_state
from relay.core.rooms.messages import MigratingMember, PrepareMigration
from relay.core.rooms.runner import RoomRunner
from relay.core.rooms.settings import instance_settings
from relay.rooms import Member
from relay.wire.bodies import encode_json, refuse_masked_secrets


def serialize_room(runner: RoomRunner, is_checkpoint: bool = False) -> PrepareMigration:
    """Serialize a room.

    Checkpoints are frequent, so they are checked only for lost secrets, and warn of no other loss.

    Raises:
        RelayError: If the room is too large, it would lose a secret, or the application's code fails.
    """
    room = runner.room
    checker = runner.environment.checker
    now = runner.environment.hub.clock.seconds()

    def save() -> tuple[bytes, bytes]:
        state = room.state
        own_data = room.save()
        encoded = encode_json((state, own_data))
        refuse_masked_secrets(own_data, encoded)
        if not runner.room_type.state_models:
            return encoded, b""
        shown, _ = msgspec.json.decode(encoded)
        supplement = create_supplement(runner.room_type, state, shown)
        if not is_checkpoint:
            checker.check_migration(runner.room_type, state, shown, supplement)
        return encoded, supplement.data

    saved, supplement = runner.call("save", function=save)
    members = [
        MigratingMember(
            occupant.member.id,
            occupant.member.user,
            occupant.member.spectator,
            occupant.member.info,
            occupant.session,
            occupant.key,
            now - occupant.since if occupant.member.away else None,
            occupant.applied_seq,
            occupant.join_id,
            occupant.is_user_verified,
        )
        for occupant in runner.occupants.values()
    ]
    transfer = PrepareMigration(
        room=runner.name,
        code=runner.code,
        properties=room.properties,
        locked=room.locked,
        tick=runner.tick,
        now=now - runner.started_at,
        members=members,
        saved=saved,
        settings=instance_settings(room),
        wait_s=runner.remaining_wait_s(),
        creating_join_id=runner.creating_join_id,
    )

    bytes_max = runner.environment.hub.config.rooms.move_bytes_max
    if len(runner.call("save", function=lambda: msgspec.msgpack.encode(transfer))) > bytes_max:
        raise errors.LimitExceeded(f"its state exceeds {bytes_max} bytes (rooms.move_bytes_max)")

    _require_secrets(runner, supplement)

    if not supplement:
        return transfer
    complete_transfer = msgspec.structs.replace(transfer, supplement=supplement)
    # The store has its own limit for a checkpoint.
    if not is_checkpoint and len(msgspec.msgpack.encode(complete_transfer)) > bytes_max:
        raise errors.LimitExceeded(
            f"with its hidden fields, its state exceeds {bytes_max} bytes (rooms.move_bytes_max)"
        )
    return complete_transfer


def _require_secrets(runner: RoomRunner, supplement: bytes) -> None:
    """Raise ``RelayError`` if the room would be restored without one of the secrets in its state."""
    fields = runner.call(
        "save", function=lambda: find_fields_losing_secrets(runner.room_type, runner.room.state, supplement)
    )
    if fields:
        raise errors.Unsupported(
            f"it would lose a secret in `{fields[0]}`; "
            f"give the secret an exact type and a valid JSON value, or {SAVE_REMEDY}"
        )


def restore_room(runner: RoomRunner, transfer: PrepareMigration) -> None:
    """Restore a serialized room into a new runner. Raises ``RelayError`` if the application's code fails."""
    now = runner.environment.hub.clock.seconds()
    runner.code = transfer.code
    runner.tick = transfer.tick
    runner.started_at = now - transfer.now
    runner.waits_until = now + transfer.wait_s
    runner.creating_join_id = transfer.creating_join_id

    room = runner.room
    room.properties = transfer.properties
    room.locked = transfer.locked
    vars(room).update(transfer.settings)

    for record in transfer.members:
        member = Member(record.id, record.user, record.spectator, record.info, record.away_s is not None)
        occupant = runner.seat(member, record.session, record.key)
        occupant.since = now - (record.away_s or 0.0)
        occupant.seq = occupant.applied_seq = record.taken
        occupant.join_id = record.join_id
        occupant.is_user_verified = record.is_user_verified

    def adapt(state: Any) -> Any:
        name = runner.room_type.state_converter
        if not name:
            return state
        converted = getattr(room, name)(state)
        if converted is None and state is not None:
            raise TypeError(f"{name} must return the state")
        return converted

    def restore() -> None:
        state, saved = msgspec.json.decode(transfer.saved)
        supplement = transfer.supplement or b""
        try:
            room.state = restore_state(runner.room_type, state, supplement, adapt)
            room.restore(saved)
        except Exception as error:
            summary = f"a room of the class {type(room).__name__} cannot be restored"
            detail = f"{runner.name}: {_describe_failure(error)}"
            runner.environment.problems.report(summary, detail, room=(runner.realm, runner.name))
            raise

    runner.call("restore", function=restore)


def _describe_failure(error: Exception) -> str:
    if isinstance(error, msgspec.ValidationError):
        return f"{error}; give the field a default, or adapt the state in a method with @state_converter"
    return f"its code raised {type(error).__name__}; 'relay application errors' has the traceback"
