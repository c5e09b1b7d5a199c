"""Every argument of a built-in procedure that can hold text is either hidden from traces, or known to be no credential.

The procedures are found in the source, so a new argument fails here until somebody has decided which it is.
"""

import importlib
import re
from functools import cache

import msgspec
from msgspec import inspect
from twisted.trial.unittest import SynchronousTestCase

from relay import app
from relay.admin.monitoring.trace_access import (
    CREDENTIAL_BODIES,
    CREDENTIAL_FIELDS,
    PRIVILEGED_PREFIXES,
    has_credential,
)
from relay.app.arguments import ArgumentDecoder
from relay.app.routing import routes_of
from relay.test.support.paths import PACKAGE, TESTS
from relay.wire.signaling import CallInvite

SECRET = "do-not-show-this"
NOT_CREDENTIALS = {
    "$direct.call": "user session device ways info skip",
    "$direct.end": "call",
    "$direct.path": "call reason",
    "$direct.result": "call",
    "$direct.send": "text",
    "$files.cancel": "transfer",
    "$files.data": "body",
    "$files.done": "transfer",
    "$files.hashes": "id",
    "$files.offer": "name root to",
    "$files.read": "id",
    "$files.remove": "id",
    "$room.ask": "room name value",
    "$room.join": "room properties info",
    "$room.leave": "room member",
    "$room.list": "room properties",
    "$tunnel.open": "name host path allow deny target host_header",
}
ADVICE = "hide a credential in relay/admin/monitoring/trace_access.py, and list any other argument in NOT_CREDENTIALS"


def route_classes():
    for path in PACKAGE.rglob("*.py"):
        if TESTS in path.parents:
            continue
        for rest in path.read_text("utf-8").split("\n@app.route(")[1:]:
            module = importlib.import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
            yield getattr(module, re.search(r"\nclass (\w+)", rest)[1])


@cache
def parameters_by_procedure():
    """Return the parameters of the built-in procedures whose calls every reader of a trace sees."""
    return {
        name: ArgumentDecoder(spec.function, app.Context, name, built_in=True).parameters
        for class_ in route_classes()
        for spec in routes_of(object.__new__(class_), "", own=True)
        for name in spec.names
        if name.startswith("$") and not name.startswith(PRIVILEGED_PREFIXES)
    }


def values_with_secret(name, type_info):
    """Yield the name of each place for text in a type, and a value that has the secret there."""
    if isinstance(type_info, inspect.StructType):
        for field in type_info.fields:
            for place, value in values_with_secret(field.encode_name, field.type):
                yield place, {field.encode_name: value}
    elif not isinstance(type_info, inspect.BoolType | inspect.IntType | inspect.FloatType | inspect.LiteralType):
        yield name, SECRET


def shown_arguments(procedure):
    """Yield the arguments that a trace shows if they are sent alone, by name or by position."""
    for parameter in parameters_by_procedure()[procedure]:
        for place, value in values_with_secret(parameter.name, inspect.type_info(parameter.annotation)):
            forms = (value, {parameter.name: value}, {"args": [value]})
            bodies = [codec.encode(form) for form in forms for codec in (msgspec.json, msgspec.msgpack)]
            if not all(has_credential(procedure, body) for body in bodies):
                yield place


class TracedCredentialTests(SynchronousTestCase):
    def test_only_arguments_that_are_no_credentials_are_shown(self):
        shown = {(procedure, name) for procedure in parameters_by_procedure() for name in shown_arguments(procedure)}
        expected = {(procedure, name) for procedure, names in NOT_CREDENTIALS.items() for name in names.split()}
        self.assertEqual(shown, expected, ADVICE)

    def test_hidden_procedures_exist(self):
        self.assertEqual({*CREDENTIAL_BODIES, *CREDENTIAL_FIELDS} - parameters_by_procedure().keys(), set())

    def test_rejoin_key_is_hidden_on_its_way_to_the_other_client(self):
        invitation = CallInvite(call="c", session="s", info=SECRET)
        self.assertTrue(has_credential("$direct.rejoin", msgspec.json.encode(invitation)))
