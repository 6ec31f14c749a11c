"""Publishes an export on the Hugging Face Hub. The token and the endpoint are the Hub's settings."""

from __future__ import annotations

import glob
import json
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.node.errors import ConfigError, NodeError
from murmura.protocols.ids import RunID
from murmura.swarm.inputs.hub.errors import explained
from murmura.swarm.inputs.model_files.folder import ABOUT, EXPERTS_INDEX, SMALL_FILES, read_json
from murmura.swarm.runtime.extras import needs_extra

_EXPORTED: Final = (*SMALL_FILES, ABOUT, "model*.safetensors", "adapter_*")
"""Patterns of what an export may write, and `from_pretrained` could load in place of newer files."""
_COMMIT_TITLE: Final = re.compile(r"Export step \S+ of run (\w{8})")


@dataclass(frozen=True, slots=True)
class Repository:
    """A model repository, which need not exist yet. Methods raise NodeError."""

    name: str
    public: bool
    ours: Collection[RunID] | None
    """The runs whose model may be replaced; None for any model."""

    def check(self) -> None:
        """Find a wrong name or token before the export, which may take minutes."""
        with self._errors():
            from huggingface_hub import HfApi
            from huggingface_hub.utils import validate_repo_id  # type: ignore[attr-defined]

            validate_repo_id(self.name)
            HfApi().whoami()

    def push(self, folder: Path, step: int | None, run_id: str) -> str:
        """Commit all files of a temporary directory, and return the repository's URL."""
        with self._errors():
            from huggingface_hub import HfApi

            api = HfApi()
            url = api.create_repo(self.name, private=not self.public, exist_ok=True)
            self._check_visibility(is_private=bool(api.model_info(url.repo_id).private))
            present = api.list_repo_files(url.repo_id)
            if self.ours is not None and any(name.endswith(".safetensors") for name in present):
                self._check_owner(commit.title for commit in api.list_repo_commits(url.repo_id))
            _forget_local_paths(folder)
            api.upload_folder(
                repo_id=url.repo_id,
                folder_path=folder,
                commit_message=f"Export step {step} of run {run_id[:8]}",
                delete_patterns=_stale(folder, present),
            )
            return str(url)

    def _check_owner(self, titles: Iterable[str]) -> None:
        """The commits are newest first."""
        pushed = next(filter(None, map(_COMMIT_TITLE.fullmatch, titles)), None)
        if pushed and any(str(run).startswith(pushed[1]) for run in self.ours or ()):
            return
        raise ConfigError(
            f"{self.name} has another model, so nothing was uploaded",
            "name another repository, or add --force to replace that model",
        )

    def _check_visibility(self, *, is_private: bool) -> None:
        if not (is_private or self.public):
            raise ConfigError(
                f"{self.name} exists and is public, so nothing was uploaded",
                "add --public to publish the model, or name another repository",
            )
        if is_private and self.public:
            raise ConfigError(
                f"{self.name} exists and is private, so nothing was uploaded",
                "omit --public, or make the repository public on the Hub",
            )

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with needs_extra("huggingface", "--push", ConfigError):
                yield
        except NodeError:
            raise
        except Exception as error:  # raised by several libraries and the network
            raise NodeError(
                f"cannot push to {self.name}: {explained(error)}",
                "it takes a name such as USER/MODEL, and a write token: `hf auth login` or HF_TOKEN",
            ) from error


def _stale(folder: Path, present: list[str]) -> list[str]:
    """Return patterns of a repository's earlier model. The upload keeps the files that it replaces."""
    patterns = ["model.safetensors.contributions.json"]
    if (folder / ABOUT).exists() or ABOUT in present:
        patterns += _EXPORTED
    if EXPERTS_INDEX in present:
        experts = [name.removesuffix(ABOUT) for name in present if name.endswith(f"/{ABOUT}")]
        names = (*_EXPORTED, "README.md")
        patterns += [EXPERTS_INDEX, *(glob.escape(e) + name for e in experts for name in names)]
    return patterns


def _forget_local_paths(folder: Path) -> None:
    for file in folder.rglob(ABOUT):
        about = read_json(file)
        about.pop("base_folder", None)
        file.write_text(json.dumps(about, indent=2) + "\n", "utf-8")
