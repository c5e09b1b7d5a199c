"""Every setting is drawn by the model of access, exempt from it, or unrelated to access.

What the model draws is found by sampling its strategies. The other two kinds are listed by name in
``relay/test/data/access_settings.toml``, so a new setting fails here until somebody has decided which it is.
"""

import ast
import tomllib
from collections import Counter
from functools import cache

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.access.settings import all_settings, drawn_settings, varying_settings
from relay.test.support.paths import TESTS
from relay.test.tools.discovery import find_test_files

CLASSIFICATION = tomllib.loads((TESTS / "data" / "access_settings.toml").read_text())
ADVICE = (
    "if a setting can change who gets in or what a client may do or see, draw it in relay/test/support/access, or else "
    "exempt it in relay/test/data/access_settings.toml; otherwise list it there as unrelated"
)


def listed_settings():
    unrelated = [
        f"{section}.{name}" for section, names in CLASSIFICATION["unrelated"].items() for name in names.split()
    ]
    return unrelated + [setting for exemption in CLASSIFICATION["exempt"] for setting in exemption["settings"].split()]


@cache
def files_by_module():
    return {path.stem: path for path in find_test_files()}


def has_test(name):
    """Return whether there is a test with a name such as ``test_tls.FilesTests.test_key``."""
    module, class_name, method = name.split(".")
    path = files_by_module().get(module)
    if path is None:
        return False
    # Importing the modules would take longer than all the other checks.
    classes = [each for each in ast.parse(path.read_text()).body if isinstance(each, ast.ClassDef)]
    methods = [getattr(member, "name", "") for each in classes if each.name == class_name for member in each.body]
    return method.startswith("test_") and method in methods


class ClassificationTests(SynchronousTestCase):
    def test_every_setting_is_drawn_or_listed(self):
        unclassified = set(all_settings()) - drawn_settings() - set(listed_settings())
        self.assertEqual(sorted(unclassified), [], ADVICE)

    def test_listed_settings_exist(self):
        self.assertEqual(sorted(set(listed_settings()) - set(all_settings())), [])

    def test_listed_settings_are_not_drawn(self):
        """Otherwise the model could stop drawing them unnoticed."""
        self.assertEqual(sorted(set(listed_settings()) & drawn_settings()), [])

    def test_names_are_unique(self):
        for names in (all_settings(), listed_settings()):
            self.assertEqual([name for name, count in Counter(names).items() if count > 1], [])

    def test_exemptions_have_a_reason(self):
        self.assertEqual([each["settings"] for each in CLASSIFICATION["exempt"] if not each.get("reason")], [])

    def test_exemptions_name_a_test_that_exists(self):
        self.assertEqual([each["test"] for each in CLASSIFICATION["exempt"] if not has_test(each["test"])], [])


class MethodTests(SynchronousTestCase):
    def test_settings_are_found_at_any_depth(self):
        class Inner(msgspec.Struct):
            is_open: bool = False

        class Outer(msgspec.Struct):
            doors: dict[str, tuple[Inner | None, ...]]

        self.assertEqual(all_settings(Outer), ["Inner.is_open", "Outer.doors"])

    def test_setting_with_two_values_is_drawn(self):
        configurations = [{"auth": {"allow_anonymous": True}}, {"auth": {}}]
        self.assertIn("Auth.allow_anonymous", varying_settings(configurations))

    def test_setting_with_one_value_is_not_drawn(self):
        configurations = [{"auth": {"allow_anonymous": True, "pending_max": count}} for count in (1, 2)]
        self.assertNotIn("Auth.allow_anonymous", varying_settings(configurations))

    def test_setting_that_only_defaults_change_is_not_drawn(self):
        configurations = [{"auth": {"anonymous": {}}}, {"auth": {"anonymous": {"permissions": {}}}}]
        self.assertNotIn("Permit.expose", varying_settings(configurations))

    def test_missing_test_is_noticed(self):
        self.assertFalse(has_test("test_drawn_settings.MethodTests.test_nothing"))
