"""Lets a node's plugin fork children that outlive the node, as those of a process pool do."""

import signal

PLUGIN = """
import os, sys, time
from pathlib import Path
from twisted.internet.task import LoopingCall
from zope.interface import implementer
from relay.interfaces import IRelayPlugin

folder = Path(__file__).parent

def fork_once_for(request):
    children = folder / request
    report = children / str(os.getpid())
    if not children.exists() or report.exists():
        return
    report.touch()
    if os.fork() == 0:
        try:
            report.write_text("forked")
            while children.exists():
                time.sleep(0.2)
        finally:
            os._exit(0)

if "restart_check" not in sys.argv[0]:
    fork_once_for("at-import")

@implementer(IRelayPlugin)
class Plugin:
    name = "orphans"

    def start(self, node):
        LoopingCall(fork_once_for, "running").start(0.05)
"""


def add_forking_plugin(node):
    """Give a ``NodeProcess`` the plugin, before it starts."""
    (node.folder / "orphans.py").write_text(PLUGIN)
    node.config["handlers"] = {"plugins": ["orphans:Plugin"]}


def fork_children(node, count=1, moment="running"):
    """Make each worker fork a child, and wait for ``count`` of them. They end when the node's files are deleted.

    With the moment ``at-import``, this restarts the node in place.
    """
    children = node.folder / moment
    children.mkdir()
    if moment == "at-import":
        node.signal(signal.SIGUSR2)
    node.wait_until(lambda: sum(report.read_text() == "forked" for report in children.iterdir()) >= count)
