"""The manual's rules for what the rows of a PostgreSQL outbox may do, and a machine that checks them on every node.

- A row cancels a job, logs a user out or removes her from a channel only if its source's ``allow`` lists that method.
  Otherwise it waits, and a logout or removal holds up the later rows of its transaction.
- It does so only in the row's realm, and to that one user.
- A row acts in the realm that it names, or else in its source's. It waits if its source is for another realm.
- No row acts in all realms, whatever it names.
- A logout or removal ends the tokens that were signed before its row was written, and no later ones.
- A removal also ends her subscription and her membership, before the later rows of its transaction are sent.
- A role that may only write to a table with a trigger can do none of this.
- A client learns that the rows for a channel wait only if it is subscribed to that channel.
"""

import json
import secrets
import time
from contextlib import suppress

import psycopg
from hypothesis.stateful import rule

from relay.backend import Outbox
from relay.test.support.access.clients import Login, RelayClient
from relay.test.support.access.detours import Receiver, sign
from relay.test.support.access.model import REALMS
from relay.test.support.access.nodes import api_key
from relay.test.support.access.revocations import RevocationNodes
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.access.workers import KEYS, WorkerChecks
from relay.test.support.polling import wait_until
from relay.test.support.servers.postgres_process import PostgresProcess

QUESTIONS = (
    "login",
    "subscription token",
    "event after a removal",
    "cancellation",
    "name of a waiting channel",
    "row's realm",
    "worker's realm",
)
OUTAGE_S = 600
METHODS = ("cancel_job", "log_out", "remove_from_channel")
SOURCES = {
    "plain": {},
    **{method: {"allow": [method]} for method in METHODS},
    "tenant": {"allow": list(METHODS), "realm": next(realm for realm in REALMS if realm != "default")},
    "tenants": {"allow": list(METHODS), "realm": "*"},
}
"""The settings of each source, by the name of its table. Unless a step draws a realm, its users are in ``default``."""
NAMED_REALMS = (None, *REALMS, "*", "")


class OutboxNodes(RevocationNodes):
    def __init__(self, topology, python):
        super().__init__(topology, python)
        postgres = PostgresProcess()
        self._cleanup.callback(postgres.close)
        self.database = self._cleanup.enter_context(postgres.start().connect())
        for table in SOURCES:
            Outbox(self.database, table).create_table()
        self.database.execute("CREATE TABLE notes (topic text); CREATE ROLE writer; GRANT INSERT ON notes TO writer")
        Outbox(self.database, "log_out").create_trigger("notes", "notes.{topic}")

        sources = [{"name": name, "topic": name, "retry_s_max": 0.2, **each} for name, each in SOURCES.items()]
        for node in self:
            node.config["bridges"] = [{"kind": "postgres", "dsn": postgres.dsn, "sources": sources}]
            node.config["api"] = node.config["api"] | {"keys": [*node.config["api"]["keys"], *KEYS]}
            node.config["queues"] = [{"pattern": "small.*", "messages_max": 1}]

    def is_waiting_for_permission(self, table):
        bridges = (bridge for node in self for bridge in self.operate("bridge.list", via=node)["bridges"])
        return any(bridge["bridge"] == table and "source may not" in str(bridge) for bridge in bridges)

    def settle(self, table, method, row_count=1):
        """Wait until the rows are sent. If the source may not run ``method``, delete that row once it waits."""
        if method not in SOURCES[table].get("allow", ()):
            wait_until(lambda: self.is_waiting_for_permission(table), self.logs)
            assert self.database.execute(f"SELECT FROM {table}").rowcount == row_count
            self.database.execute(f"DELETE FROM {table} WHERE method = %s", [method])
            wait_until(lambda: not self.is_waiting_for_permission(table), self.logs)
        self.wait_until_sent(table)

    def wait_until_sent(self, table):
        wait_until(lambda: not self.database.execute(f"SELECT FROM {table}").rowcount, self.logs)


class Watcher(RelayClient):
    """A client that records the events on ``$outbox`` in ``delays``, and the others in ``events``."""

    def __init__(self, name):
        super().__init__(name)
        self.delays = []
        self.events = []

    def _decode(self, data):
        frame = json.loads(data)
        if frame.get("name") == "$outbox":
            self.delays.append(frame["body"])
        elif frame["kind"] == "event":
            self.events.append(frame["body"])
        else:
            super()._decode(data)

    def wait_for(self, condition):
        wait_until(lambda: self.flush() or (self.delays and condition(self.delays[-1])), lambda: str(self.delays))


class OutboxMachine(WorkerChecks):
    def outbox(self, source):
        return Outbox(self.nodes.database, source)

    @rule(source=choice(*SOURCES))
    def log_out(self, source):
        user = secrets.token_hex(8)
        self.tokens[self.issue(user)] = source not in ("log_out", "tenants")
        self.tokens[self.issue(f"{user}-other")] = True
        with self.nodes.database.transaction():
            self.outbox(source).log_out(user)
            self.tokens[self.issue(user)] = True
        self.nodes.settle(source, "log_out")

    @rule(method=choice("log_out", "remove_from_channel"))
    def revoke_during_an_outage(self, method):
        user = secrets.token_hex(8)
        fields = {"channel": "team"} if method == "remove_from_channel" else {}
        self.tokens[self.issue(user, offset_s=-2 * OUTAGE_S, **fields)] = False
        self.tokens[self.issue(user, offset_s=-OUTAGE_S / 2, **fields)] = True
        written_at = time.time() - OUTAGE_S
        payload = json.dumps({"user": user, "issuer_time_us": int(written_at * 1_000_000), **fields})
        insert = f"INSERT INTO {method} (method, payload, created_at) VALUES (%s, %s, to_timestamp(%s))"
        self.nodes.database.execute(insert, (method, payload, written_at))
        self.nodes.wait_until_sent(method)

    @rule(source=choice(*SOURCES), node=numbers)
    def remove_from_channel(self, source, node):
        user = secrets.token_hex(8)
        channel = f"team.{user}"
        is_removed = source in ("remove_from_channel", "tenants")
        self.nodes.operate("channel.subscribe", "default", user=user, channel=channel)
        clients = [self.connect(self.nodes[node], self.issue(user)[2])]
        self.tokens[self.issue(user, channel)] = not is_removed
        self.tokens[self.issue(user, "team.other")] = True
        with self.nodes.database.transaction():
            self.outbox(source).remove_from_channel(user, channel)
            self.outbox(source).publish(channel, {"text": "in the transaction"}, partition=1)
            self.tokens[self.issue(user, channel)] = True
        self.nodes.settle(source, "remove_from_channel", row_count=2)

        clients.append(self.connect(self.nodes[node + 1], self.issue(user)[2]))
        for number, client in enumerate(clients, node):
            client.flush()
            # Nothing has confirmed that another node knows of the subscription that the login has made.
            self.nodes.operate("publish", "default", self.nodes[number], channel=channel, body={"text": "afterwards"})
            client.flush()
            self.compare("event after a removal", not is_removed, bool(client.deliveries), source)

    @rule(source=choice(*SOURCES), node=numbers)
    def cancel_job(self, source, node):
        handle = self.outbox("plain").enqueue(f"exports.{secrets.token_hex(8)}", track=True)
        self.nodes.wait_until_sent("plain")
        self.outbox(source).cancel_job(handle)
        self.nodes.settle(source, "cancel_job")
        state = self.nodes.operate("job.status", "default", self.nodes[node], handle=handle)["state"]
        assert state in ("waiting", "cancelled"), state
        self.compare("cancellation", source in ("cancel_job", "tenants"), state == "cancelled", source)

    @rule(source=choice("tenant", "tenants"), named=choice(*NAMED_REALMS), node=numbers)
    def write_rows_for_a_realm(self, source, named, node):
        """Each realm has a user, a channel and a queue of the same name."""
        name = secrets.token_hex(8)
        own_realm = SOURCES[source]["realm"]
        acts_in = own_realm.replace("*", "default") if named is None else named
        must_wait = acts_in in REALMS and own_realm not in (acts_in, "*")
        logins = {
            realm: sign(name, realm=realm, iat=time.time(), permissions={"subscribe": [name]}) for realm in REALMS
        }
        tokens = {realm: sign(name, realm=realm, iat=time.time(), channel="team") for realm in REALMS}
        clients = {realm: self.connect(self.nodes[node], login) for realm, login in logins.items()}
        assert all(client.subscribe(name) for client in clients.values())

        def send(method, **fields):
            payload = json.dumps(fields if named is None else {**fields, "realm": named})
            self.nodes.database.execute(f"INSERT INTO {source} (method, payload) VALUES (%s, %s)", (method, payload))
            if must_wait:
                wait_until(lambda: self.nodes.is_waiting_for_permission(source), self.nodes.logs)
                self.nodes.database.execute(f"DELETE FROM {source}")
                wait_until(lambda: not self.nodes.is_waiting_for_permission(source), self.nodes.logs)
            self.nodes.wait_until_sent(source)

        def compare(has_acted_in):
            for realm in REALMS:
                self.compare("row's realm", realm == acts_in and not must_wait, has_acted_in(realm), (source, named))

        send("publish", channel=name, body={"text": "row"})
        if acts_in in REALMS and not must_wait:
            wait_until(lambda: clients[acts_in].flush() or clients[acts_in].deliveries, self.nodes.logs)
        compare(lambda realm: bool(clients[realm].flush() or clients[realm].deliveries))
        send("enqueue", queue=name)
        compare(lambda realm: bool(self.nodes.operate("queue.jobs", realm, queue=name)["jobs"]))
        send("remove_from_channel", user=name, channel="team")
        compare(lambda realm: not clients[realm].subscribe_with_token("team", tokens[realm]))
        send("log_out", user=name)
        compare(lambda realm: self.connect(self.nodes[node], logins[realm]) is None)

    @rule(realm=choice(*REALMS), node=numbers)
    def keep_waiting_rows_apart(self, realm, node):
        """Another tenant is not held up by a realm's waiting rows, cannot cancel them, and does not learn of them."""
        name = secrets.token_hex(8)
        queue = f"small.{name}"
        [other] = set(REALMS) - {realm}
        watchers = {each: Watcher(name) for each in REALMS}
        for each, watcher in watchers.items():
            self.cleanup.callback(watcher.disconnect)
            watcher.log_in(self.nodes[node], Login(token=sign(name, realm=each, permissions={"subscribe": [name]})))
            assert watcher.subscribe(name) and watcher.subscribe("$outbox")

        self.nodes.operate("enqueue", realm, queue=queue)
        outbox = self.outbox("tenants")
        handle = outbox.realm(realm).enqueue(queue, track=True, partition=1)
        outbox.realm(realm).publish(name, {"text": "waits"}, partition=1)
        watchers[realm].wait_for(lambda delays: delays["channels"])
        outbox.realm(other).cancel_job(handle)
        outbox.realm(other).enqueue(queue, partition=1)
        outbox.realm(other).publish(name, {"text": "passes"}, partition=1)
        watchers[other].wait_for(lambda delays: watchers[other].events)
        is_named = any(delays["channels"] for delays in watchers[other].delays)
        self.compare("name of a waiting channel", False, is_named, other)
        wait_until(lambda: self.nodes.database.execute("SELECT FROM tenants").rowcount == 2, self.nodes.logs)

        outbox.realm(realm).cancel_job(handle)
        self.nodes.wait_until_sent("tenants")

    @rule(node=numbers)
    def push_to_a_connected_receiver(self, node):
        """Only one node reads the table, so it may have to ask the other whether the receiver is connected."""
        receiver = Receiver(secrets.token_hex(8))
        self.cleanup.callback(receiver.disconnect)
        receiver.log_in(self.nodes[node], Login(token=self.issue(receiver.name)[2]))
        wait_until(lambda: all(self._reaches(each, receiver.name) for each in self.nodes), self.nodes.logs)
        self.outbox("plain").push("by_user", {}, user=receiver.name)
        self.outbox("plain").push("by_session", {}, session=receiver.session_id)
        self.nodes.wait_until_sent("plain")
        receiver.flush()
        assert [frame["name"] for frame in receiver.addressed[-2:]] == ["by_user", "by_session"], receiver.addressed

    def _reaches(self, node, user):
        _, response = self.nodes.request(node, api_key("default"), "push", {"name": "probe", "user": user})
        return response.get("reached")

    @rule()
    def write_to_a_table_with_a_trigger(self):
        user = secrets.token_hex(8)
        database = self.nodes.database
        self.tokens[self.issue(user)] = True
        with database.transaction():
            database.execute("SET LOCAL ROLE writer")
            database.execute("INSERT INTO notes VALUES (%s)", [f'a", "user": "{user}'])
            with suppress(psycopg.errors.InsufficientPrivilege), database.transaction():
                self.outbox("log_out").log_out(user)
        self.nodes.wait_until_sent("log_out")

    @rule(node=numbers)
    def watch_waiting_rows(self, node):
        name = secrets.token_hex(8)
        own, secret, queue = f"own.{name}", f"secret.{name}", f"small.{name}"
        watcher = Watcher(name)
        self.cleanup.callback(watcher.disconnect)
        watcher.log_in(self.nodes[node], Login(token=sign(name, permissions={"subscribe": [own]})))
        assert watcher.subscribe(own) and watcher.subscribe("$outbox")

        self.nodes.operate("enqueue", "default", queue=queue)
        outbox = self.outbox("plain")
        with self.nodes.database.transaction():
            outbox.enqueue(queue, partition=1)
            for channel in (own, secret):
                outbox.publish(channel, {"text": "changed"}, partition=1)
        watcher.wait_for(lambda delays: delays["channels"])
        for channel in (own, secret):
            is_named = channel in watcher.delays[-1]["channels"]
            self.compare("name of a waiting channel", channel == own, is_named, channel)

        self.nodes.operate("queue.purge", "default", queue=queue)
        watcher.wait_for(lambda delays: delays == {"all": False, "channels": []})
