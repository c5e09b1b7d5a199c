"""Serializes a game room for migration, and restores it on the new node."""

from __future__ import annotations

import msgspec

from relay.core.rooms.messages import MigratingMember, PrepareMigration
from relay.core.rooms.runner import RoomRunner
from relay.rooms import Member


def packed(stage: RoomRunner) -> PrepareMigration:
    """Serialize a stopped room. Raises ``RelayError`` if the application's code fails."""
    room, now = stage.room, stage.house.hub.clock.seconds()
    saved = stage.call("save", function=lambda: msgspec.json.encode((room.state, room.save())))
    members = [
        MigratingMember(
            each.member.id, each.member.user, each.member.spectator, each.member.info, each.session, each.key,
            now - each.since if each.member.away else None, each.taken,
        )
        for each in stage.sitters.values()
    ]  # fmt: skip
    return PrepareMigration(
        stage.name, stage.code, room.properties, room.locked, stage.tick, now - stage.began, members, saved
    )


def unpack(stage: RoomRunner, arrive: PrepareMigration) -> None:
    """Restore a serialized room into a new runner. Raises ``RelayError`` if the application's code fails."""
    room, now = stage.room, stage.house.hub.clock.seconds()
    stage.code, stage.tick, stage.began = arrive.code, arrive.tick, now - arrive.now
    room.properties, room.locked = arrive.properties, arrive.locked
    for each in arrive.members:
        member = Member(each.id, each.user, each.spectator, each.info, each.away_s is not None)
        sitter = stage.seat(member, each.session, each.key)
        sitter.since = now - (each.away_s or 0.0)
        sitter.seq = sitter.taken = each.taken

    def restore() -> None:
        state, saved = msgspec.json.decode(arrive.saved)
        room.state = msgspec.convert(state, stage.kind.state, str_keys=True)
        room.restore(saved)

    stage.call("restore", function=restore)
