"""What programs use goes on working: all names of revision 5983718, recorded in ``relay/test/data/public1.json``, are
there, and what could be given to them still can."""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterator
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import DATA
from relay.test.tools.public_names import Found, collect

RECORDED = DATA / "public1.json"
EXCUSED = (
    ".relay.client.queues.Consumption.settle(",  # what deliveries call; the number it took is nowhere to be had
)
"""Methods without underscore that no program could call."""


def lost(was: Any, now: Any, path: str) -> Iterator[str]:  # Any: what ``collect`` gives of modules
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


class PublicNames(SynchronousTestCase):
    """Against the record."""

    def setUp(self) -> None:
        """Both."""
        self.was: Found = json.loads(RECORDED.read_text("utf-8"))
        self.now = collect(imported=True, recorded=tuple(self.was["modules"]))

    def test_modules(self) -> None:
        """Modules, classes, functions, their arguments, and the numbers of the protocol."""
        found = [each for each in lost(self.was["modules"], self.now["modules"], "") if not each.startswith(EXCUSED)]
        self.assertEqual(found, [])

    def test_settings(self) -> None:
        """A configuration file of then is one now."""
        self.assertEqual(list(refused(self.was["settings"], self.now["settings"])), [])

    def test_commands(self) -> None:
        """Commands with all their options, and those of ``twistd relay``."""
        for name, options in {**self.was["commands"], "twistd": self.was["twistd"]}.items():
            now = {**self.now["commands"], "twistd": self.now["twistd"]}.get(name, "")
            self.assertEqual(set(options.split()) - set(now.split()), set(), name)

    def test_browser(self) -> None:
        """Everything that pages use of ``relay.js`` and ``relay-queues.js``."""
        for name, declared in self.was["browser"].items():
            self.assertEqual(set(declared.split()) - set(self.now["browser"][name].split()), set(), name)

    def test_loggers(self) -> None:
        """Names that ``log.levels`` may say."""
        self.assertEqual(set(self.was["loggers"].split()) - set(self.now["loggers"].split()), set())


class RuleTests(SynchronousTestCase):
    """What is noticed."""

    def test_arguments(self) -> None:
        """Optional arguments may come; none may go, change its place or become required."""
        was = "(self a b= * c= **more)"
        for fine in (was, "(self a b= x= * c= d= **more)", "(self a= b= *rest c= **more)", "(self a b= c= **more)"):
            self.assertTrue(takes(fine, was), fine)
        for worse in ("(self a * b= c=)", "(self b a= * c=)", "(self a b= * c= d)", "(self a b * c=)", "(self a b=)"):
            self.assertFalse(takes(worse, was), worse)

    def test_names(self) -> None:
        """What is gone or has another number."""
        was = {"m": {"f": "(a)", "N": 3, "C": {"g": "(self)"}, "I": {"h": ["a"]}}}
        now = {"m": {"f": "", "N": 4, "C": {}, "I": {"h": ["a", "b"]}}}
        self.assertEqual(len(list(lost(was, now, ""))), 4)
        self.assertEqual(list(lost(was, {"m": {**was["m"], "new": ""}, "n": {}}, "")), [])

    def test_refused(self) -> None:
        """Settings that are gone or narrower, and new ones that have to be there."""
        was: Found = {"a": {"required": False, "enum": ["x", "y"]}, "b": {"required": True, "maximum": 9}, "c": {}}
        now: Found = {"a": {"required": False, "enum": ["x"]}, "b": {"required": True, "maximum": 8}}
        self.assertEqual(len(list(refused({"S": was}, {"S": {**now, "d": {"required": True}}}))), 4)
        now = {"a": {"required": False, "enum": ["x", "y", "z"]}, "b": {"required": False}, "c": {"required": False}}
        self.assertEqual(list(refused({"S": was}, {"S": now, "T": now})), [])
