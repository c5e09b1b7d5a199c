"""The configurations in the last release's manual keep their meaning, or are refused with the upgrade step."""

import json
import re
import subprocess
import sys
import textwrap

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.installing import scratch_directory
from relay.test.support.paths import ROOT
from relay.test.support.releases import RELEASES, sources_of
from relay.test.support.requirements import require

CHECK_ALL = """
import json, pathlib, sys
from relay.config.loader.load import read, written_settings
from relay.errors import ConfigError
from relay.node.checks.config import problems

def outcome_of(path):
    text = path.read_text("utf-8")
    hashes = {f"RELAY_API__KEYS__{index}__HASH": "sha256$" + "0" * 64 for index in (0, 1) if "_HASH" in text}
    try:
        return {"errors": problems(read(str(path), hashes)), "settings": written_settings(str(path), hashes)}
    except ConfigError as error:
        return {"errors": [str(error)]}

print(json.dumps({path.name: outcome_of(path) for path in pathlib.Path(sys.argv[1]).iterdir()}, default=str))
"""
REFUSED = {
    "deploy_defaults-1.yaml": "CHANGELOG.md",
    "deploy_docker_relay.yaml": 'realm: ""',
}
"""The configurations that need an upgrade step, each with the words of the refusal that name it."""


def released_configurations():
    """Yield a file name and the text of every file and sample that may be a configuration."""
    sources = sources_of(RELEASES[-1])
    for path in [*sources.glob("*.*"), *sources.glob("docs/**/*.*"), *sources.glob("deploy/**/*.*")]:
        name = path.relative_to(sources).as_posix().replace("/", "_")
        if path.suffix == ".yaml":
            yield name, path.read_text("utf-8")
        elif path.suffix == ".md":
            samples = re.findall(r"```(yaml|toml|json|xml)\n(.*?)```", path.read_text("utf-8"), re.DOTALL)
            for number, (suffix, text) in enumerate(samples, 1):
                yield f"{name}-{number}.{suffix}", textwrap.dedent(text)


def faulty_settings(outcome):
    """Return the settings that the errors are about. An excerpt has errors in every release, in changing words."""
    return {error.partition(": ")[0] for error in outcome["errors"]}


class ReleasedConfigurationTests(SynchronousTestCase):
    def test_each_keeps_its_values_or_is_refused_with_its_step(self):
        require("history")
        directory = scratch_directory()
        for name, text in released_configurations():
            (directory / name).write_text(text, "utf-8")

        command = [sys.executable, "-c", CHECK_ALL, directory]
        old = json.loads(subprocess.check_output(command, cwd=sources_of(RELEASES[-1]), timeout=600))
        new = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=600))

        # The others are only parts of a configuration, or are meant for another program.
        loadable = [name for name, outcome in old.items() if "settings" in outcome]
        self.assertGreater(len(loadable), 150)
        is_newly_refused = {name: faulty_settings(new[name]) - faulty_settings(old[name]) for name in loadable}
        refusals = {name: " ".join(new[name]["errors"]) for name in loadable if is_newly_refused[name]}
        self.assertEqual(set(refusals), set(REFUSED), refusals)
        for name, step in REFUSED.items():
            self.assertIn(step, refusals[name])
        for name in set(loadable) - set(REFUSED):
            self.assertEqual(new[name]["settings"], old[name]["settings"], name)
