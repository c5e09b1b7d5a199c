"""The base class for tests of ``relay config``."""

from __future__ import annotations

import os

from click.testing import CliRunner, Result

from relay.cli.config import config
from relay.test.support.fixtures.config import ConfigCase


class CommandCase(ConfigCase):
    def run_command(self, *arguments: str, input: str | None = None, **environ: str) -> Result:
        """Run ``relay config`` in this process, with ``environ`` as its only ``RELAY_`` variables."""
        unset = {name: None for name in os.environ if name.startswith("RELAY_")}
        return CliRunner(env={**unset, **environ}).invoke(config, arguments, input=input, standalone_mode=False)
