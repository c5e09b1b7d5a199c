"""A checkpointed room for the model of access, whose checkpoint nobody may read, list or change."""

from relay.rooms import Room, checkpointed

ROOM = "vault.marked"
STATE_KEY = f"relay.internal.rooms.state/{ROOM}/default"


@checkpointed(every_s=60)
class Vault(Room):
    pattern = "vault.*"
    rate = 0.1
    empty_s = 86_400
