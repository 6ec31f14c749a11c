"""List and read the files of a repository on the Hugging Face Hub.

A run names only a repository and a commit. The address, the token and offline mode come from this
machine's Hub settings.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, Literal

from murmura.protocols.run.files import NamedFile
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.hub_errors import explained
from murmura.swarm.model_files.extra import needs_extra

_TIMEOUT_S: Final = 30.0
_BLOCK_BYTES: Final = 1 << 20
_FILES_MAX: Final = 1_000_000


class HubError(DataError):
    """The Hub is unreachable, refuses a request, or has other files than expected."""


@dataclass(frozen=True, slots=True)
class HubRepository:
    """Methods block, and raise HubError."""

    kind: Literal["model", "dataset"]
    name: str
    revision: str
    uses_token: bool = True
    """False if peers have named the repository: they must not use this machine's access rights."""

    def commit(self) -> str:
        """Resolve the revision, which may be a branch, a tag or empty."""
        with self._requesting():
            from huggingface_hub import HfApi

            api = HfApi(token=self._token)
            info = api.model_info if self.kind == "model" else api.dataset_info
            found = info(
                self.name, revision=self.revision or None, timeout=_TIMEOUT_S, expand=["sha"]
            )
        return str(found.sha)

    def files(self, *, recursive: bool) -> dict[str, NamedFile]:
        """List the files by path. The Hub publishes no SHA-256 for small ones, so theirs is empty."""
        files = {}
        with self._requesting():
            from huggingface_hub import HfApi, RepoFile

            for entry in HfApi(token=self._token).list_repo_tree(
                self.name, recursive=recursive, revision=self.revision, repo_type=self.kind
            ):
                if isinstance(entry, RepoFile):
                    sha256 = entry.lfs.sha256 if entry.lfs and entry.lfs.sha256.isalnum() else ""
                    files[entry.path] = NamedFile(entry.path, entry.size, sha256)
                if len(files) > _FILES_MAX:
                    raise HubError(f"{self.name} has more than {_FILES_MAX:,} files")
        return files

    def blocks(self, path: str, span: range, block_bytes: int = _BLOCK_BYTES) -> Generator[bytes]:
        """Yield a part of a file, unverified. It ends early if the file does.

        Unlike `hf_hub_download`, this is bounded, can be stopped, and leaves no cached copy.
        """
        if not span:
            return
        with self._requesting():
            from huggingface_hub import constants, get_session, hf_hub_url, hf_raise_for_status

            url = hf_hub_url(self.name, path, repo_type=self.kind, revision=self.revision)
            timeout_s = max(_TIMEOUT_S, constants.HF_HUB_DOWNLOAD_TIMEOUT)
            with get_session().stream(
                "GET", url, headers=self._headers(span), timeout=timeout_s, follow_redirects=True
            ) as response:
                hf_raise_for_status(response)
                offset = span.start if response.status_code == 206 else 0
                for block in response.iter_bytes(block_bytes):
                    if wanted := block[max(0, span.start - offset) : span.stop - offset]:
                        yield wanted
                    if (offset := offset + len(block)) >= span.stop:
                        return

    def _headers(self, span: range) -> dict[str, str]:
        """The client drops the token when it is redirected to another host."""
        from huggingface_hub import constants, get_token

        headers = {"Accept-Encoding": "identity", "Range": f"bytes={span.start}-{span.stop - 1}"}
        may_send = self.uses_token and not constants.HF_HUB_DISABLE_IMPLICIT_TOKEN
        if may_send and (token := get_token()):
            headers["Authorization"] = f"Bearer {token}"
        return headers

    @property
    def _token(self) -> bool | None:
        return None if self.uses_token else False

    @contextmanager
    def _requesting(self) -> Iterator[None]:
        with needs_extra():  # its lock must not be held during a download
            import huggingface_hub.hf_api  # noqa: F401
        try:
            yield
        except DataError:
            raise
        except Exception as error:  # the Hub client and its transports share no base class
            raise HubError(
                f"the Hugging Face Hub does not provide {self.name}: {explained(error)}"
            ) from error
