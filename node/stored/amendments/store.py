"""Amendments in a run's directory, and the change from one phase to the next.

amendments/chain.msgpack    the newest chain
amendments/active.msgpack   the chain whose phase the checkpoints belong to
amendments/next.msgpack     a phase that is ready; the next start enters it
amendments/access.msgpack   the bans and the allowlist of a team's previous run
amendments/HASH.*           the parameters and the text of a phase
earlier/N-DIGEST/           the checkpoints that a restart has replaced
"""

from __future__ import annotations

import logging
import shutil
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Final

import msgpack

from murmura.node.errors import ConfigError, file_error
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.identity import verify_signature
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.modes import info_of
from murmura.node.stored.run.disk import EARLIER
from murmura.node.stored.run_file.file_places import OWN_TEXT, TEXT
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.owner.amendments.chain import Chain, Links
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import Range, SchemaError, decode, encode
from murmura.swarm.runtime.state.best_files import (
    BEST,
    HISTORY,
    WHOLE_MODEL,
    read_history,
    scan_best,
    write_history,
)
from murmura.swarm.runtime.state.checkpoint import FOLDER
from murmura.swarm.runtime.state.copy_files import COPIES
from murmura.swarm.runtime.state.start import AMENDMENTS

log = logging.getLogger(__name__)

_CHAIN: Final = "chain.msgpack"
_ACTIVE: Final = "active.msgpack"
_NEXT: Final = "next.msgpack"
_ACCESS: Final = "access.msgpack"
_EARLIER_KEPT: Final = 2


@dataclass(frozen=True, slots=True)
class _Inherited:
    access: Access
    version: Annotated[int, Range(1, 1)] = 1


def inherit_access(folder: Path, access: Access) -> None:
    """Store who may take part in a run before its first amendment. Raises NodeError."""
    make_private_dir(folder / AMENDMENTS)
    write_atomically(
        folder / AMENDMENTS / _ACCESS, bytes(msgpack.packb(encode(_Inherited(access))))
    )


class Store:
    """All methods block, and raise NodeError.

    Args:
      folder: the run's directory.
      original: the run without amendments.
    """

    def __init__(self, folder: Path, original: RunSpec) -> None:
        self.folder = folder
        self.files = folder / AMENDMENTS
        self._empty = Chain(original, inherited=self._inherited())

    def active(self) -> Chain:
        return self._read(_ACTIVE)

    def newest(self) -> Chain:
        return max(self._read(_CHAIN), self.active(), key=lambda chain: chain.rank)

    def keep(self, chain: Chain) -> None:
        self._write(_CHAIN, chain)

    def schedule(self, chain: Chain) -> None:
        """Let the next start enter this chain's phase."""
        self._write(_NEXT, chain)

    def staged_text(self, sha256: str, *, own: bool) -> Path:
        """Return where a phase's text is staged. `own`: it is built from this machine's files."""
        return self.files / f"{sha256}.{OWN_TEXT if own else TEXT}"

    def checkpoint_folders(self) -> dict[str, Path]:
        """Return the checkpoint directories by phase, the newest first."""
        earlier = sorted((self.folder / EARLIER).glob("*"), reverse=True)
        current = {_name_of(self.active()): self.folder / FOLDER}
        return current | {path.name: path / FOLDER for path in earlier}

    def run_in(self, phase: str) -> RunSpec:
        """Return the run with the stages that it had in a phase of `checkpoint_folders`."""
        active = self.active()
        lengths = (0, *(entry.number for entry in active.phases)) if active.cut else ()
        chains = (Chain(active.original, active.entries[:length]) for length in lengths)
        return next((chain for chain in chains if _name_of(chain) == phase), active).run

    def enter_scheduled(self) -> None:
        """Call it before training starts. After a crash at any point, calling it again completes it."""
        if not (self.files / _NEXT).exists():
            return
        old, new = self.active(), self._read(_NEXT)
        try:
            self._archive(old, new)
            self._replace_text(new.run)
            (self.files / _NEXT).replace(self.files / _ACTIVE)
            self._prune()
        except OSError as error:
            raise file_error(error, f"cannot apply an amendment in {self.folder}") from error
        log.info("amendment applied: number=%d", new.phases[-1].number)

    def _archive(self, old: Chain, new: Chain) -> None:
        """Move away what the new phase must not resume from. The best model stays if it is comparable."""
        run = new.run
        checkpoints = self.folder / FOLDER
        archive = self.folder / EARLIER / _name_of(old)
        same_data = (run.data, run.model) == (old.run.data, old.run.model)
        until = new.shared_until(old) if same_data else None
        best = [
            item
            for folder in (checkpoints, checkpoints / COPIES)
            for item in scan_best(folder, run.run_id, copies=False)[0].items()
        ]
        stale = [c for part, c in best if until is None or part.validation.step > until]
        if new.cut != old.cut:  # the amendment's file has the best model in one piece
            stale += [c for part, c in best if part.name != WHOLE_MODEL]
        moved = [file for c in stale for file in (c.file, c.manifest_file)]
        if new.origin != old.origin:
            moved += [path for path in checkpoints.glob("*") if path.name not in (BEST, HISTORY)]
            moved += [p for name in info_of(run.mode).history_files for p in self.folder.glob(name)]
        for path in filter(Path.exists, moved):
            target = archive / path.relative_to(self.folder)
            target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.rmtree(target, ignore_errors=True)
            path.replace(target)
        history = read_history(checkpoints).until(-1 if until is None else until)
        write_history(checkpoints, replace(history, diverged_at=None))

    def _replace_text(self, run: RunSpec) -> None:
        if (shared := run.data.shared_file) is None:
            return
        for name, other in ((TEXT, OWN_TEXT), (OWN_TEXT, TEXT)):
            staged = self.staged_text(shared.sha256, own=name == OWN_TEXT)
            if staged.exists():
                (self.folder / other).unlink(missing_ok=True)
                staged.replace(self.folder / name)

    def _prune(self) -> None:
        for path in sorted((self.folder / EARLIER).glob("*"))[:-_EARLIER_KEPT]:
            shutil.rmtree(path)
        entries = (*self.active().phases[-_EARLIER_KEPT:], *self.newest().phases[-1:])
        phases = [entry.amendment.phase for entry in entries if entry.amendment.phase]
        needed = {p.weights for p in phases} | {p.data.sha256 for p in phases if p.data}
        for path in self.files.iterdir():
            if path.is_file() and path.suffix != ".msgpack" and path.name[:64] not in needed:
                path.unlink()

    def _inherited(self) -> Access:
        path = self.files / _ACCESS
        try:
            return decode(_Inherited, unpack_untrusted(path.read_bytes())).access
        except FileNotFoundError:
            return Access()
        except (OSError, RemoteProtocolError, SchemaError) as error:
            raise ConfigError(f"the team's bans in {path} cannot be read: {error}") from error

    def _read(self, name: str) -> Chain:
        path = self.files / name
        try:
            links = decode(Links, unpack_untrusted(path.read_bytes()))
            return self._empty.verified_untrusted(links, verify_signature)
        except FileNotFoundError:
            return self._empty
        except (OSError, RemoteProtocolError, SchemaError) as error:
            # Continuing without it could admit banned peers, or mix the checkpoints of two phases.
            raise ConfigError(
                f"the run's amendments in {path} cannot be read: {error}",
                "delete this file, and the node fetches them from other members",
            ) from error

    def _write(self, name: str, chain: Chain) -> None:
        make_private_dir(self.files)
        write_atomically(self.files / name, bytes(msgpack.packb(encode(chain.links))))


def _name_of(chain: Chain) -> str:
    return f"{chain.rank.phases:04d}-{chain.rank.phase_digest.hex()[:16]}"
