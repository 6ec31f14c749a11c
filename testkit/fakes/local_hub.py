"""A stand-in for the Hugging Face Hub on loopback, which serves one directory as a dataset or a model."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from murmura.swarm.runtime.state.checksums import sha256_of

NAME: Final = "local/corpus"
MODEL: Final = "local/model"
_BLOCK_BYTES: Final = 1 << 20
COMMIT: Final = "c0ffee" * 6 + "0123"


@dataclass(frozen=True, slots=True)
class Download:
    name: str
    start: int
    byte_count: int
    at_s: float
    has_token: bool


@dataclass(slots=True)
class LocalHub:
    endpoint: str
    """For `HF_ENDPOINT`."""
    downloads: list[Download] = field(default_factory=list)
    listing_tokens: list[bool] = field(default_factory=list)
    """Whether each request for a page of the file list had a token."""
    page_files: int = 1000
    is_down: bool = False
    is_gated: bool = False
    """Files need a token."""
    bytes_left: int = 1 << 62
    """After sending this much of its files, it breaks every download."""
    refusals: list[dict[str, str]] = field(default_factory=list)
    """The headers with which it answers the next requests for its repository by 429, one each."""

    def environ(self, home: Path) -> dict[str, str]:
        """Return the variables with which a process uses this Hub, with no token and an empty cache."""
        return {
            "HF_ENDPOINT": self.endpoint,
            "HF_HOME": str(home),
            "HF_HUB_CACHE": str(home / "hub"),
            "HF_HUB_OFFLINE": "0",
            "HF_TOKEN": "",
        }


def published_hashes(folder: Path) -> dict[str, str]:
    files = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return {path.relative_to(folder).as_posix(): sha256_of(path) for path in files}


@contextmanager
def serving(
    folder: Path, hashes: Mapping[str, str], kind: str = "dataset", port: int = 0
) -> Iterator[LocalHub]:
    """Serve the files in `hashes`. One with an empty hash is listed like a small file, without it."""
    tree = []
    for name, sha256 in hashes.items():
        size = (folder / name).stat().st_size
        lfs = {"oid": sha256, "size": size, "pointerSize": 134} if sha256 else None
        tree.append({"type": "file", "path": name, "size": size, "oid": "0" * 40, "lfs": lfs})
    repository = NAME if kind == "dataset" else MODEL
    files = f"/datasets/{NAME}" if kind == "dataset" else f"/{MODEL}"
    answers: dict[str, object] = {
        f"/api/{kind}s/{repository}{suffix}": {"id": repository, "sha": COMMIT}
        for suffix in ("", "/revision/main", f"/revision/{COMMIT}")
    }
    listing = f"/api/{kind}s/{repository}/tree/{COMMIT}"

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = unquote(urlsplit(self.path).path)
            name = path.removeprefix(f"{files}/resolve/{COMMIT}/")
            with suppress(ConnectionError):
                if hub.is_down:
                    self._start(503, 0)
                elif hub.refusals and (MODEL in path or NAME in path):
                    self._start(429, 0, hub.refusals.pop(0))
                elif path in answers:
                    self._send_json(answers[path])
                elif path == listing:
                    self._send_page()
                elif hub.is_gated and "Authorization" not in self.headers:
                    self._start(401, 0, {"X-Error-Code": "GatedRepo"})
                elif name in hashes and (folder / name).exists():
                    self._send_file(name)
                else:
                    self._start(404, 0)

        def do_HEAD(self) -> None:
            file = folder / unquote(self.path).removeprefix(f"{files}/resolve/{COMMIT}/")
            if hub.is_down or not file.is_relative_to(folder) or not file.exists():
                self._start(503 if hub.is_down else 404, 0)
            else:
                headers = {"X-Repo-Commit": COMMIT, "ETag": sha256_of(file)}
                self._start(200, file.stat().st_size, headers)

        def _send_page(self) -> None:
            hub.listing_tokens.append("Authorization" in self.headers)
            start = int(self.path.partition("cursor=")[2] or 0)
            stop = start + hub.page_files
            link = {"Link": f'<{hub.endpoint}{listing}?cursor={stop}>; rel="next"'}
            self._send_json(tree[start:stop], link if stop < len(tree) else {})

        def _send_json(self, value: object, headers: Mapping[str, str] = {}) -> None:
            body = json.dumps(value).encode()
            self._start(200, len(body), headers)
            self.wfile.write(body)

        def _send_file(self, name: str) -> None:
            first, _, last = self.headers.get("Range", "0-").removeprefix("bytes=").partition("-")
            whole = range((folder / name).stat().st_size)
            span = whole[int(first) : int(last) + 1 if last else None]
            sent = span[: hub.bytes_left]
            hub.bytes_left -= len(sent)
            has_token = "Authorization" in self.headers
            hub.downloads.append(Download(name, span.start, len(sent), time.monotonic(), has_token))
            self._start(200 if span == whole else 206, len(span))
            with (folder / name).open("rb") as file:
                file.seek(sent.start)
                for start in sent[::_BLOCK_BYTES]:
                    self.wfile.write(file.read(min(_BLOCK_BYTES, sent.stop - start)))

        def _start(self, status: int, size: int, headers: Mapping[str, str] = {}) -> None:
            self.send_response(status)
            self.send_header("Content-Length", str(size))
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        hub = LocalHub(f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield hub
        finally:
            server.shutdown()
