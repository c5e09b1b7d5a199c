"""The plugins that guard channels with ``before_read``, as the model's ``READ_GUARDS`` describe them."""

from relay.errors import Denied
from relay.test.support.access.model import READ_GUARDS


class ReadGuard:
    def __init__(self, name):
        self.name = name
        self.read_names, self._refused_users = READ_GUARDS[name]

    def before_read(self, session, channel):
        if session.identity.acting_user in self._refused_users:
            raise Denied(f"{self.name} keeps {channel} from you")


chats = ReadGuard("chats")
rooms = ReadGuard("rooms")
