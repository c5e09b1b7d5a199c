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
            each.member.id, each.member.user, each.member.spectator, each.member.info, each.session, each.key,
            now - each.since if each.member.away else None, each.taken,
        )
        for each in runner.occupants.values()
    ]  # fmt: skip
    return PrepareMigration(
        runner.name, runner.code, room.properties, room.locked, runner.tick, now - runner.began, members, saved
    )


def unpack(runner: RoomRunner, arrive: PrepareMigration) -> None:
    """Restore a serialized room into a new runner. Raises ``RelayError`` if the application's code fails."""
    room, now = runner.room, runner.environment.hub.clock.seconds()
    runner.code, runner.tick, runner.began = arrive.code, arrive.tick, now - arrive.now
    room.properties, room.locked = arrive.properties, arrive.locked
    for each in arrive.members:
        member = Member(each.id, each.user, each.spectator, each.info, each.away_s is not None)
        occupant = runner.seat(member, each.session, each.key)
        occupant.since = now - (each.away_s or 0.0)
        occupant.seq = occupant.taken = each.taken

    def restore() -> None:
        state, saved = msgspec.json.decode(arrive.saved)
        room.state = msgspec.convert(state, runner.kind.state, str_keys=True)
        room.restore(saved)

    runner.call("restore", function=restore)
