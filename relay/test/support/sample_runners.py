"""Test cases that run the samples of a manual against real nodes, with one class for each language."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import ClassVar, Final

from selenium.common.exceptions import TimeoutException
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.doc_samples import Sample, Setup, node_for, samples, with_ports
from relay.test.support.requirements import require
from relay.test.support.servers import browsers
from relay.test.support.servers.node_process import NodeProcess, inherited

SAMPLE_S: Final = 60


class RunnerCase(SynchronousTestCase):
    """Runs the samples that are marked ``<!-- run -->`` and written in its ``language``."""

    language: ClassVar[str]

    def runnable_samples(self, page: Path) -> list[Sample]:
        return [sample for sample in samples(page) if sample.runs and sample.language == self.language]

    def check_page(self, page: Path) -> None:
        """Run a page's samples in order. They share a node as long as the page does not change the setup.

        Pages do not share nodes, because histories, queues and sessions left by one would change the output of another.
        """
        nodes: dict[Setup, NodeProcess] = {}
        with contextlib.ExitStack() as stack:
            for sample in self.runnable_samples(page):
                if sample.setup not in nodes:
                    node = nodes[sample.setup] = node_for(sample.setup)
                    stack.callback(node.close)
                    node.start()
                self.check(sample, nodes[sample.setup])

    def check(self, sample: Sample, node: NodeProcess) -> None:
        """Run ``sample`` against ``node``, and compare its output with the page."""
        raise NotImplementedError

    def missing(self, sample: Sample, node: NodeProcess, output: str) -> list[str]:
        """Return the lines that the page promises and ``output`` lacks."""
        return [line for line in sample.output if with_ports(line, node).strip() not in output]

    def check_program(self, program: list[str], sample: Sample, node: NodeProcess) -> str:
        """Check a sample that is the last argument of ``program``, and return its standard error."""
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        environment = inherited() | node.environment | {"PATH": path, "RELAY_URL": node.tcp}
        # Files instead of pipes: a background job that the sample leaves behind would keep a pipe open.
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            process = subprocess.Popen(
                [*program, with_ports(sample.code, node)],
                cwd=node.folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(SAMPLE_S)
            status = process.returncode
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            stdout.seek(0)
            stderr.seek(0)
            output = stdout.read()
            errors = stderr.read()
        report = f"{sample.place} {'did not end' if status is None else 'ended'}, and printed:\n{output}{errors}"
        self.assertEqual((status, self.missing(sample, node, output + errors)), (0, []), report)
        return errors


class PythonCase(RunnerCase):
    """Runs the Python samples, which must not log any error either."""

    language = "python"
    interpreter: tuple[str, ...] = (sys.executable,)

    def check(self, sample: Sample, node: NodeProcess) -> None:
        self.assertEqual(self.check_program([*self.interpreter, "-c"], sample, node), "", sample.place)


class ShellCase(RunnerCase):
    """Runs the shell samples with ``sh -e`` in the node's directory, with ``relay`` on the path."""

    language = "sh"

    def check(self, sample: Sample, node: NodeProcess) -> None:
        if "curl" in sample.code:
            require("curl")
        self.check_program(["sh", "-ec"], sample, node)


class BrowserCase(RunnerCase):
    """Runs each JavaScript sample as a module in a freshly loaded page of the node."""

    language = "js"

    def setUp(self) -> None:
        self.tab = browsers.Tab()
        self.addCleanup(self.tab.close)
        # The node's page forbids inline scripts.
        self.tab.driver.execute_cdp_cmd("Page.setBypassCSP", {"enabled": True})

    def check(self, sample: Sample, node: NodeProcess) -> None:
        driver = self.tab.driver
        driver.get(node.page)
        driver.execute_script(browsers.IMPORT_MODULE, with_ports(sample.code, node))

        def problems() -> list[str]:
            ended, lines = driver.execute_script("return [window.ended, window.lines]")
            missing = self.missing(sample, node, "\n".join(lines))
            return [] if ended and not missing else [f"ended: {bool(ended)}", f"missing: {missing}", *lines]

        def failure() -> str | None:
            return driver.execute_script("return window.failure")

        with contextlib.suppress(TimeoutException):
            self.tab.wait(lambda: bool(failure()) or not problems())
        self.assertEqual((failure(), problems()), (None, []), sample.place)
