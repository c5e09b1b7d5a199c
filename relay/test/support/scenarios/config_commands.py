"""The base class for tests of ``relay config``."""

from __future__ import annotations

import os

from click.testing import CliRunner, Result

from relay.cli.config import config
from relay.errors import ConfigError
from relay.test.support.fixtures.config import ConfigCase


class CommandCase(ConfigCase):
    def run_command(self, *arguments: str, input: str | None = None, **environ: str) -> Result:
        """Run ``relay config`` in this process, with ``environ`` as its only ``RELAY_`` variables."""
        unset = {name: None for name in os.environ if name.startswith("RELAY_")}
        return CliRunner(env={**unset, **environ}).invoke(config, arguments, input=input, standalone_mode=False)

    def run_import(self, server: str, path: str, *options: str) -> Result:
        """Run ``relay config import``. If it prints a result and then fails, keep the message in ``import_error``."""
        result = self.run_command("import", server, path, *options)
        is_incomplete = isinstance(result.exception, ConfigError) and bool(result.output)
        if result.exception is not None and not is_incomplete:
            raise result.exception
        self.import_error = str(result.exception or "")
        return result
