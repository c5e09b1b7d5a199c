"""The checkpointed game that the nodes of the fault campaign run, in two releases with different types of state."""

import os
import time
from uuid import uuid4

import msgspec
from twisted.internet.task import deferLater

from relay.rooms import Room, checkpointed, state_converter
from relay.test.campaigns.faults.match_ledger import EVERY_S, Receipt, Result

STORING_S = 0.5
"""How long ``closed`` waits before it writes, so that faults can strike in between."""


class FirstState(msgspec.Struct):
    match: str
    moves: list[str]
    ended_s: float = 0.0


class SecondState(msgspec.Struct):
    match: str
    history: list[str]
    ended_s: float = 0.0

    @property
    def moves(self):
        return self.history


@checkpointed(every_s=EVERY_S)
class FirstRelease(Room):
    pattern = "match.*"
    rate = 5
    hold_s = 300
    state: FirstState

    def __init__(self):
        self.copy = uuid4().hex

    def created(self):
        self.state = FirstState(self.copy, [])

    def asked(self, member, move, is_last):
        self.state.moves.append(move)
        receipt = Receipt(move, self.copy, time.monotonic(), os.getpid())
        if is_last:
            self.state.ended_s = receipt.at_s
            self.send("won", move)
            self.close()
        return receipt

    def step(self, tick, now):
        """Hang for ever once the file in the property ``hangs`` exists."""
        if os.path.exists(self.properties.get("hangs", "")):
            with open(self.properties["hangs"], "a") as hangs:
                print(os.getpid(), file=hangs)
            while True:
                time.sleep(1)

    def view(self, member):
        return {"match": self.state.match, "count": len(self.state.moves)}

    @state_converter
    def convert_saved_state(self, state):
        return {"moves": state.get("history"), **state}

    async def closed(self):
        from twisted.internet import reactor

        await deferLater(reactor, STORING_S)
        self._store_result()

    def _store_result(self):
        result = Result(self.name, self.state.moves, self.state.ended_s, self.interruption, self.state.match)
        with open(self.properties["results"], "ab") as table:
            table.write(msgspec.json.encode(result) + b"\n")


class SecondRelease(FirstRelease):
    state: SecondState

    def created(self):
        self.state = SecondState(self.copy, [])

    @state_converter
    def convert_saved_state(self, state):
        return {"history": state.get("moves"), **state}
