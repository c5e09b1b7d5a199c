"""The manual's rules for who may use keys (key-value.md, "Access"), and a state machine that checks them."""

import time
from typing import NamedTuple

import jwt
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from relay.test.support.access import vault
from relay.test.support.access.clients import Login, RelayClient
from relay.test.support.access.comparison import Disagreement
from relay.test.support.access.model import REALMS
from relay.test.support.access.nodes import Nodes, api_key
from relay.test.support.access.sites.logins import hash_of
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.polling import wait_until

SECRET = "the secret that signs the tokens for keys"
GROUPS = ("default", "orders", "payroll")
ROLES = ("read", "operate", "admin")
CALL_PATTERNS = (
    *("**", "$admin.**", "$admin.*.list", "$config.**", "$config.get"),
    *("$raft.**", "$raft.get", "$keys.**", "$keys.orders.**", "$keys.*.range"),
)
DOCUMENT = "prices"
GROUP_OPERATIONS = {"kv.list": {}, "kv.show": {"key": "key"}, "kv.leases": {}, "kv.elections": {}}
DOCUMENT_OPERATIONS = {
    "kv.documents": {},
    "kv.document": {"name": DOCUMENT},
    "kv.save": {"name": DOCUMENT, "text": "1"},
}
"""The admin operations, each with the fields that it needs. They may find nothing, which is no refusal."""
CHECKPOINT_REQUESTS = (
    ("$raft.get", {"key": vault.STATE_KEY}),
    ("$raft.put", {"key": vault.STATE_KEY, "value": ""}),
    ("$raft.delete", {"key": vault.STATE_KEY}),
    ("$raft.txn", {"then": [{"do": "get", "key": vault.STATE_KEY}]}),
    ("$raft.txn", {"then": [], "compare": [{"key": vault.STATE_KEY, "what": "value", "relation": "<", "value": "a"}]}),
    ("$admin.kv.show", {"key": vault.STATE_KEY}),
)
"""These fail for everybody."""
LISTINGS = (
    ("$raft.range", {}),
    ("$raft.range", {"prefix": "relay.internal.", "stale": True}),
    ("$admin.kv.list", {}),
    ("$admin.kv.list", {"prefix": "relay.internal.rooms.state/"}),
    ("$admin.kv.leases", {}),
)
"""These mention a checkpoint to nobody."""


def prefix_of(group):
    return "$raft" if group == "default" else f"$keys.{group}"


def matches(pattern, name):
    wanted = pattern.split(".")
    segments = name.split(".")
    if wanted[-1] == "**":
        wanted.pop()
        segments = segments[: len(wanted)]
    return len(wanted) == len(segments) and all(
        part in ("*", actual) for part, actual in zip(wanted, segments, strict=True)
    )


class TokenHolder(NamedTuple):
    """A session. ``channels`` are those that it may publish and subscribe to."""

    realm: str
    call: tuple
    channels: tuple

    def may_call(self, name):
        namespace = name.partition(".")[0]
        return any(pattern.startswith(f"{namespace}.") and matches(pattern, name) for pattern in self.call)

    def may_operate(self, operation, group, realm):
        """A permission for ``$admin`` gives a session nothing that it could not get without."""
        if not self.may_call(f"$admin.{operation}") or self.realm != "default":
            return False
        if operation == "kv.groups":
            return self.may_call("$raft.status")
        if operation in GROUP_OPERATIONS:
            return self.may_call(f"{prefix_of(group)}.range")
        procedure = "$config.put" if operation == "kv.save" else "$config.get"
        channel = "config.any" if operation == "kv.documents" else f"config.{DOCUMENT}"
        is_listed = any(matches(pattern, channel) for pattern in self.channels)
        return realm == self.realm and self.may_call(procedure) and is_listed


class ApiKey(NamedTuple):
    role: str
    realm: str

    @property
    def secret(self):
        return api_key(f"{self.role}_{self.realm}")

    def may_operate(self, operation, group, realm):
        if self.role != "admin" or self.realm not in ("", "default"):
            return False
        if operation in DOCUMENT_OPERATIONS:
            return self.realm in ("", realm)
        return self.realm == ""  # The key-value store covers all realms.


API_KEYS = [ApiKey(role, realm) for role in ROLES for realm in ("", *REALMS)]
holders = st.builds(
    TokenHolder,
    realm=choice("default", *REALMS),
    call=st.lists(choice(*CALL_PATTERNS), min_size=1, max_size=5, unique=True).map(tuple),
    channels=choice(("**",), (f"config.{DOCUMENT}",), ("news",)),
)


def requests(realm):
    """Yield each admin operation with a group, and its fields."""
    yield "kv.groups", "", {}
    for operation, fields in GROUP_OPERATIONS.items():
        for group in GROUPS:
            yield operation, group, {**fields, "group": group}
    for operation, fields in DOCUMENT_OPERATIONS.items():
        yield operation, "", {**fields, "realm": realm}


class NoApplication:
    def provide_procedures(self, node):
        pass

    def close(self):
        pass


class KeyNodes(Nodes):
    """Nodes with key groups, a token issuer, and an API key for each role and realm."""

    def __init__(self, topology, python):
        super().__init__(NoApplication(), topology, python)
        self._is_started = False
        for node in self._nodes:
            node.config["key_groups"] = [{"name": group} for group in GROUPS[1:]]
            node.config["rooms"] = {"classes": [f"{vault.__name__}:Vault"]}
            node.config["auth"] = {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]}
            own_keys = [
                {"name": f"key-{number}", "role": key.role, "realm": key.realm, "hash": hash_of(key.secret)}
                for number, key in enumerate(API_KEYS)
            ]
            node.config["api"] = node.config["api"] | {"keys": [*node.config["api"]["keys"], *own_keys]}

    def start_once(self):
        if not self._is_started:
            self._restart()
            for node in self._nodes:
                wait_until(lambda node=node: self._has_all_groups(node), "the key groups to start", interval_s=0.1)
            wait_until(self._create_vault, "a checkpointed room", interval_s=0.1)
            self._is_started = True

    def _create_vault(self):
        status, _ = self.request(self._nodes[0], ApiKey("admin", "").secret, "room.create", {"room": vault.ROOM})
        return status in (200, 409)

    def _has_all_groups(self, node):
        return not any(group["error"] for group in self.operate("kv.groups", via=node)["groups"])


class KeyClient(RelayClient):
    def may_call(self, name, arguments):
        return self._request("pull", name, arguments).get("error_name") != "denied"

    def try_call(self, name, arguments):
        reply = self._request("pull", name, arguments)
        return "error_name" not in reply, reply


class KeyMachine(RuleBasedStateMachine):
    """Lets drawn sessions and API keys try every way to the keys."""

    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.nodes.start_once()

    def compare(self, question, who, subject, expected, actual):
        self.search.counts[question, "allowed" if actual else "refused"] += 1
        if actual != expected:
            raise Disagreement(f"{question} was {'allowed' if actual else 'refused'}", f"{who}: {subject}")

    def look_for_checkpoints(self, who, try_call):
        for name, arguments in CHECKPOINT_REQUESTS:
            has_succeeded, _ = try_call(name, arguments)
            self.compare("request for a checkpoint", who, name, False, has_succeeded)
        for name, arguments in LISTINGS:
            has_succeeded, reply = try_call(name, arguments)
            self.search.counts["listing beside a checkpoint", "allowed" if has_succeeded else "refused"] += 1
            self.compare("listing of a checkpoint", who, name, False, vault.ROOM in str(reply))

    @rule(holder=holders, realm=choice("default", *REALMS), node=numbers)
    def use_session(self, holder, realm, node):
        permissions = {"call": holder.call, "publish": holder.channels, "subscribe": holder.channels}
        claims = {"sub": "ann", "realm": holder.realm, "exp": time.time() + 3600, "permissions": permissions}
        client = KeyClient("ann")
        try:
            assert client.log_in(
                self.nodes[node], Login(token=jwt.encode(claims, jwt.Key.load(SECRET, "HS256")), realm=holder.realm)
            )
            for group in GROUPS:
                for procedure, arguments in (("get", {"key": "key"}), ("range", {}), ("delete", {"key": "key"})):
                    name = f"{prefix_of(group)}.{procedure}"
                    self.compare("call for keys", holder, name, holder.may_call(name), client.may_call(name, arguments))
            for operation, group, fields in requests(realm):
                expected = holder.may_operate(operation, group, realm)
                is_allowed = client.may_call(f"$admin.{operation}", fields)
                self.compare("$admin for keys", holder, f"{operation} {fields}", expected, is_allowed)
            self.look_for_checkpoints(holder, client.try_call)
        finally:
            client.disconnect()

    @rule(key=choice(*API_KEYS), realm=choice(*REALMS), node=numbers)
    def use_api_key(self, key, realm, node):
        for operation, group, fields in requests(realm):
            status, _ = self.nodes.request(self.nodes[node], key.secret, operation, fields)
            self.compare(f"HTTP {operation}", key, fields, key.may_operate(operation, group, realm), status != 403)

        def try_call(name, arguments):
            operation = name.removeprefix("$admin.")
            request = ("call", {"name": name, "body": arguments}) if operation == name else (operation, arguments)
            status, reply = self.nodes.request(self.nodes[node], key.secret, *request)
            return status == 200, reply

        self.look_for_checkpoints(key, try_call)
