#!/usr/bin/env python3
"""The chat and the mail server of scripts/manual.py. Both append their messages to a file: manual_receiver.py ADDRESS HTTP_PORT FILE"""

import sys
from http.server import BaseHTTPRequestHandler
from itertools import takewhile
from socketserver import StreamRequestHandler, TCPServer
from threading import Thread

address, port, path = sys.argv[1:]


def keep(message: bytes) -> None:
    with open(path, "ab") as file:
        file.write(message)


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        keep(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(204)
        self.end_headers()


class Mail(StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            if line == b"DATA\r\n":
                self.wfile.write(b"354 continue\r\n")
                keep(b"".join(takewhile(lambda it: it != b".\r\n", self.rfile)))
            self.wfile.write(b"221 bye\r\n" if line == b"QUIT\r\n" else b"250 ok\r\n")


Thread(target=TCPServer((address, 25), Mail).serve_forever).start()
TCPServer((address, int(port)), Webhook).serve_forever()
