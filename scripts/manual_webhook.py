#!/usr/bin/env python3
"""The chat server of scripts/manual.py. It appends the body of each POST request to a file: manual_webhook.py ADDRESS PORT FILE"""

import sys
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

address, port, path = sys.argv[1:]


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        with open(path, "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(204)
        self.end_headers()


TCPServer((address, int(port)), Webhook).serve_forever()
