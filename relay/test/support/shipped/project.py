"""A project on the operator's laptop, and the steps that ``relay production`` prints for it."""

import re
import shlex
from typing import NamedTuple

from relay.test.support.shipped.machines import OPERATOR
from relay.test.support.shipped.writer import CHANNEL

RELEASE_FILE = "/run/relay/release"
"""Names the release that a host is running. systemd deletes it when the node stops."""
VERSION_FILE = "/run/relay/version"
"""Has the version of relay that a host is running."""
HOLD_FILE = "/var/lib/relay/hold"
"""While this exists, the host's node does not finish starting."""
PLUGIN = """\
import os
import time
from importlib.metadata import version
from pathlib import Path

from relay.interfaces import IRelayPlugin, implementer

for name, expected in {environment!r}.items():
    if os.environ.get(name) != expected:
        raise ValueError(f"{{name}} is {{os.environ.get(name)!r}}")


@implementer(IRelayPlugin)
class ShopPlugin:
    name = "shop"

    def start(self, node):
        if {is_broken}:
            open("depots.csv")
        Path({version_file!r}).write_text(version("relay-messaging"))
        Path({release_file!r}).write_text({release!r})
        while Path({hold_file!r}).exists():
            time.sleep(0.05)
"""


class Step(NamedTuple):
    instruction: str
    commands: list[str]


class Project:
    """The project of ``relay new``, with a stored channel and a plugin that shows which release is running."""

    def __init__(self, laptop, history="durable"):
        self._laptop = laptop
        laptop.run("relay new shop", OPERATOR)
        self.edit("relay.yaml", '"chat:ChatPlugin"', '"chat:ChatPlugin", "shop:ShopPlugin"')
        channel = f"  - {{pattern: {CHANNEL}, history: {{kind: {history}, messages_max: 0}}}}\n"
        self.edit("relay.yaml", "channels:\n", f"channels:\n{channel}")
        self.release("first")

    def command(self, script):
        """Return a command line that runs a shell script in the project's directory."""
        return self._laptop.inside(["sh", "-ec", f"cd shop; {script}"], OPERATOR)

    def run(self, script):
        return self._laptop.run(f"cd shop; {script}", OPERATOR)

    def attempt(self, script):
        return self._laptop.attempt(f"cd shop; {script}", OPERATOR)

    def read(self, path):
        return self.run(f"cat {shlex.quote(path)}")

    def write(self, path, text):
        self._laptop.write(f"shop/{path}", text, OPERATOR)

    def edit(self, path, old, new):
        text = self.read(path)
        assert old in text, text
        self.write(path, text.replace(old, new))

    def release(self, name, *, is_broken=False, environment=None):
        """Write a version of the plugin.

        Args:
            is_broken: Whether it fails in ``start``, which the check of the configuration does not call.
            environment: The variables without which it cannot even be imported.
        """
        paths = {"release_file": RELEASE_FILE, "version_file": VERSION_FILE, "hold_file": HOLD_FILE}
        self.write("shop.py", PLUGIN.format(release=name, is_broken=is_broken, environment=environment or {}, **paths))

    def generate(self, *options):
        """Run ``relay production``, and return its steps."""
        output = self.run(shlex.join(["relay", "production", *options]))
        steps = re.findall(r"^\d+\. (.*)((?:\n {5}.*)*)", output, re.MULTILINE)
        return [Step(instruction, re.findall(r"\n +(.*)", commands)) for instruction, commands in steps]
