"""Reads the head of an ordinary HTTP response without the ``email`` package's parser.

That parser takes a quarter of the processor time of a request. The request still goes through ``http.client``, because
tools such as Sentry observe it there.
"""

from __future__ import annotations

import re
from http.client import HTTPMessage, HTTPResponse
from io import BufferedReader
from typing import Final

_SUCCESS_HEAD: Final = re.compile(rb"HTTP/1\.1 200 OK\r\n((?:[\w-]+: [!-~][ -~]*\r\n){1,50})\r\n")


class Response(HTTPResponse):
    """A response with a fast path for a success of known length, on a connection that stays open."""

    def begin(self) -> None:
        """Read the status line and the headers."""
        if not self._read_ordinary_head():
            super().begin()

    def _read_ordinary_head(self) -> bool:
        """Do the work of ``begin``, or consume nothing and return False if the head is unusual or incomplete."""
        # The fake sockets of test libraries cannot peek.
        head = _SUCCESS_HEAD.match(self.fp.peek()) if type(self.fp) is BufferedReader else None
        if head is None or self.debuglevel:
            return False

        headers = HTTPMessage()
        first_values: dict[str, str] = {}
        for line in head[1].decode().splitlines():
            name, _, value = line.partition(": ")
            headers.set_raw(name, value)
            first_values.setdefault(name.lower(), value)

        length = first_values.get("content-length", "")
        has_length = length.isdigit() and len(length) < 10 and "transfer-encoding" not in first_values
        if not has_length or first_values.get("connection", "keep-alive") != "keep-alive":
            return False

        self.fp.read(head.end())
        self.version = 11
        self.status = self.code = 200
        self.reason = "OK"
        self.headers = self.msg = headers
        self.length = int(length)
        self.chunked = self.will_close = False
        return True
