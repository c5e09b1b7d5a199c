"""State machines in which drawn operators run the whole catalog on a drawn site, and watch others handle secrets."""

import contextlib
import json

from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from relay.admin.schema.catalog import OPERATIONS
from relay.test.support.access.clients import public_key
from relay.test.support.access.comparison import serial_numbers
from relay.test.support.access.model import REALMS
from relay.test.support.access.sites import catalog, operators
from relay.test.support.access.sites.catalog import ABSENT, KEY_GROUP, NAME
from relay.test.support.access.sites.comparison import SiteComparison
from relay.test.support.access.sites.leaks import Outputs, with_bodies_decoded
from relay.test.support.access.sites.machine import ImportedSiteMachine, SiteMachine
from relay.test.support.access.sites.model import SiteModel
from relay.test.support.access.sites.operator_clients import Answer, HttpOperator, SessionOperator
from relay.test.support.access.sites.operators import STORES, UNCHECKED_ROLE, Key, Rights, User
from relay.test.support.access.sites.world import secret_of
from relay.test.support.access.strategies import choice, numbers

ADMIN = Key("admin", "")
READER = Key("read", "")
WRITERS = [User(realm, ("**", "$admin.**", *STORES), ("**",), UNCHECKED_ROLE) for realm in REALMS]
WATCHERS = [ADMIN, READER, User("default", ("$admin.trace",), (), UNCHECKED_ROLE)]
"""They trace on every site, in addition to the drawn operators."""
PRIVILEGED = (*catalog.PRIVILEGED_PROCEDURES, *(f"$admin.{operation}" for operation in catalog.OPERATIONS))
READS_THE_FILE = ("node.check", "node.reload", "node.restart")
INVALID_SETTINGS = f'{{"auth": {{"jwt": [{{"secret": {secret_of("the-file")}}}]}}}}'
BAD_DOCUMENTS = {"yaml": "password: @{}", "toml": "[{0}]\n[{0}]", "json": '{{"password": {}}}', "xml": "<a>&{};</a>"}


def secret_for(procedure):
    """Return the secret that goes into the calls of one procedure, so that a leak names its source."""
    return secret_of(procedure.removeprefix("$").replace(".", "-"))


def calls_with_secrets():
    """Yield procedures, with arguments that hold a secret. Most of the calls are invalid."""
    for procedure in PRIVILEGED:
        yield procedure, {secret_for(procedure): "is no argument"}
    for prefix in ("$raft", f"$keys.{KEY_GROUP}"):
        secret = secret_for(f"{prefix}.put")
        yield f"{prefix}.put", {"key": secret, "value": secret}
        yield f"{prefix}.put", {"key": secret, "value": secret, "absent": True}
        yield f"{prefix}.get", {"key": secret_for(f"{prefix}.get")}
    for procedure in ("$config.put", "$admin.kv.save"):
        yield procedure, {"name": "database", "format": "text", "text": secret_for(procedure)}
        for format_, text in BAD_DOCUMENTS.items():
            yield procedure, {"name": "database", "format": format_, "text": text.format(secret_for(procedure))}
    yield "$admin.kv.show", {"key": secret_for("$admin.kv.show")}
    yield "$admin.token.check", {"token": secret_for("$admin.token.check")}
    yield "$admin.node.check", {"text": BAD_DOCUMENTS["yaml"].format(secret_for("$admin.node.check"))}
    secret = secret_for("$admin.listener.start")
    for settings in (BAD_DOCUMENTS["yaml"].format(secret), {"address": "tcp:0", "tls": secret}):
        yield "$admin.listener.start", {"listener": ABSENT, "settings": settings}
    yield "$room.join", {"room": "open.room", "code": secret_for("$room.join")}


def with_name(fields, name):
    return json.loads(json.dumps(fields).replace(NAME, name))


class OperationMachine(SiteComparison):
    """Draws hand-written sites, and operators for them."""

    configurations = SiteMachine.configurations
    apply = SiteMachine.apply
    is_accepted = SiteMachine.is_accepted

    @initialize(
        data=st.data(),
        keys=st.tuples(*[operators.keys] * 3),
        users=st.tuples(*[operators.users] * 2),
        nodes=st.tuples(numbers, numbers),
    )
    def start(self, data, keys, users, nodes):
        self.use_site(data.draw(self.configurations.filter(self.is_accepted)), [*keys, *users])
        self.handle_secrets(*nodes)
        for operator in (ADMIN, READER):
            self.walk(operator, "staff.thing", nodes[0])

    def use_site(self, configuration, site_operators):
        self.operators = site_operators
        self.nodes.operators = list(dict.fromkeys((*self.operators, *WRITERS, *WATCHERS)))
        self.note(None, json.dumps(configuration))
        self.model = SiteModel(self.apply(configuration), self.nodes.application.ahead_s, public_key)
        self.outputs = Outputs(self.nodes)

    @contextlib.contextmanager
    def client_of(self, operator, node):
        """Connect an operator. The result is None if the site refuses the login of its role."""
        if not operator.has_session:
            client = HttpOperator(self.nodes[node], operator)
            is_connected = True
        else:
            client = SessionOperator(self.nudge_traces)
            is_connected = client.log_in_as(self.nodes[node], operator)
            self.check(operator, "login", "", Rights(self.model, operator).may_log_in(), is_connected)
        try:
            yield client if is_connected else None
        finally:
            client.disconnect()

    def nudge_traces(self):
        for realm in REALMS:
            self.nodes.operate("publish", realm, channel="open.nudge", text="hello")

    def check(self, operator, question, detail, expected, actual):
        way = "by session" if operator.has_session else "by key"
        answer = "allowed" if actual else "refused"
        self.search.counts[f"{question} {way}", answer] += 1
        if actual != expected:
            self.report(f"{question} {way} was wrongly {answer}", f"{operator}: {detail}")

    # Who may run what

    @rule(number=numbers, name=choice("staff.thing", "open.thing"), node=numbers, named=choice("", "*", *REALMS))
    def run_everything(self, number, name, node, named):
        self.walk(self.operators[number % len(self.operators)], name, node, named)

    def walk(self, operator, name, node, named=""):
        """Run the whole catalog, with ``named`` in the field ``realm``, beside a job in each realm."""
        marks = {realm: f"job-{next(serial_numbers)}-of-{realm}" for realm in REALMS}
        for realm, mark in marks.items():
            self.nodes.operate("queue.purge", realm, queue=name)
            self.nodes.operate("enqueue", realm, queue=name, text=mark)

        rights = Rights(self.model, operator)
        self.check_tenants()
        with self.client_of(operator, node) as client:
            if client is None:
                return
            for procedure in self.nodes.procedures:
                answer = client.call(procedure, with_name(catalog.PROCEDURES[procedure].arguments, name))
                self.check_answer(operator, procedure, rights.may_call(procedure, name), answer)
            for operation, entry in catalog.OPERATIONS.items():
                fields = with_name(entry.fields, name) | ({"realm": named} if named else {})
                answer = self.run_operation(client, operation, fields, self.nodes[node])
                self.check_answer(operator, operation, rights.may_run(operation, name, named), answer)
                self.check_realm(operator, operation, rights.realm_of(operation, named), answer, marks)
        for realm, mark in marks.items():
            is_kept = mark in json.dumps(self.nodes.operate("queue.peek", realm, queue=name))
            is_purged = rights.realm_of("queue.purge", named) == realm and rights.may_run("queue.purge", name, named)
            self.check(operator, "purging a realm's job", f"{realm}, naming {named!r}", is_purged, not is_kept)
        if not operator.has_session and self.nodes.application.seen_by_tenants:
            self.report("an authorizer was asked about an API key", self.nodes.application.seen_by_tenants[0][1])

    def check_realm(self, operator, operation, realm, answer, marks):
        """Check that an answer names the realm in which it was to act, and shows the job of no other."""
        for other, mark in marks.items():
            if mark in answer.text and realm not in (other, "*"):
                self.report(f"{operation} has shown another realm's job", f"{operator}: {answer.text}")
        if not answer.error and OPERATIONS[operation].names_realm:
            reply = json.loads(answer.text)
            named = (reply.get("body", {}) if operator.has_session else reply).get("realm", "default")
            if named != realm:
                self.report(f"{operation} has acted in the wrong realm", f"{operator}: {answer.text}")

    def run_operation(self, client, operation, fields, node):
        if operation in READS_THE_FILE:
            with self.nodes.invalid_file(node, INVALID_SETTINGS):
                return client.run(operation, fields)
        if operation != "drain.start":
            return client.run(operation, fields)

        try:
            answer = client.run(operation, fields)
        except EOFError as goodbye:
            answer = Answer("", str(goodbye))
        if not answer.error:
            self.nodes.recover_from_drain(node)
        return answer

    def check_answer(self, operator, name, expected, answer):
        self.check(operator, name, answer.text[:300], expected, answer.error != "denied")
        if answer.error == "internal":
            self.report(f"{name} failed with an internal error", f"{operator}: {answer.text}")
        reads_a_store = name in catalog.PRIVILEGED_PROCEDURES or name.startswith("kv.")
        if name != "trace" and not (expected and reads_a_store):
            self.check_output(f"the response to {name}", answer.text)

    # Who sees secrets

    def handle_secrets(self, writer_node, watcher_node):
        """Send secrets through every privileged procedure, while all who may do so run a trace."""
        with contextlib.ExitStack() as stack:
            traces = {}
            for operator in dict.fromkeys((*WATCHERS, *self.operators)):
                rights = Rights(self.model, operator)
                if rights.may_log_in() and rights.may_run("trace", ""):
                    traces[operator] = stack.enter_context(self.client_of(operator, watcher_node))
                    traces[operator].start_trace()

            for writer in (*WRITERS, ADMIN):
                with self.client_of(writer, writer_node) as client:
                    for procedure, arguments in calls_with_secrets():
                        if procedure.startswith("$admin."):
                            client.run(procedure.removeprefix("$admin."), arguments)
                        else:
                            client.call(procedure, arguments)

            last_channel = f"open.end-{next(serial_numbers)}"
            for realm in REALMS:
                self.nodes.operate("publish", realm, self.nodes[writer_node], channel=last_channel, text="hello")
            for operator, client in traces.items():
                self.check_trace(operator, client, last_channel)

        for where, text in (*self.outputs.read_api(self.nodes[watcher_node]), *self.outputs.read_logs()):
            self.check_output(where, text)

    def check_trace(self, operator, client, last_channel):
        lines = []
        while last_channel not in (line := client.next_trace()):
            lines.append(with_bodies_decoded(line))
        text = "".join(lines)

        rights = Rights(self.model, operator)
        permitted = {secret_for(procedure) for procedure in PRIVILEGED if rights.may_see_in_trace(procedure)}
        found = {secret.rstrip("'") for secret in self.secrets.find_in(text)}
        # An error may quote only the beginning of a value.
        leaked = sorted(secret for secret in found if not any(each.startswith(secret) for each in permitted))
        self.search.counts["secret in a trace", "allowed" if found else "refused"] += 1
        if leaked:
            way = "session" if operator.has_session else "key"
            self.report(f"a secret appeared in the trace of a {way}", f"{operator}: {leaked}")


class ImportedOperationMachine(OperationMachine):
    """Draws Crossbar.io files, which the nodes' own installation imports."""

    configurations = ImportedSiteMachine.configurations
    is_accepted = ImportedSiteMachine.is_accepted

    def apply(self, configuration):
        """Follow the imported settings, because Crossbar.io's roles have no meaning for relay's own credentials."""
        self.nodes.configure_from_crossbar(configuration)
        return {"auth": self.nodes[0].config["auth"], "listeners": {}}
