"""The manual's rules for who may learn which program is behind a service or a queue, and a machine that checks them.

- A lookup or an invitation finds a forwarded service only within its realm, if each of the two users has the
  permission ``direct`` for the other, and if the service is offered to the caller.
- Everybody else gets the same answer as for a service that does not exist.
- ``skip`` only takes sessions away. It confirms no session's ID to a caller who may not invite that session.
- ``queue.workers`` names a consumer's plugin only to those who may see the whole node.
"""

import asyncio
import secrets
import time
from contextlib import asynccontextmanager
from typing import NamedTuple

import jwt
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from relay.client import ClientOptions, DirectSettings, RelayError, connect
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure
from relay.test.support.access.comparison import Disagreement
from relay.test.support.access.jobs import API_KEYS, SECRET, JobClient, JobNodes
from relay.test.support.access.model import REALMS
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.polling import TIMEOUT_S, wait_until

PLUGIN = "bookkeeper"
QUEUE = "exports.books"
PLUGIN_SOURCE = f"""
from relay.interfaces import IRelayPlugin, implementer

@implementer(IRelayPlugin)
class Plugin:
    name = {PLUGIN!r}

    async def start(self, node):
        for realm in {REALMS!r}:
            client = await node.connect(realm=realm)
            client.consume({QUEUE!r}, lambda job: None)
"""
OPTIONS = ClientOptions(
    direct=DirectSettings(attempts=False), connect_timeout_s=TIMEOUT_S, request_timeout_s=TIMEOUT_S, close_timeout_s=0.1
)
UNKNOWN_SESSION = "0" * 16
CONDITIONS = ("offer", "realm", "caller's permission", "owner's permission")
QUESTIONS = ("lookup of a service", "invitation to a service")


class Situation(NamedTuple):
    """Ann looks for the service of another user. ``lacks`` names the one condition that she does not meet, if any."""

    lacks: str
    realm: str
    is_by_session: bool
    node: int

    @property
    def may_invite(self):
        return self.lacks in ("", "offer")


situations = st.builds(
    Situation,
    lacks=choice("", "", *CONDITIONS),
    realm=choice(*REALMS),
    is_by_session=st.booleans(),
    node=numbers,
)


class DiscoveryNodes(JobNodes):
    """Nodes with a plugin that consumes a queue in every realm."""

    def __init__(self, topology, python):
        super().__init__(topology, python)
        for node in self._nodes:
            (node.folder / f"{PLUGIN}.py").write_text(PLUGIN_SOURCE)
            node.config["handlers"] = {"plugins": [f"{PLUGIN}:Plugin"]}


class Caller:
    """Asks for the services of one provider. An answer is the ID of a session, or the label and text of an error."""

    def __init__(self, client, provider, is_by_session):
        self._client = client
        self.provider_session = provider.welcome.session
        self._target = {"session": self.provider_session} if is_by_session else {"user": provider.welcome.user}

    async def look_up(self, service):
        return await self._ask("$direct.rejoin", call=secrets.token_hex(8), key=f"service:tunnel:{service}")

    async def invite(self, service, skip=UNKNOWN_SESSION):
        return await self._ask("$direct.call", info={"tunnel": service}, skip=[skip])

    async def _ask(self, procedure, **arguments):
        try:
            reply = await self._client.call(procedure, self._target | arguments)
        except RelayError as error:
            return error.label, str(error)
        return reply.value["session"]


class DiscoveryMachine(RuleBasedStateMachine):
    """The provider is a real client, because it is the client that knows to whom a service is offered."""

    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.nodes.start_once()

    def compare(self, question, is_allowed, was_allowed, details):
        answer = "allowed" if was_allowed else "refused"
        self.search.counts[question, answer] += 1
        if was_allowed != is_allowed:
            raise Disagreement(f"{question} was wrongly {answer}", str(details))

    async def connect(self, node, realm, user, peer):
        claims = {"sub": user, "realm": realm, "exp": time.time() + 3600, "permissions": {"direct": [peer]}}
        return await connect(
            self.nodes[node].tcp, token=jwt.encode(claims, jwt.Key.load(SECRET, "HS256")), realm=realm, options=OPTIONS
        )

    @asynccontextmanager
    async def arrange(self, situation):
        """Offer the service ``ssh``, and yield a ``Caller``."""
        lacks, realm, is_by_session, node = situation
        owner = f"owner-{secrets.token_hex(8)}"
        (other_realm,) = set(REALMS) - {realm}
        caller_realm = other_realm if lacks == "realm" else realm
        callers_peer = "cat" if lacks == "caller's permission" else owner
        owners_peer = "cat" if lacks == "owner's permission" else "ann"
        async with (
            await self.connect(node, realm, owner, owners_peer) as provider,
            await self.connect(node + 1, caller_realm, "ann", callers_peer) as client,
            Forwards(provider) as forwards,
        ):
            # Nothing connects to the target, because the caller opens no stream.
            forwards.offer(Exposure(kind="tcp", target=1, name="ssh", to=("cat" if lacks == "offer" else "ann",)))
            yield Caller(client, provider, is_by_session)

    @rule(situation=situations, question=choice(*QUESTIONS))
    def find_service(self, situation, question):
        async def check():
            async with self.arrange(situation) as caller:
                ask = caller.look_up if question.startswith("lookup") else caller.invite
                offered = await ask("ssh")
                absent = await ask("absent")
            self.compare(question, not situation.lacks, offered == caller.provider_session, (situation, offered))
            self.compare("existence of a service", not situation.lacks, offered != absent, (situation, offered, absent))

        asyncio.run(check())

    @rule(situation=situations)
    def skip_provider(self, situation):
        async def check():
            async with self.arrange(situation) as caller:
                skipped = await caller.invite("ssh", skip=caller.provider_session)
                not_skipped = await caller.invite("ssh")
            details = (situation, skipped, not_skipped)
            self.compare("invitation of a skipped session", False, skipped == caller.provider_session, details)
            self.compare("effect of skip", situation.may_invite, skipped != not_skipped, details)

        asyncio.run(check())

    def wait_for_consumer(self, realm):
        wait_until(lambda: self.nodes.operate("queue.workers", realm, queue=QUEUE).get("workers"), "the plugin")

    @rule(key=choice(*API_KEYS), node=numbers)
    def list_workers_by_key(self, key, node):
        self.wait_for_consumer(key.realm)
        _, reply = self.nodes.request(self.nodes[node], key.secret, "queue.workers", {"queue": QUEUE})
        may_list = key.role != "publish" and key.prefix == "exports"
        self.compare_workers(key, may_list, key.realm, reply)

    @rule(realm=choice(*REALMS), procedures=choice("$admin.**", "$admin.**", "shop.**"), node=numbers)
    def list_workers_by_session(self, realm, procedures, node):
        self.wait_for_consumer(realm)
        client = JobClient(self.nodes[node], realm, {"call": [procedures], "manage": [QUEUE]})
        try:
            reply = client.request("pull", "$admin.queue.workers", {"queue": QUEUE})
        finally:
            client.disconnect()
        self.compare_workers((realm, procedures), procedures == "$admin.**", realm, reply)

    def compare_workers(self, who, may_list, realm, reply):
        self.compare("list of workers", may_list, isinstance(reply, dict) and "workers" in reply, (who, reply))
        if may_list:
            self.compare("name of a worker's plugin", realm == "default", PLUGIN in str(reply), (who, reply))
