"""The games that the nodes run for the model of rooms."""

from relay.rooms import Room, backend_method, matchmaking


class Keyed(Room):
    pattern = "keyed.*"
    rate = 0.1
    hold_s = 3600

    def created(self):
        self.state = {"touched": False, "absences": 0}

    def away(self, player):
        self.state["absences"] += 1

    @backend_method
    def describe(self):
        return self.state

    @backend_method
    def marked(self):
        self.unmarked()

    def unmarked(self):
        self.state["touched"] = True


@matchmaking(rejoin_by_user=True)
class Personal(Keyed):
    pattern = "personal.*"


class Lookup(Keyed):
    pattern = "lookup.*"

    def admit(self, member):
        return member.info.get("ticket")
