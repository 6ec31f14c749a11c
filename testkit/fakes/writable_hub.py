"""A stand-in for the upload API of the Hugging Face Hub, on loopback. It has no large-file storage."""

import base64
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

TOKEN = "hf_test"
REPO = "team/letters"


class Hub(HTTPServer):
    """Holds one repository."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.private = None
        self.files = {}
        self.titles = []

    def answer(self, path, body):
        match path.removeprefix("/api/").removeprefix(f"models/{REPO}"):
            case "whoami-v2" | "validate-yaml":
                return {"name": "team"}
            case "repos/create":
                asked = json.loads(body)
                if self.private is None:
                    self.private = asked.get("private", asked.get("visibility") == "private")
                return {"url": f"{self.url}/{REPO}"}
            case "":
                return {"id": REPO, "private": self.private}
            case "/tree/main":
                return [{"type": "file", "path": name, "size": 1, "oid": ""} for name in self.files]
            case "/commits/main":
                rest = {"id": "0" * 40, "authors": [], "date": "2025-01-01T00:00:00.000Z"}
                return [rest | {"title": title, "message": ""} for title in reversed(self.titles)]
            case "/preupload/main":
                how = {"uploadMode": "regular", "shouldIgnore": False}
                return {"files": [file | how for file in json.loads(body)["files"]]}
            case "/commit/main":
                self._commit(map(json.loads, body.splitlines()))
                return {"commitUrl": f"{self.url}/{REPO}/commit/{'0' * 40}", "commitOid": "0" * 40}
        return None

    def _commit(self, lines):
        for line in lines:
            if line["key"] == "header":
                self.titles.append(line["value"]["summary"])
            elif line["key"] == "file":
                self.files[line["value"]["path"]] = base64.b64decode(line["value"]["content"])
            elif line["key"] == "deletedFile":
                del self.files[line["value"]["path"]]


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get("Authorization") != f"Bearer {TOKEN}":
            self.send_error(401)
        elif (answer := self.server.answer(self.path.partition("?")[0], body)) is None:
            self.send_error(404)
        else:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

    def do_POST(self):
        self.do_GET()


@contextmanager
def open_hub():
    with Hub() as hub:
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield hub
        finally:
            hub.shutdown()
