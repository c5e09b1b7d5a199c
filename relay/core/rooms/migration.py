"""Serializes a game room for migration, and restores it on the new node."""

from __future__ import annotations

import msgspec

from relay.core.rooms.messages import MigratingMember, PrepareMigration
from relay.core.rooms.runner import RoomRunner
from relay.rooms import Member


def packed(runner: RoomRunner) -> PrepareMigration:
    """Serialize a stopped room. Raises ``RelayError`` if the application's code fails."""
    room, now = runner.room, runner.environment.hub.clock.seconds()
    saved = runner.call("save", function=lambda: msgspec.json.encode((room.state, room.save())))
    members = [
        MigratingMember(
            each.member.id,
            each.member.user,
            each.member.spectator,
            each.member.info,
            each.session,
            each.key,
            now - each.since if each.member.away else None,
            each.applied_seq,
        )
        for each in runner.occupants.values()
    ]
    return PrepareMigration(
        runner.name, runner.code, room.properties, room.locked, runner.tick, now - runner.started_at, members, saved
    )


def unpack(runner: RoomRunner, arrive: PrepareMigration) -> None:
    """Restore a serialized room into a new runner. Raises ``RelayError`` if the application's code fails."""
    room, now = runner.room, runner.environment.hub.clock.seconds()
    runner.code, runner.tick, runner.started_at = arrive.code, arrive.tick, now - arrive.now
    room.properties, room.locked = arrive.properties, arrive.locked
    for record in arrive.members:
        member = Member(record.id, record.user, record.spectator, record.info, record.away_s is not None)
        occupant = runner.seat(member, record.session, record.key)
        occupant.since = now - (record.away_s or 0.0)
        occupant.seq = occupant.applied_seq = record.taken

    def restore() -> None:
        state, saved = msgspec.json.decode(arrive.saved)
        room.state = msgspec.convert(state, runner.kind.state, str_keys=True)
        room.restore(saved)

    runner.call("restore", function=restore)
