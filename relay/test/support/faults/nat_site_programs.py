"""The programs that run beside ``relay expose`` on the machines of ``nat_sites``.

The argument is ``services``, for an HTTP and a UDP service, or ``peer``, for an application that accepts conversations.
"""

import asyncio
import os
import socketserver
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from relay.client import connect
from relay.client.options import ClientOptions, SecureChannel
from relay.node.key_files import read_identity

HTTP_PORT = 3000
UDP_PORT = 27015


class Page(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204)
        self.end_headers()


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        data, connection = self.request
        connection.sendto(data, self.client_address)


def run_services():
    echo = socketserver.UDPServer(("127.0.0.1", UDP_PORT), Echo)
    threading.Thread(target=echo.serve_forever, daemon=True).start()
    ThreadingHTTPServer(("127.0.0.1", HTTP_PORT), Page).serve_forever()


async def run_peer():
    """Accept every invitation from the office, as the program in the peer-to-peer guide does from its friend."""

    def answer(direct):
        direct.register("ready?", lambda call: True)

    secure = SecureChannel(private=read_identity(Path(os.environ["RELAY_KEY"])))
    # These are the options that the tunnel guide gives for programs on such a machine.
    options = ClientOptions(secure=secure, connect_rounds_max=0, heartbeat_s=3, backoff_s_max=2)
    async with await connect(os.environ["RELAY_URL"], options=options) as client:
        client.on_direct(answer, accept=lambda invitation: invitation.user == "office")
        sys.exit(str(await client.wait_closed()))


if __name__ == "__main__":
    if sys.argv[1] == "services":
        run_services()
    else:
        asyncio.run(run_peer())
