"""A stand-in for the Hugging Face Hub on loopback, which serves one directory as a dataset."""

from __future__ import annotations

import json
import shutil
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from murmura.swarm.data.shards.directory import sha256_of

NAME: Final = "local/corpus"
COMMIT: Final = "c0ffee" * 6 + "0123"


@dataclass(frozen=True, slots=True)
class Download:
    name: str
    byte_count: int
    at_s: float
    has_token: bool


@dataclass(slots=True)
class LocalHub:
    endpoint: str
    """For `HF_ENDPOINT`."""
    downloads: list[Download] = field(default_factory=list)


def published_hashes(folder: Path) -> dict[str, str]:
    files = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return {path.relative_to(folder).as_posix(): sha256_of(path) for path in files}


@contextmanager
def serving(folder: Path, hashes: Mapping[str, str]) -> Iterator[LocalHub]:
    """Serve the files in `hashes`. One with an empty hash is listed like a small file, without it."""
    tree = []
    for name, sha256 in hashes.items():
        size = (folder / name).stat().st_size
        lfs = {"oid": sha256, "size": size, "pointerSize": 134} if sha256 else None
        tree.append({"type": "file", "path": name, "size": size, "oid": "0" * 40, "lfs": lfs})
    answers: dict[str, object] = {
        f"/api/datasets/{NAME}{suffix}": {"id": NAME, "sha": COMMIT}
        for suffix in ("", "/revision/main", f"/revision/{COMMIT}")
    }
    answers[f"/api/datasets/{NAME}/tree/{COMMIT}"] = tree

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = unquote(urlsplit(self.path).path)
            name = path.removeprefix(f"/datasets/{NAME}/resolve/{COMMIT}/")
            with suppress(ConnectionError):
                if path in answers:
                    body = json.dumps(answers[path]).encode()
                    self._start(200, len(body))
                    self.wfile.write(body)
                elif name in hashes and (folder / name).exists():
                    self._send_file(name)
                else:
                    self._start(404, 0)

        def _send_file(self, name: str) -> None:
            start = int(self.headers.get("Range", "0").removeprefix("bytes=").rstrip("-"))
            size = (folder / name).stat().st_size - start
            has_token = "Authorization" in self.headers
            hub.downloads.append(Download(name, size, time.monotonic(), has_token))
            self._start(206 if start else 200, size)
            with (folder / name).open("rb") as file:
                file.seek(start)
                shutil.copyfileobj(file, self.wfile)

        def _start(self, status: int, size: int) -> None:
            self.send_response(status)
            self.send_header("Content-Length", str(size))
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        hub = LocalHub(f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield hub
        finally:
            server.shutdown()
