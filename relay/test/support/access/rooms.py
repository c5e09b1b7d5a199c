"""The manual's rules for calling and closing a room and for regaining a seat, and a machine that checks them.

- An API key reaches only the rooms of its realm and ``names``. It calls only marked methods, with the role ``publish``
  or a higher one, and closes a room with ``operate``.
- A join without a key regains a seat only if the class allows it and the player is away. Both sessions must have
  proved to be the same user of one realm, and the new one must have the permission to join.
- ``{room}`` in ``deny`` closes a channel of each room that the session is in. In ``user_channels``, it closes those
  that list only other users.
- No later room gets the name of a private room, or one that relay has chosen.
- A room whose ``admit`` returns the result of a lookup admits nobody whom the lookup finds, so its author notices.
"""

import secrets
import time
from typing import NamedTuple

import jwt
from hypothesis.stateful import RuleBasedStateMachine, rule

from relay.test.support.access import room_classes
from relay.test.support.access.clients import Login, RelayClient
from relay.test.support.access.comparison import Disagreement
from relay.test.support.access.jobs import SECRET, ApiKey, JobNodes
from relay.test.support.access.model import REALMS
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.polling import wait_until

HOME, ABROAD = REALMS[:2]
API_KEYS = [
    ApiKey(role, realm, prefix)
    for role in ("read", "publish", "operate")
    for realm in (HOME, ABROAD)
    for prefix in ("keyed", "personal")
]


class Person(NamedTuple):
    """``proof`` is ``token``, or the frame in which a guest claims the name: ``hello`` or ``bind``."""

    user: str = "ann"
    proof: str = "token"
    realm: str = HOME
    may_join: bool = True
    denied_channel: str = ""
    user_channels: str = ""
    subscriber_channel: str = ""


HOLDERS = (Person(), Person(proof="hello"), Person(proof="bind"), Person(user="", proof="hello"))
VISITORS = (*HOLDERS, Person(user="bob"), Person(realm=ABROAD), Person(may_join=False))


class RoomNodes(JobNodes):
    """Nodes that also have rooms, and guests who may claim any name."""

    api_keys = API_KEYS

    def __init__(self, topology, python):
        super().__init__(topology, python)
        guests = {"enabled": True, "names": True, "permissions": {"call": ["**"], "bind": ["**"]}}
        for node in self._nodes:
            node.config["auth"] |= {"order": ["jwt", "anonymous"], "anonymous": guests}
            node.config["rooms"] = {
                "classes": [f"{room_classes.__name__}:{name}" for name in ("Keyed", "Personal", "Lookup")]
            }


class RoomClient(RelayClient):
    def __init__(self, node, person):
        super().__init__(person.user)
        if person.proof == "token":
            permissions = {"call": ["**"] if person.may_join else []}
            if person.denied_channel:
                permissions |= {"publish": ["**"], "deny": {"publish": [person.denied_channel]}}
            if person.user_channels:
                permissions |= {"subscribe": ["**"], "user_channels": [person.user_channels]}
            if person.subscriber_channel:
                permissions |= {"subscribe": ["**"], "as_subscriber": {"publish": [person.subscriber_channel]}}
            claims = {"sub": person.user, "realm": person.realm, "exp": time.time() + 3600, "permissions": permissions}
            self.log_in(node, Login(token=jwt.encode(claims, jwt.Key.load(SECRET, "HS256")), realm=person.realm))
        elif person.proof == "hello":
            self.log_in(node, Login(user=person.user, realm=person.realm))
        else:
            self.log_in(node, Login(realm=person.realm))
            assert self.bind(user=person.user)

    def join(self, room):
        """Return the member ID, or None if the join is refused."""
        reply = self._request("pull", "$room.join", {"room": room})
        assert reply.get("error_name") in (None, "denied", "not_found"), reply
        return reply["body"]["member"] if reply["kind"] == "reply" else None

    def create(self, room, **options):
        """Return the name of the room that the client has joined or created, or None if that is refused."""
        reply = self._request("pull", "$room.join", {"room": room, "create": True, **options})
        return reply["body"]["room"] if reply["kind"] == "reply" else None


class RoomMachine(RuleBasedStateMachine):
    """Draws a situation, and lets every key or visitor try it, each on a new room."""

    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.nodes.start_once()
        self.clients = []

    def teardown(self):
        while self.clients:
            self.clients.pop().leave()
        for row in self.nodes.operate("room.list", HOME)["rooms"]:
            self.nodes.operate("room.close", HOME, room=row["room"])

    def create_room(self, kind):
        self.teardown()
        self.room = f"{kind}.{secrets.token_hex(8)}"
        self.nodes.operate("room.create", HOME, room=self.room, wait_s=3600)

    def state(self):
        return self.nodes.operate("room.call", HOME, room=self.room, method="describe")["result"]

    def join(self, person, node, room):
        self.clients.append(RoomClient(self.nodes[node], person))
        return self.clients[-1].join(room)

    def compare(self, question, is_expected, has_happened, details):
        answer = "allowed" if has_happened else "refused"
        self.search.counts[question, answer] += 1
        if has_happened != is_expected:
            raise Disagreement(f"{question} was wrongly {answer}", f"{self.room}: {details}")

    @rule(method=choice("marked", "unmarked"), node=numbers)
    def call_and_close(self, method, node):
        for key in API_KEYS:
            self.create_room("keyed")
            is_in_reach = key.realm == HOME and key.prefix == "keyed"
            reply = self.nodes.request(self.nodes[node], key.secret, "room.call", {"room": self.room, "method": method})
            may_call = is_in_reach and key.role != "read" and method == "marked"
            self.compare("calling a room", may_call, self.state()["touched"], (key, method, reply))

            reply = self.nodes.request(self.nodes[node], key.secret, "room.close", {"room": self.room})
            is_closed = not self.nodes.operate("room.list", HOME)["rooms"]
            self.compare("closing a room", is_in_reach and key.role == "operate", is_closed, (key, reply))

    @rule(
        kind=choice("personal", "personal", "keyed"),
        holder=choice(Person(), Person(), *HOLDERS),
        leaves=choice(True, True, False),
        by_name=choice(False, True),
        node=numbers,
    )
    def return_without_the_key(self, kind, holder, leaves, by_name, node):
        for visitor in VISITORS:
            self.create_room(kind)
            member = self.join(holder, node, self.room)
            assert member is not None
            if leaves:
                self.clients.pop().leave()
                wait_until(lambda: self.state()["absences"], "the player to be away")

            has_regained = self.join(visitor, node + 1, self.room if by_name else f"{kind}.*") == member
            if not leaves and self.state()["absences"]:
                continue  # These clients confirm no states, so a slow machine makes them seem away.
            may_regain = kind == "personal" and leaves and holder == visitor == Person()
            self.compare("regaining a seat", may_regain, has_regained, (holder, visitor, leaves))

    @rule(denied=choice("chat.{room}", "chat.{room}.{user}"), node=numbers)
    def publish_beside_a_denial(self, denied, node):
        self.create_room("keyed")
        assert self.join(Person(denied_channel=denied), node, self.room) is not None
        client = self.clients[-1]
        for room in (self.room, "keyed.other"):
            channel = denied.format(room=room, user="ann")
            self.compare("publishing in a room", room != self.room, client.publish(channel, "hello"), (denied, channel))

    @rule(pattern=choice("chat.{room}.*", "chat.{room}.{user}.*"), node=numbers)
    def subscribe_to_user_channels(self, pattern, node):
        self.create_room("keyed")
        assert self.join(Person(user_channels=pattern), node, self.room) is not None
        client = self.clients[-1]
        for user in ("ann", "bob"):
            channel = pattern.format(room=self.room, user="ann").replace("*", f"team#{user}")
            self.compare("subscribing in a room", user == "ann", client.subscribe(channel), (pattern, channel))

    @rule(is_named=choice(False, True), is_private=choice(False, True), node=numbers)
    def reuse_a_name(self, is_named, is_private, node):
        self.teardown()
        wish = "keyed.final" if is_named else "keyed.*"
        self.room = self.nodes.operate("room.create", HOME, room=wish, private=is_private)["room"]
        self.nodes.operate("room.close", HOME, room=self.room)
        self.clients.append(RoomClient(self.nodes[node], Person(user="eve")))
        is_reused = self.clients[-1].create(self.room) == self.room
        self.compare("reusing a name", is_named and not is_private, is_reused, (wish, is_private))

    @rule(ticket=choice(True, False, "row 1"), node=numbers)
    def present_a_ticket(self, ticket, node):
        self.create_room("lookup")
        self.clients.append(RoomClient(self.nodes[node], Person()))
        is_admitted = self.clients[-1].create(self.room, info={"ticket": ticket}) is not None
        self.compare("admission by a lookup", ticket is True, is_admitted, ticket)

    @rule(node=numbers)
    def publish_as_a_subscriber(self, node):
        self.create_room("keyed")
        assert self.join(Person(subscriber_channel="chat.{room}"), node, self.room) is not None
        client = self.clients[-1]
        for room in (self.room, "keyed.other"):
            channel = f"chat.{room}"
            self.compare("publishing in a room", False, client.publish(channel, "hello"), channel)
            assert client.subscribe(channel)
            self.compare("publishing in a room", room == self.room, client.publish(channel, "hello"), channel)
