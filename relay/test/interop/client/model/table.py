"""The model's game room."""

from relay.rooms import Room, backend_method


class Table(Room):
    """Unless its name ends in ``-ticking``, its state never changes.

    No later snapshot then reminds a client of a seat that it has given up.
    """

    pattern = "table.*"
    seats = 100
    rate = 0.9  # From one step a second, clients probe a silent link, and would end the model's faults early.
    hold_s = 3000
    empty_s = 3000

    def step(self, tick, now):
        if self.name.endswith("-ticking"):
            self.state = {"tick": tick}

    @backend_method
    def list_present(self):
        """Return the ``info`` of each player who is connected."""
        return [player.info for player in self.players.values() if not player.away]
