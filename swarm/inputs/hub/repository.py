"""List and read the files of a repository on the Hugging Face Hub.

A run names only a repository and a commit. The address, the token and offline mode come from this
machine's Hub settings.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal
from urllib.parse import quote, urlsplit

from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.hub.errors import HubError

_TIMEOUT_S: Final = 30.0
_BLOCK_BYTES: Final = 1 << 20
_PIECE_BYTES: Final = 64 << 10
"""Downloads are metered in pieces of this size, so that they delay peers' messages only briefly."""
_FILES_MAX: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class HubRepository:
    """A model or dataset at one revision. Methods block, and raise HubError."""

    kind: Literal["model", "dataset"]
    name: str
    revision: str
    uses_token: bool = True
    """False if peers have named the repository: they must not use this machine's access rights."""
    client: HubClient = field(default_factory=HubClient, compare=False)

    def commit(self) -> str:
        """Resolve the revision, which may be a branch, a tag or empty."""
        return self.client.request(self.name, self._request_commit)

    def pinned(self) -> HubRepository:
        """Return the repository at the commit that its revision names now."""
        return replace(self, revision=self.commit())

    def files(self, *, recursive: bool) -> dict[str, NamedFile]:
        """List the files by path. The Hub publishes no SHA-256 for small ones, so theirs is empty."""
        files: dict[str, NamedFile] = {}
        query = f"recursive={recursive}&expand=False"
        while query:
            page, query = self.client.request(self.name, partial(self._request_page, query))
            files |= {file.name: file for file in page}
            if len(files) > _FILES_MAX:
                raise HubError(f"{self.name} has more than {_FILES_MAX:,} files")
        return files

    def blocks(self, path: str, span: range, block_bytes: int = _BLOCK_BYTES) -> Generator[bytes]:
        """Yield a part of a file, unverified. It ends early if the file does.

        Unlike `hf_hub_download`, this is bounded, can be stopped, and leaves no cached copy.
        """
        send = partial(self._request_span, path)
        pending = bytearray()
        with closing(self.client.download(self.name, path, span, send)) as pieces:
            for piece in pieces:
                pending += piece
                while len(pending) >= block_bytes:
                    yield bytes(pending[:block_bytes])
                    del pending[:block_bytes]
        if pending:
            yield bytes(pending)

    def _request_commit(self) -> str:
        from huggingface_hub import HfApi

        api = HfApi(token=self._token)
        info = api.model_info if self.kind == "model" else api.dataset_info
        found = info(self.name, revision=self.revision or None, timeout=_TIMEOUT_S, expand=["sha"])
        return str(found.sha)

    def _request_page(self, query: str) -> tuple[list[NamedFile], str]:
        """Return a page of the file list, and the query of the next page, if there is one.

        `list_repo_tree` has no timeout, and would hold up a node with its own retries.
        """
        from huggingface_hub import constants, get_session, hf_raise_for_status

        revision = quote(self.revision or "main", safe="")
        url = f"{constants.ENDPOINT}/api/{self.kind}s/{self.name}/tree/{revision}?{query}"
        response = get_session().get(
            url, headers=self._authorization(), timeout=_TIMEOUT_S, follow_redirects=True
        )
        hf_raise_for_status(response)
        page = [_listed_file(entry) for entry in response.json() if entry["type"] == "file"]
        return page, urlsplit(response.links.get("next", {}).get("url", "")).query

    def _request_span(self, path: str, span: range) -> Generator[bytes]:
        from huggingface_hub import constants, get_session, hf_hub_url, hf_raise_for_status

        url = hf_hub_url(self.name, path, repo_type=self.kind, revision=self.revision)
        headers = {"Accept-Encoding": "identity", "Range": f"bytes={span.start}-{span.stop - 1}"}
        headers |= self._authorization()
        timeout_s = max(_TIMEOUT_S, constants.HF_HUB_DOWNLOAD_TIMEOUT)
        with get_session().stream(
            "GET", url, headers=headers, timeout=timeout_s, follow_redirects=True
        ) as response:
            hf_raise_for_status(response)
            offset = span.start if response.status_code == 206 else 0
            for piece in response.iter_bytes(_PIECE_BYTES):
                self.client.count(len(piece))  # also what a server sends beyond the range
                if wanted := piece[max(0, span.start - offset) : span.stop - offset]:
                    yield wanted
                if (offset := offset + len(piece)) >= span.stop:
                    return

    def _authorization(self) -> dict[str, str]:
        """The HTTP library drops the token when it is redirected to another host."""
        from huggingface_hub import constants, get_token

        may_send = self.uses_token and not constants.HF_HUB_DISABLE_IMPLICIT_TOKEN
        if may_send and (token := get_token()):
            return {"Authorization": f"Bearer {token}"}
        return {}

    @property
    def _token(self) -> bool | None:
        return None if self.uses_token else False


def _listed_file(entry: dict[str, Any]) -> NamedFile:
    """The Hub masks the hashes of a gated repository with asterisks."""
    sha256 = entry["lfs"]["oid"] if entry.get("lfs") else ""
    return NamedFile(entry["path"], entry["size"], sha256 if sha256.isalnum() else "")
