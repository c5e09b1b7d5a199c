"""The model of access and the conformance suite know every admin operation, and the model every built-in procedure."""

import ast
import inspect
import re
from importlib import import_module

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema.catalog import OPERATIONS
from relay.app.application import routes_of
from relay.keys.replica import KeyGroupProcedures
from relay.test.interop.topologies.runner import BEHAVIOURS
from relay.test.support.access.sites import catalog
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.paths import TESTS

ADVICE = "say who may run it, and with which harmless request, in relay/test/support/access/sites/catalog.py"


def routed_classes():
    """Yield the classes of the server that have ``@app.route``. Some exist only in certain deployments."""
    package = TESTS.parent
    for path in package.rglob("*.py"):
        if path.is_relative_to(TESTS) or "\n@app.route(" not in (source := path.read_text()):
            continue
        module = ".".join(path.relative_to(package.parent).with_suffix("").parts)
        for node in ast.parse(source).body:
            if isinstance(node, ast.ClassDef) and any("app.route" in ast.unparse(each) for each in node.decorator_list):
                yield getattr(import_module(module), node.name)


def routed_names():
    for routed in routed_classes():
        prefix = f"$keys.{catalog.KEY_GROUP}." if routed is KeyGroupProcedures else ""
        for route in routes_of(routed.__new__(routed), "", own=True):
            yield from (prefix + name for name in route.names)


class CatalogTests(InProcessCase):
    def test_model_knows_exactly_the_admin_operations(self):
        self.assertEqual(sorted(OPERATIONS.keys() ^ catalog.OPERATIONS.keys()), [], ADVICE)

    def test_model_knows_exactly_the_built_in_procedures(self):
        self.start()
        names = {*routed_names(), *self.hub.local_providers}
        built_in = {name for name in names if name.startswith("$") and not name.startswith("$admin.")}
        self.assertEqual(sorted(built_in ^ catalog.PROCEDURES.keys()), [], ADVICE)


class ConformanceSuiteTests(SynchronousTestCase):
    def test_every_admin_operation_is_called(self):
        source = "".join(inspect.getsource(behaviour.check) for behaviour in BEHAVIOURS.values())
        called = set(re.findall(r'\.(?:api|stream)\(\s*"([\w.]+)"', source))
        self.assertEqual(OPERATIONS.keys() - called, set(), "add a behaviour to relay/test/interop/topologies/admin.py")
