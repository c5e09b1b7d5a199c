"""Tests of the adapters' background loop. Each runs a program of its own, which can fork, exit or use gevent."""

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

from twisted.trial.unittest import SynchronousTestCase

from relay.client.background import client_options
from relay.errors import ConfigError
from relay.testing import RelayServer

PRELUDE = """
import asyncio, os, sys
from relay.client.background import background_loop

def open_client():
    loop = background_loop()
    return loop, loop.wait(loop.connect([sys.argv[1]], token=sys.argv[2]))

loop, client = open_client()
"""


class BackgroundLoopTests(SynchronousTestCase):
    def setUp(self):
        self.server = RelayServer().start()
        self.addCleanup(self.server.close)

    def output_of(self, program, first_line=""):
        url = self.server.tcp_url.replace("127.0.0.1", "localhost")  # Resolving a name needs a further thread.
        token = self.server.token("ann", permissions={"publish": ["news"]})
        source = first_line + PRELUDE + dedent(program)
        command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", source, url, token]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120)
        self.assertEqual((result.returncode, result.stderr), (0, ""), result.stderr)
        return result.stdout.splitlines()

    def test_a_forked_child_leaves_the_connection_to_its_parent(self):
        output = self.output_of("""
            import psutil
            if os.fork() == 0:
                print(psutil.Process().net_connections())
                try:
                    loop.wait(client.publish("news"))
                except RuntimeError:
                    print("refused")
                loop, client = open_client()
            else:
                os.wait()
            loop.wait(client.publish("news"))
            print("published")
        """)
        self.assertEqual(output, ["[]", "refused", "published", "published"])

    def test_a_child_gets_its_own_loop_after_a_fork_without_hooks(self):
        output = self.output_of("""
            from relay.test.support.hookless_fork import fork_without_hooks
            if fork_without_hooks() == 0:
                try:
                    loop.wait(client.publish("news"))
                except RuntimeError:
                    print("refused")
                loop, client = open_client()
            else:
                os.wait()
            loop.wait(client.publish("news"))
            print("published")
        """)
        self.assertEqual(output, ["refused", "published", "published"])

    def test_an_idle_child_exits_after_a_fork_without_hooks(self):
        output = self.output_of("""
            from relay.test.support.hookless_fork import fork_without_hooks
            if fork_without_hooks():
                print(os.wait()[1])
        """)
        self.assertEqual(output, ["0"])

    def test_waits_end_with_the_thread(self):
        output = self.output_of("""
            async def end_thread():
                asyncio.get_running_loop().call_soon(sys.exit)
                await asyncio.sleep(3600)

            for coroutine in (end_thread(), asyncio.sleep(0)):
                try:
                    loop.wait(coroutine)
                except RuntimeError as error:
                    print(str(error).partition(";")[0], flush=True)
            os._exit(0)  # asyncio would report the tasks that never finished.
        """)
        self.assertEqual(output, ["relay's background thread has ended"] * 2)

    def test_a_finalizer_does_not_wait_for_the_stopped_thread(self):
        output = self.output_of("""
            class Finalized:
                def __del__(self, wait=loop.wait, sleep=asyncio.sleep):
                    try:
                        wait(sleep(0))
                    except RuntimeError:
                        print("refused")

            finalized = Finalized()
        """)
        self.assertEqual(output, ["refused"])

    def test_clients_are_closed_at_exit(self):
        output = self.output_of("", first_line="import atexit; atexit.register(lambda: print(client.state))")
        self.assertEqual(output, ["closed"])

    def test_greenlets_wait_side_by_side_and_see_no_running_loop(self):
        program = """
            barrier = asyncio.Barrier(50)

            def publish():
                loop.wait(barrier.wait())
                for _ in range(20):
                    loop.wait(client.publish("news"))

            gevent.joinall([gevent.spawn(publish) for _ in range(50)], raise_error=True)
            print(asyncio.run(asyncio.sleep(0, "done")))
        """
        self.assertEqual(self.output_of(program, "import gevent.monkey; gevent.monkey.patch_all()"), ["done"])


class ClientOptionsTests(SynchronousTestCase):
    def test_tls_files_can_be_paths(self):
        self.assertEqual(client_options({"ca": Path("ca.pem")}).tls.ca, "ca.pem")

    def test_an_unknown_tls_setting_is_refused(self):
        error = self.assertRaises(ConfigError, client_options, {"ca_certs": "ca.pem"})
        self.assertIn("ca, certificate, key, server_name", str(error))
