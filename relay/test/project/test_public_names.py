"""Checks that every public name of the last release still exists and still accepts the same arguments."""

from __future__ import annotations

import functools
import inspect
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader.retired import RETIRED
from relay.test.support.installing import scratch_directory
from relay.test.support.paths import ROOT
from relay.test.support.releases import RELEASES, sources_of
from relay.test.support.requirements import require
from relay.test.tools.public_names import Found, available, documented_programs, interfaces, public_api, resolves

BROKEN_ON_PURPOSE = ("before_subscribe",)
"""The names of the last release that are gone. The changelog must have the upgrade step of each."""
RETIRED_NAMES = {row.rpartition(".")[2] for row in RETIRED}
LOAD_PROGRAMS = """
import importlib.util, sys
for program in sys.argv[1:]:
    name = program
    if importlib.util.find_spec(name).submodule_search_locations:
        name += ".__main__"
    spec = importlib.util.find_spec(name)
    assert '__name__ == "__main__"' in spec.loader.get_source(name), name
    if not name.startswith("relay.test.interop.peers."):  # These need optional packages; their own tests run them.
        importlib.import_module(name)
    print(program)
"""
"""Runs in a process of its own, because importing some of the programs installs a reactor."""


def lost(was: Any, now: Any, path: str) -> Iterator[str]:
    """What programs miss."""
    if isinstance(was, dict) and isinstance(now, dict):
        for key, value in was.items():
            if key in now:
                yield from lost(value, now[key], f"{path}.{key}")
            else:
                yield f"{path}.{key} is gone"
    elif isinstance(was, str) and was.startswith("("):
        if not (isinstance(now, str) and now.startswith("(")) or not takes(now, was):
            yield f"{path}{was} is now {now}"
    elif was != now and was != "":
        yield f"{path} was {was!r} and is {now!r}"


def takes(now: str, was: str) -> bool:
    """Whether calls that ``was`` allowed are possible: all arguments in their order, all by name, and the fewest."""
    before, after = signature(was), signature(now)
    several = [each for each in before.parameters.values() if each.kind is not each.VAR_KEYWORD]
    placed = [each for each in several if each.kind is not each.KEYWORD_ONLY]
    named = {each.name: 0 for each in several if each.kind is each.KEYWORD_ONLY}
    every = {each.name: 0 for each in several if each.kind is not each.VAR_POSITIONAL}
    fewest = {name: 0 for name in every if before.parameters[name].default is inspect.Parameter.empty}
    for arguments, keywords in (([0] * len(placed), named), ([], every), ([], fewest)):
        try:
            after.bind(*arguments, **keywords)
        except TypeError:
            return False
    return True


def signature(text: str) -> inspect.Signature:
    """What ``public_names.arguments`` wrote."""
    kind: inspect._ParameterKind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    found = []
    for each in text.strip("()").split():
        if each.startswith("*"):
            several = inspect.Parameter.VAR_KEYWORD if each.startswith("**") else inspect.Parameter.VAR_POSITIONAL
            kind = inspect.Parameter.KEYWORD_ONLY
            if each.strip("*"):
                found.append(inspect.Parameter(each.strip("*"), several))
        else:
            default = None if each.endswith("=") else inspect.Parameter.empty
            found.append(inspect.Parameter(each.strip("="), kind, default=default))
    return inspect.Signature(found)


def refused(was: Found, now: Found) -> Iterator[str]:
    """Settings that files of then have, and that are not taken any more; ``now`` and ``was`` by section."""
    for section, settings in was.items():
        for name, before in settings.items():
            after = now.get(section, {}).get(name)
            if after is None:
                yield f"{section}.{name} is gone"
                continue
            if set(before.get("enum", ())) - set(after.get("enum", before.get("enum", ()))):
                yield f"{section}.{name} has fewer choices"
            if after.get("minimum", before.get("minimum", 0)) > before.get("minimum", after.get("minimum", 0)):
                yield f"{section}.{name} has a higher minimum"
            if after.get("maximum", before.get("maximum", 0)) < before.get("maximum", after.get("maximum", 0)):
                yield f"{section}.{name} has a lower maximum"
        for name, after in now.get(section, {}).items():
            if after["required"] and not settings.get(name, {}).get("required"):
                yield f"{section}.{name} has to be there"


@functools.cache
def last_record() -> Found:
    """Return the last release's names. Its own recorder must run, which omits the names that do not resolve."""
    sources = sources_of(RELEASES[-1])
    file = scratch_directory() / "public.json"
    subprocess.run([sys.executable, "-m", "relay.test.tools.public_names", file], cwd=sources, check=True, timeout=300)
    record = json.loads(file.read_text("utf-8"))

    # A retired setting is accepted from files and dictionaries, but is no part of its section's class.
    argument = re.compile(rf" (?:{'|'.join(RETIRED_NAMES)})=")
    modules = [module for name, module in record["modules"].items() if name.startswith("relay.config")]
    for section in (each for module in modules for each in module.values() if isinstance(each, dict)):
        section["()"] = argument.sub("", section["()"])
        for name in RETIRED_NAMES:
            section.pop(name, None)
    return record


def unexcused(losses):
    return [loss for loss in losses if not any(f"{name} is gone" in loss for name in BROKEN_ON_PURPOSE)]


current_interfaces = functools.cache(interfaces)
current_api = functools.cache(public_api)


class LastReleaseTests(SynchronousTestCase):
    def setUp(self) -> None:
        require("history")
        self.was = last_record()
        self.now = current_interfaces()

    def test_deliberate_breaks_are_in_the_changelog(self):
        changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
        self.assertEqual([name for name in BROKEN_ON_PURPOSE if name.rpartition(".")[2] not in changelog], [])

    def test_modules_and_signatures_are_preserved(self) -> None:
        """Modules, classes, functions, their arguments, and the numbers of the protocol."""
        missing = lost(self.was["modules"], available(self.was["modules"]), "")
        self.assertEqual(unexcused(missing), [])

    def test_settings_are_accepted_or_retired(self) -> None:
        retired = tuple(f".{name} is gone" for name in RETIRED_NAMES)
        without_local = ("api has fewer choices",)
        losses = refused(self.was["settings"], self.now["settings"])
        self.assertEqual([loss for loss in losses if not loss.endswith(retired + without_local)], [])

    def test_commands_and_options_are_preserved(self) -> None:
        """Commands with all their options, and those of ``twistd relay``."""
        for name, options in {**self.was["commands"], "twistd": self.was["twistd"]}.items():
            now = {**self.now["commands"], "twistd": self.now["twistd"]}.get(name, "")
            self.assertEqual(set(options.split()) - set(now.split()), set(), name)

    def test_browser_exports_are_preserved(self) -> None:
        """Everything that pages use of ``relay.js`` and ``relay-queues.js``."""
        for name, declared in self.was["browser"].items():
            self.assertEqual(set(declared.split()) - set(self.now["browser"][name].split()), set(), name)

    def test_documented_names_are_importable(self) -> None:
        """Every dotted name in that revision's documentation and examples can still be imported."""
        self.assertEqual([name for name in self.was["documented"] if not resolves(name)], [])

    def test_documented_programs_exist(self) -> None:
        """For every documented ``python -m`` command, Python finds a module that imports and has a main block."""
        command = [sys.executable, "-c", LOAD_PROGRAMS, *self.was["programs"]]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300)
        self.assertEqual(set(self.was["programs"]) - set(done.stdout.split()), set(), done.stderr)


class RecorderTests(SynchronousTestCase):
    """What the next release's record will contain."""

    def test_documented_function_has_its_signature(self) -> None:
        self.assertIn("wait_s=", current_api()["relay.client"]["Client"]["lock"])

    def test_undocumented_name_is_left_out(self) -> None:
        self.assertTrue(resolves("relay.wire.size_limits.describe_excess"))
        self.assertNotIn("describe_excess", current_api().get("relay.wire.size_limits", {}))

    def test_undocumented_member_is_left_out(self) -> None:
        self.assertTrue(resolves("relay.client.Subscription.token_expired"))
        self.assertNotIn("token_expired", current_api()["relay.client"]["Subscription"])

    def test_member_that_a_base_class_documents_is_recorded(self) -> None:
        self.assertIn("transaction", current_api()["relay.client.coordination.key_group"]["KeyGroup"])

    def test_name_that_a_sample_imports_is_recorded(self) -> None:
        self.assertIn("StreamFactory", current_api()["relay.protocols.factories"])

    def test_errors_and_protocol_numbers_are_recorded(self) -> None:
        self.assertIn("FilterError", current_api()["relay.errors"])
        self.assertEqual(current_api()["relay.wire.kinds"]["GOODBYE"], 5)

    def test_programs_of_the_test_suite_are_left_out(self) -> None:
        self.assertEqual([name for name in documented_programs() if name.startswith("relay.test.")], [])

    def test_current_code_satisfies_its_own_record(self) -> None:
        self.assertEqual(list(lost(current_api(), available(current_api()), "")), [])


class RuleTests(SynchronousTestCase):
    """What is noticed."""

    def test_only_optional_arguments_may_be_added(self) -> None:
        """Optional arguments may come; none may go, change its place or become required."""
        was = "(self a b= * c= **more)"
        for fine in (was, "(self a b= x= * c= d= **more)", "(self a= b= *rest c= **more)", "(self a b= c= **more)"):
            self.assertTrue(takes(fine, was), fine)
        for worse in ("(self a * b= c=)", "(self b a= * c=)", "(self a b= * c= d)", "(self a b * c=)", "(self a b=)"):
            self.assertFalse(takes(worse, was), worse)

    def test_removed_or_renumbered_names_are_detected(self) -> None:
        """What is gone or has another number."""
        was = {"m": {"f": "(a)", "N": 3, "C": {"g": "(self)"}, "I": {"h": ["a"]}}}
        now = {"m": {"f": "", "N": 4, "C": {}, "I": {"h": ["a", "b"]}}}
        self.assertEqual(len(list(lost(was, now, ""))), 4)
        self.assertEqual(list(lost(was, {"m": {**was["m"], "new": ""}, "n": {}}, "")), [])

    def test_incompatible_settings_are_detected(self) -> None:
        """Settings that are gone or narrower, and new ones that have to be there."""
        was: Found = {"a": {"required": False, "enum": ["x", "y"]}, "b": {"required": True, "maximum": 9}, "c": {}}
        now: Found = {"a": {"required": False, "enum": ["x"]}, "b": {"required": True, "maximum": 8}}
        self.assertEqual(len(list(refused({"S": was}, {"S": {**now, "d": {"required": True}}}))), 4)
        now = {"a": {"required": False, "enum": ["x", "y", "z"]}, "b": {"required": False}, "c": {"required": False}}
        self.assertEqual(list(refused({"S": was}, {"S": now, "T": now})), [])
