"""A variable changes only its own setting, whether the others come from the file, a registry or the defaults."""

import copy
import json
from pathlib import Path

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader import schema
from relay.config.loader.load import central_copy, read
from relay.errors import ConfigError

HASH = "sha256$" + "0" * 64
SITE = {
    ("auth", "jwt"): [{"algorithms": ["HS256"], "secret": "s" * 32}],
    ("auth", "anonymous", "permissions", "subscribe"): ["news"],
    ("auth", "pending_max"): 9,
    ("api", "keys"): [{"name": "shop", "hash": HASH}, {"name": "ops", "hash": HASH, "role": "admin"}],
    ("handlers", "plugins"): ["shop:Shop"],
    ("handlers", "running_max"): 7,
    ("listeners",): [{"name": "only", "address": "tcp:9000", "protocols": ["wamp"]}],
    ("log", "levels"): {"shop": "debug"},
    ("redis", "address"): "tcp:localhost:6380",
    ("timing", "heartbeat_s"): 7,
}
SOURCES = st.fixed_dictionaries(dict.fromkeys(SITE, st.sampled_from(["file", "registry", "variable", "nowhere"])))


def variable_for(path):
    return "RELAY_" + "__".join(map(str, path)).upper()


def put(tree, path, value):
    for step in path[:-1]:
        tree = tree.setdefault(step, {})
    tree[path[-1]] = copy.deepcopy(value)


def leaves(value, path=()):
    """Yield the path and value of each setting that is neither a section nor a list of sections."""
    if isinstance(value, msgspec.Struct):
        for field in schema.struct(type(value)).fields:
            yield from leaves(getattr(value, field.name), (*path, field.encode_name))
    elif isinstance(value, tuple) and value and isinstance(value[0], msgspec.Struct):
        for index, item in enumerate(value):
            yield from leaves(item, (*path, index))
    else:
        yield path, value


class LayerTests(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.mktemp()).absolute()
        self.file = self.directory / "relay.yaml"
        self.remote = Path(central_copy(str(self.directory), "relay.json"))
        self.remote.parent.mkdir(parents=True)

    def write(self, sources):
        """Distribute ``SITE`` over the file and the registry, and return the variables for the rest."""
        registry = {"kind": "etcd", "config_key": "relay.json"}
        trees = {"file": {"data": str(self.directory), "registry": registry}, "registry": {}}
        for path, source in sources.items():
            if source in trees:
                put(trees[source], path, SITE[path])
        self.file.write_text(json.dumps(trees["file"]))
        self.remote.write_text(json.dumps(trees["registry"]))
        return {variable_for(path): json.dumps(SITE[path]) for path in sources if sources[path] == "variable"}

    def read(self, **variables):
        return read(str(self.file), variables)

    @settings(max_examples=100)
    @given(SOURCES, st.data())
    def test_variable_changes_only_its_own_setting(self, sources, data):
        variables = self.write(sources)
        before = dict(leaves(self.read(**variables)))
        section = data.draw(st.sampled_from(sorted({path[0] for path in SITE})))
        path = data.draw(st.sampled_from([path for path in before if path[0] == section]))
        value = ["mqtt"] if path[-1] == "protocols" else schema.sample(schema.at(path))
        variables[variable_for(path)] = value if isinstance(value, str) else json.dumps(value)

        after = dict(leaves(self.read(**variables)))
        changed = {each for each in before | after if before.get(each) != after.get(each)}
        self.assertEqual({each for each in changed if each[: len(path)] != path}, set())
        if isinstance(value, int | float):
            self.assertEqual(after[path], value)

    def test_variable_appends_to_a_list_of_the_registry(self):
        self.write({("api", "keys"): "registry"})
        config = self.read(RELAY_API__KEYS__2__NAME="new", RELAY_API__KEYS__2__HASH=HASH)
        self.assertEqual([key.name for key in config.api.keys], ["shop", "ops", "new"])

    def test_error_beside_a_variable_is_traced_to_the_registry(self):
        self.write({})
        self.remote.write_text('{"api": {"keys": [{"name": "shop", "role": "boss"}]}}')
        error = self.assertRaises(ConfigError, self.read, RELAY_API__KEYS__0__HASH=HASH)
        self.assertIn(str(self.remote), str(error))

    def test_anchor_and_its_alias_remain_one_section(self):
        self.file.write_text(
            "auth:\n"
            "  static:\n"
            "    - {name: ann, password_scrypt: x, permissions: &users {publish: [lobby]}}\n"
            "    - {name: ops, password_scrypt: x, permissions: *users}\n"
        )
        ann, ops = self.read(RELAY_AUTH__STATIC__0__PERMISSIONS__PUBLISH="[alerts]").auth.static
        self.assertEqual(ann.permissions.publish, ("alerts",))
        self.assertEqual(ops.permissions.publish, ("alerts",))
