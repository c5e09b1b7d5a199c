"""The base class for tests of ``relay config``."""

from __future__ import annotations

import os

from click.testing import CliRunner, Result

from relay.cli.config import config
from relay.test.support.fixtures.config import ConfigCase


class CommandCase(ConfigCase):
    """Runs commands in this process."""

    def run_command(self, *arguments: str, input: str | None = None, **environ: str) -> Result:
        """The command's result, in an environment of only these variables."""
        known = {name: None for name in os.environ if name.startswith("RELAY_")}
        return CliRunner(env={**known, **environ}).invoke(config, arguments, input=input, standalone_mode=False)
