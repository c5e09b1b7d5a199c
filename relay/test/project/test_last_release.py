"""Checks that what the last release's manual shows still works, apart from ``BROKEN_ON_PURPOSE``.

The only record is that release's commit.
"""

import functools
import json
import operator
import re
import subprocess
import sys
from fnmatch import fnmatchcase

from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader.retired import RETIRED
from relay.test.support.paths import DOCS, ROOT
from relay.test.support.releases import RELEASES, sources_of
from relay.test.support.requirements import require
from relay.test.support.sample_runners import BrowserCase, PythonCase, ShellCase
from relay.test.support.servers.node_process import inherited
from relay.test.tools import public_names

BROKEN_ON_PURPOSE = {
    "python relay.interfaces.IRelayPlugin before_subscribe": "the hook `before_subscribe`",
    "python relay.config.Config *defaults_version": "a retired setting as an argument",
    "python relay.config.Config __init__ yaml_1_2_documents": "a retired setting as an argument",
    "python relay.integration.NodeServices __init__ process_problems": "`process_problems`",
    **{f"setting * {path.rpartition('.')[2]}": "a retired setting at its other value" for path in RETIRED},
    "setting Cluster api local": "the value `local` of `cluster.api`",
    "setting PushRule inbox unconfirmed": "`inbox: unconfirmed`",
    "setting Redis api local": "`redis.api`",
    "setting Store keys_api local": "`store.keys_api`",
    "command relay * --of-realm": "`--of-realm`",
    "command python -m relay.core.fastpath.check": "`python -m relay.core.fastpath.check`",
    "configuration deploy/defaults-1.yaml": "`defaults_version` or `--defaults` with 0 or 1",
    "configuration deploy/docker/relay.yaml": "`confined: false`, as in copies of the image's file",
    "browser relay-files.d.ts keepOnDirect": "`keepOnDirect`",
}
"""Maps each deliberate break to words from its upgrade step in the changelog. Empty it after a release.

A key is the name under which a test here reports the break, in which ``*`` matches anything.
"""

RELAXES = {
    "(required)": lambda old, new: set(new) <= set(old),
    "(errors)": lambda old, new: set(new) <= set(old),
    "(minimum)": operator.ge,
    "(maximum)": operator.le,
}


def find_breaks(old, new, name):
    """Yield the name and an explanation of everything in the description ``old`` that ``new`` does not keep."""
    for key, promise in old.items():
        if key not in new:
            yield f"{name} {key}", "is gone"
        elif isinstance(promise, dict) and isinstance(new[key], dict):
            yield from find_breaks(promise, new[key], f"{name} {key}")
        elif promise is not None and not RELAXES.get(key, operator.eq)(promise, new[key]):
            yield f"{name} {key}", f"was {promise} and is {new[key]}"


def compare_with_list(kind, breaks, deliberate):
    """Return a complaint for each break that is not listed, and for each entry of this kind that matches no break."""
    entries = [entry for entry in deliberate if entry.startswith(f"{kind} ")]
    unlisted = [name for name in breaks if not any(fnmatchcase(name, entry) for entry in entries)]
    stale = [entry for entry in entries if not any(fnmatchcase(name, entry) for name in breaks)]
    return [f"{name}: {breaks[name]}" for name in unlisted] + [f"{entry}: is not broken" for entry in stale]


@functools.cache
def describe(code, *options):
    """Describe what the checkout ``code`` offers of the things that the last release's manual shows."""
    command = [sys.executable, "-P", public_names.__file__, sources_of(RELEASES[-1]), *options]
    description = json.loads(subprocess.check_output(command, env=inherited() | {"PYTHONPATH": str(code)}, timeout=600))
    assert description["package"] == str(code / "relay"), "another copy of relay was imported"
    return description


class InterfaceTests(SynchronousTestCase):
    maxDiff = None

    def assert_kept(self, kind, count_min):
        require("history")
        old, new = describe(sources_of(RELEASES[-1]))[kind], describe(ROOT, "--all")[kind]
        self.assertGreaterEqual(len(old), count_min)
        self.assertEqual(compare_with_list(kind, dict(find_breaks(old, new, kind)), BROKEN_ON_PURPOSE), [])

    def test_python_names_and_signatures(self):
        self.assert_kept("python", 250)

    def test_settings(self):
        self.assert_kept("setting", 50)

    def test_commands_and_options(self):
        self.assert_kept("command", 4)

    def test_browser_declarations(self):
        self.assert_kept("browser", 8)

    def test_configurations_keep_their_values(self):
        self.assert_kept("configuration", 150)


class SampleTests:
    maxDiff = None

    def test_samples_run(self):
        """Runs the pages whose samples have changed since the release. ``test_doc_samples`` runs the others."""
        require("history")
        docs = sources_of(RELEASES[-1]) / "docs"
        pages = [page for page in sorted(docs.rglob("*.md")) if self.runnable_samples(page)]
        self.assertGreater(len(pages), 5)

        kind = f"{self.language}-samples"
        breaks = {}
        for page in pages:
            todays = DOCS / page.relative_to(docs)
            if not todays.exists() or self.runnable_samples(todays) != self.runnable_samples(page):
                try:
                    self.check_page(page)
                except (AssertionError, RuntimeError) as error:  # The latter is a node that refuses to start.
                    breaks[f"{kind} {page.relative_to(docs)}"] = str(error)
        self.assertEqual(compare_with_list(kind, breaks, BROKEN_ON_PURPOSE), [])


class PythonSampleTests(SampleTests, PythonCase):
    # A sample still works if a library has since deprecated what it calls.
    interpreter = (sys.executable, "-W", "ignore::DeprecationWarning")


class ShellSampleTests(SampleTests, ShellCase):
    pass


class BrowserSampleTests(SampleTests, BrowserCase):
    pass


class ListTests(SynchronousTestCase):
    def test_each_break_has_its_upgrade_step(self):
        require("checkout")
        changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
        # The tables of changes follow the steps, under headings of their own.
        upgrading = re.split(r"\n#{2,3} (?!Changes )", changelog.partition("\n### Upgrading\n")[2])[0]
        self.assertEqual({name: words for name, words in BROKEN_ON_PURPOSE.items() if words not in upgrading}, {})

    def test_each_entry_is_of_a_kind_that_is_checked(self):
        kinds = {"python", "setting", "command", "browser", "configuration"}
        kinds |= {f"{case.language}-samples" for case in SampleTests.__subclasses__()}
        self.assertEqual([entry for entry in BROKEN_ON_PURPOSE if entry.partition(" ")[0] not in kinds], [])

    def test_unlisted_break_is_reported(self):
        self.assertEqual(compare_with_list("k", {"k a": "is gone", "k b": "is gone"}, ["k a"]), ["k b: is gone"])

    def test_entry_that_is_not_broken_is_reported(self):
        self.assertEqual(compare_with_list("k", {}, ["k a", "other b"]), ["k a: is not broken"])


class ComparisonTests(SynchronousTestCase):
    def broken_parameters(self, function):
        old, new = map(public_names.describe_parameters, (lambda a, b=0, *, c=0, **more: None, function))
        return [name for name, _ in find_breaks(old, new, "f")]

    def broken_setting(self, schema, required=()):
        old = public_names.describe_section({"properties": {"a": {"enum": [1, 2], "maximum": 9}}})
        new = public_names.describe_section({"properties": {"a": schema}, "required": required})
        return [name for name, _ in find_breaks(old, new, "S")]

    def test_signature_may_accept_more(self):
        self.assertEqual(self.broken_parameters(lambda a=0, b=0, c=0, *rest, d=0, **options: None), [])

    def test_signature_may_not_accept_less(self):
        for function, expected in (
            (lambda a, b=0, **more: None, ["f c"]),
            (lambda a, b=0, *, c=0: None, ["f **kwargs"]),
            (lambda a, x=0, b=0, *, c=0, **more: None, ["f b"]),
            (lambda a, *, b=0, c=0, **more: None, ["f b"]),
            (lambda a, b, *, c=0, **more: None, ["f (required)"]),
        ):
            self.assertEqual(self.broken_parameters(function), expected)

    def test_setting_may_accept_more(self):
        self.assertEqual(self.broken_setting({"enum": [1, 2, 3]}), [])

    def test_setting_may_not_accept_less(self):
        self.assertEqual(
            self.broken_setting({"enum": [1], "minimum": 1, "maximum": 8}, required=["a"]),
            ["S (required)", "S a (minimum)", "S a (maximum)", "S a 2"],
        )
