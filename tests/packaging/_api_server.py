"""Stands in for the Kubernetes API server, with one ConfigMap. The working directory has the token and the keys."""

import json
import ssl
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

URL = "/api/v1/namespaces/default/configmaps/coracle-bootstrap"
STORED = Path("configmap.json")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond(is_patch=False)

    def do_PATCH(self) -> None:
        self.respond(is_patch=True)

    def respond(self, is_patch: bool) -> None:
        if self.headers["Authorization"] != f"Bearer {Path('token').read_text()}" or self.path != URL:
            return self.send_error(HTTPStatus.FORBIDDEN)
        if is_patch and self.headers["Content-Type"] != "application/merge-patch+json":
            return self.send_error(HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
        if is_patch:
            patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            STORED.write_text(json.dumps(json.loads(STORED.read_text()) | patch))
        body = STORED.read_bytes()
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("tls.crt", "tls.key")
server = HTTPServer(("0.0.0.0", 443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
