"""The configurations in the manuals of all releases must load with the values that the last release gives them."""

import json
import re
import subprocess
import sys
import textwrap

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.installing import scratch_directory
from relay.test.support.paths import DATA, ROOT
from relay.test.support.releases import RELEASES, sources_of
from relay.test.support.requirements import require

LOAD_ALL = """
import json, pathlib, sys
import msgspec
from relay.config.loader.load import read
from relay.errors import ConfigError

def values_of(path):
    text = path.read_text("utf-8")
    hashes = {f"RELAY_API__KEYS__{index}__HASH": "sha256$" + "0" * 64 for index in (0, 1) if "_HASH" in text}
    try:
        return msgspec.to_builtins(read(str(path), hashes))
    except ConfigError:
        return None  # It is only a part of a configuration, or is meant for another program.

print(json.dumps({path.name: values_of(path) for path in pathlib.Path(sys.argv[1]).iterdir()}))
"""


def released_configurations():
    """Yield the format and text of every file and sample that may be a configuration."""
    for path in DATA.glob("manual*/*.yaml"):
        yield "yaml", path.read_text("utf-8")
    for sources in map(sources_of, RELEASES):
        for path in [*sources.glob("*.*"), *sources.glob("docs/**/*.*"), *sources.glob("deploy/**/*.*")]:
            if path.suffix == ".yaml":
                yield "yaml", path.read_text("utf-8")
            elif path.suffix == ".md":
                yield from re.findall(r"```(yaml|toml|json|xml)\n(.*?)```", path.read_text("utf-8"), re.DOTALL)


def differences(old, new, path=""):
    """Yield the settings of ``old`` that have another value in ``new``, which may have more settings."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old:
            yield from differences(old[name], new.get(name), f"{path}.{name}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, item in enumerate(old):
            yield from differences(item, new[index], f"{path}[{index}]")
    elif old != new:
        yield f"{path}: {old!r} has become {new!r}"


class ReleasedConfigurationTests(SynchronousTestCase):
    def test_values_are_those_of_the_last_release(self):
        require("history")
        directory = scratch_directory()
        for number, (suffix, text) in enumerate(sorted(set(released_configurations()))):
            (directory / f"{number}.{suffix}").write_text(textwrap.dedent(text), "utf-8")

        command = [sys.executable, "-c", LOAD_ALL, directory]
        old = json.loads(subprocess.check_output(command, cwd=sources_of(RELEASES[-1]), timeout=600))
        new = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=600))

        valid = {name: values for name, values in old.items() if values is not None}
        self.assertGreater(len(valid), 200)
        self.assertEqual(list(differences(valid, new)), [])
