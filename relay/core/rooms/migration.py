"""Serializes a game room for migration, and restores it on the new node."""

from __future__ import annotations

import msgspec

from relay.core.rooms.messages import MigratingMember, PrepareMigration
from relay.core.rooms.runner import RoomRunner
from relay.rooms import Member


def serialize_room(runner: RoomRunner) -> PrepareMigration:
    """Serialize a stopped room. Raises ``RelayError`` if the application's code fails."""
    room = runner.room
    now = runner.environment.hub.clock.seconds()
    saved = runner.call("save", function=lambda: msgspec.json.encode((room.state, room.save())))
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
        )
        for occupant in runner.occupants.values()
    ]
    return PrepareMigration(
        runner.name, runner.code, room.properties, room.locked, runner.tick, now - runner.started_at, members, saved
    )


def restore_room(runner: RoomRunner, transfer: PrepareMigration) -> None:
    """Restore a serialized room into a new runner. Raises ``RelayError`` if the application's code fails."""
    now = runner.environment.hub.clock.seconds()
    runner.code = transfer.code
    runner.tick = transfer.tick
    runner.started_at = now - transfer.now

    room = runner.room
    room.properties = transfer.properties
    room.locked = transfer.locked

    for record in transfer.members:
        member = Member(record.id, record.user, record.spectator, record.info, record.away_s is not None)
        occupant = runner.seat(member, record.session, record.key)
        occupant.since = now - (record.away_s or 0.0)
        occupant.seq = occupant.applied_seq = record.taken

    def restore() -> None:
        state, saved = msgspec.json.decode(transfer.saved)
        room.state = msgspec.convert(state, runner.room_type.state, str_keys=True)
        room.restore(saved)

    runner.call("restore", function=restore)
