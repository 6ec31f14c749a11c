"""The initial state of a part when a run starts from another run's checkpoint (`[start]`).

Tensors are named by parameter and moment, so a part can be assembled from other parts' files, such as
stages of a different split. Files missing on disk are fetched from members. No peer is trusted: the
run file has the hash of the file list, and the list has the hash of each file.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import torch
import trio
from safetensors import SafetensorError
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.models.state_calls import STATE_SERVICE
from murmura.protocols.run import StartSpec, start_digest
from murmura.swarm.runtime.calls import Answer, Caller, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.module import SECOND_MOMENT, STEP
from murmura.swarm.runtime.state.checkpoint import Checkpoint, CheckpointRefusedError, delete
from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint, write_checkpoint
from murmura.swarm.runtime.state.checksums import keep_if_intact
from murmura.swarm.runtime.state.part import Part, PartFacts
from murmura.swarm.runtime.state.portable import read_state
from murmura.swarm.runtime.state.rpcs import START
from murmura.swarm.runtime.state.start import (
    FETCHED,
    Files,
    StartMissingError,
    checkpoints_for,
    files_of,
    listed,
    parameters_file,
    whole_here,
)
from murmura.swarm.runtime.state.start_calls import FILES_MAX, StartFile, StartReply
from murmura.swarm.runtime.state.tensor_file import TensorReader
from murmura.swarm.runtime.state.transfer import Fetch, FetchError, Snapshots

log = logging.getLogger(__name__)

PREFIX: Final = "start/"
"""Prefix of the checkpoint's part names in the `state` service."""
_WITHHELD: Final = (
    "; this node withholds its own files of that run, which is restricted: to share them, add this"
    " run's file with `murmura run --run FILE --join INVITE`"
)
_AGAIN_S: Final = 1.0
_SNAPSHOTS_MAX: Final = 3
_FAULTY_MAX: Final = 3
_GROUPS_MAX: Final = 4096
"""Each group costs hashing a few kilobytes. Enough to leave out one peer of 1,000, or three of 20."""
_CLAIMED_MAX: Final = 1024
"""Maximum files in a claimed list, to bound hashing time, unless this run's own list is longer."""
_SHARE_MAX: Final = 4
_SPARE_BYTES: Final = 64 << 20
"""Added to a multiple of a part's fair share to cap the file size a Byzantine peer can make us fetch."""


class StartMisfitError(ValueError):
    """The checkpoint is the specified one, but lacks what this run's model needs."""


class InitialState:
    """A run's starting checkpoint on one node.

    Args:
      folder: The new run's directory.
      parts: Number of parts the model is split into, which bounds the file size.
      may_reuse: See `RunContext`.
    """

    def __init__(
        self,
        start: StartSpec,
        folder: Path,
        caller: Caller,
        codec: ComputeThread,
        *,
        parts: int,
        may_reuse: Callable[[Path], bool] = lambda folder: True,
    ) -> None:
        self.problem = ""
        """Why a part of this run has no state yet."""
        self.members: Callable[[], Sequence[PeerID]] = tuple
        """Returns the peers to fetch missing files from. Set by the peer."""
        self.syncing: Callable[[str], None] = lambda reason: None
        """Called with the reason for waiting."""
        self.snapshots = Snapshots(
            self._part, codec, codec, asked_max=_SNAPSHOTS_MAX, folder=folder
        )
        self._parts = parts
        self._may_reuse = may_reuse
        self._is_withheld = False
        self._start = start
        self._folder = folder
        self._caller = caller
        self._codec = codec
        self._here: list[Checkpoint] | None = None
        self._files: Files | None = None
        """The file list, once its hash is verified."""
        self._steps: dict[str, int] = {}
        """Steps completed by each file that was read: the run's count or its own."""
        self._false: set[PeerID] = set()
        """Members that made false claims or sent wrong data. They are not fetched from again."""

    async def tensors(
        self, specs: Mapping[str, TensorSpec], *, part: str | None = None
    ) -> Mapping[str, Tensor]:
        """Return a part's state from disk or from peers, waiting until it is available.

        After an amendment, a run starts from its own parameters and step. Only a recut also
        brings the optimizer state.

        Args:
          part: The single file to read. With None, uniquely named tensors may span several files.
        Raises:
          StartMisfitError: The checkpoint can never provide the state.
        """
        if self._start.run == self._folder.name:
            path = parameters_file(self._folder, self._start.sha256)
            while not await trio.to_thread.run_sync(keep_if_intact, path, self._start.sha256):
                self.syncing("fetching the parameters of the last amendment")
                await trio.sleep(_AGAIN_S)
            return await trio.to_thread.run_sync(_amended, self._start, path, specs)
        while True:
            try:
                return await self._from_disk(specs, part)
            except StartMissingError as error:
                missing = str(error)
            if not self.problem:
                self._wait_because(missing)
            replies = await self._ask_members()
            for peer, reply in replies.items():
                await self._fetch_from(peer, reply, specs, part)
            if self._is_missing(specs, part):
                self._wait_because(f"{missing}, {self._nobody_gave_it(replies)}")
                await trio.sleep(_AGAIN_S)

    # --- from the disk ---

    async def _scanned(self) -> list[Checkpoint]:
        if self._here is None:
            self._here = await trio.to_thread.run_sync(self._scan)
            with suppress(StartMissingError):
                self._files = files_of(whole_here(self._start, self._here))
        return self._here

    def _scan(self) -> list[Checkpoint]:
        found = checkpoints_for(self._start, self._folder)
        if self._may_reuse(self._folder.parent / self._start.run):
            return found
        fetched = [each for each in found if each.folder.is_relative_to(self._folder)]
        self._is_withheld = fetched != found
        return fetched

    async def _from_disk(
        self, specs: Mapping[str, TensorSpec], part: str | None = None
    ) -> Mapping[str, Tensor]:
        """Load the part's tensors from local files. Raises StartMissingError, StartMisfitError."""
        here = await self._scanned()
        if self._files is None:
            self._files = files_of(whole_here(self._start, here))
        chosen = listed(self._files, here)
        missing = sorted(self._files.keys() - chosen.keys())
        wanted = [c for name, c in chosen.items() if part in (None, name) and _overlap(c, specs)]
        covered = {t.name for c in wanted for t in c.manifest.tensors}
        if missing and not specs.keys() <= covered:
            raise StartMissingError(
                f"{', '.join(missing)} of run {self._start.run[:8]} at step {self._start.step} is not here"
            )
        check_atoms(specs, wanted)
        tensors: dict[str, Tensor] = {}
        for checkpoint in wanted:
            try:
                loaded = await trio.to_thread.run_sync(load_checkpoint, checkpoint, None)
            except CheckpointRefusedError as error:
                here.remove(checkpoint)
                log.error("checkpoint refused: path=%s reason=%s", checkpoint.file, error)
                raise StartMissingError(str(error)) from error
            tensors |= {name: loaded[name] for name in specs.keys() & loaded.keys()}
        self.problem = ""
        log.info(
            "starting from a checkpoint: run=%s step=%d", self._start.run[:8], self._start.step
        )
        return tensors

    def _wait_because(self, problem: str) -> None:
        problem += _WITHHELD * self._is_withheld
        if problem != self.problem:
            log.warning("waiting for the run's initial checkpoint: %s", problem)
        self.problem = problem
        self.syncing(f"waiting for the run's initial checkpoint: {problem}")

    def _nobody_gave_it(self, replies: Collection[PeerID]) -> str:
        asked = self.members()
        if not asked:
            return "and there is no other member to fetch it from"
        silent = len(asked) - len(replies)
        false = len(self._false.intersection(asked))
        told = [f"{silent} of them did not answer"] * bool(silent)
        told += [f"{false} of them sent invalid data"] * bool(false)
        but = f" ({', '.join(told)})" if told else ""
        return f"and none of {len(asked)} other members gave it{but}"

    def _is_missing(self, specs: Mapping[str, TensorSpec], part: str | None) -> bool:
        if self._files is None:
            return True
        chosen = listed(self._files, self._here or ())
        here = [c for name, c in chosen.items() if part in (None, name)]
        return not specs.keys() <= {t.name for c in here for t in c.manifest.tensors}

    # --- from peers ---

    async def _ask_members(self) -> dict[PeerID, StartReply]:
        """Query all members in parallel, and look for the right file list among their files and ours."""
        members = list(self.members())
        replies = await START.ask_all(self._caller, members, None)
        if self._files is None:
            claims = [
                {f.part: f.sha256 for f in reply.files}
                for reply in replies.values()
                if len(reply.files) <= max(_CLAIMED_MAX, 2 * self._parts)
            ]
            own = files_of(await self._scanned())
            # In a thread: a few Byzantine peers with a thousand files each make this take seconds.
            self._files = await trio.to_thread.run_sync(find_list, self._start, own, claims)
        return {peer: replies[peer] for peer in members if peer in replies}

    async def _fetch_from(
        self, peer: PeerID, reply: StartReply, specs: Mapping[str, TensorSpec], part: str | None
    ) -> None:
        """Fetch from one member the files that we still need and it has."""
        if self._files is None:
            return
        here = await self._scanned()
        for file in reply.files:
            chosen = listed(self._files, here)
            wanted = file.part not in chosen and self._files.get(file.part) == file.sha256
            wanted = wanted and part in (None, file.part)
            if peer in self._false:
                return
            if wanted and any(t.name in specs and t.name != STEP for t in file.tensors):
                checkpoint = await self._fetch(peer, file, specs)
                if checkpoint is not None:
                    here.append(checkpoint)

    async def _fetch(
        self, peer: PeerID, file: StartFile, specs: Mapping[str, TensorSpec]
    ) -> Checkpoint | None:
        """Fetch one file from a member, and keep it if its hash matches the list."""
        expected = {tensor.name: tensor.spec for tensor in file.tensors}
        fair = sum(spec.byte_count for spec in specs.values()) * self._parts
        if sum(s.byte_count for s in expected.values()) > _SHARE_MAX * fair + _SPARE_BYTES:
            self._blame(peer, "names a checkpoint that is far larger than the model")
            return None
        # Accept any version, since experts count their own steps. The hash identifies the file.
        fetch = Fetch(
            self._caller,
            self._codec,
            expected,
            part=PREFIX + file.part,
            version=None,
            folder=self._folder,
        )
        faults_before = self._faults_of(peer)
        try:
            state = await fetch.run([peer])
            checkpoint = await trio.to_thread.run_sync(self._write, file, state.tensors)
        except (FetchError, OSError) as error:
            log.warning("checkpoint not fetched: part=%s peer=%s reason=%s", file.part, peer, error)
            if isinstance(error.__cause__, RemoteProtocolError):
                self._blame(peer, "sent tensors that differ from those it listed")
            elif self._faults_of(peer) > faults_before:
                self._false.add(peer)
            return None
        if checkpoint.manifest.sha256 == file.sha256:
            return checkpoint
        await trio.to_thread.run_sync(delete, checkpoint)
        self._blame(peer, "sent a checkpoint that does not match its stated hash")
        return None

    def _write(self, file: StartFile, tensors: Mapping[str, Tensor]) -> Checkpoint:
        """Recreate the original file from its tensors (serialization is deterministic). Runs in a thread."""
        return write_checkpoint(
            self._folder / FETCHED,
            RunID.from_text(self._start.run),
            file.part,
            self._start.step,
            tensors,
            PartFacts(epoch=file.epoch),
            now_unix_s=file.written_unix_s,
        )

    def _faults_of(self, peer: PeerID) -> int:
        return self._caller.guard.faults().get(peer, 0)

    def _blame(self, peer: PeerID, reason: str) -> None:
        self._false.add(peer)
        self._caller.guard.fault(peer, RemoteProtocolError(reason, peer))

    # --- serving peers ---

    def is_asked(self, message: Any) -> bool:
        """Tell whether a call of the `state` service is for a file of the checkpoint."""
        part = message.get("part") if isinstance(message, dict) else None
        return isinstance(part, str) and part.startswith(PREFIX)

    def beside(self, wire: Mapping[str, Endpoint]) -> Mapping[str, Endpoint]:
        """Add the `start` service to a mode's services, and the checkpoint's files to its `state`."""
        state = wire[STATE_SERVICE]

        async def answer_state(incoming: Incoming) -> Answer:
            ours = self.is_asked(incoming.message)
            return await (self.snapshots.answer if ours else state.answer)(incoming)

        return {
            **wire,
            STATE_SERVICE: Endpoint(answer_state, state.limits_for),
            **START.serve(self.answer),
        }

    @START.handler
    async def answer(self, incoming: Incoming, request: None) -> StartReply:
        """Handle a `start` call by listing the local files."""
        here = await self._scanned()
        chosen = (
            {c.manifest.part: c for c in reversed(here)}
            if self._files is None
            else listed(self._files, here)
        )
        files = [
            StartFile(m.part, m.epoch, m.sha256, m.written_unix_s, tuple(m.tensors))
            for m in (c.manifest for c in chosen.values())
        ]
        return StartReply(tuple(files[:FILES_MAX]))

    def _part(self, name: str) -> Part | None:
        """Offer a local file as a part. The codec thread reads and verifies it."""
        chosen = listed(self._files or files_of(self._here or ()), self._here or ())
        checkpoint = chosen.get(name.removeprefix(PREFIX))
        if checkpoint is None:
            return None

        def snapshot() -> tuple[int, Mapping[str, Tensor]]:
            tensors = load_checkpoint(checkpoint, None)
            steps = int(tensors[STEP]) if STEP in tensors else self._start.step
            self._steps[name] = steps
            return steps, tensors

        return Part(name, self._steps.get(name, self._start.step), snapshot, lambda tensors: None)


def _amended(start: StartSpec, path: Path, specs: Mapping[str, TensorSpec]) -> dict[str, Tensor]:
    """Read a part's state from the file that an amendment names. Raises StartMisfitError."""
    try:
        tensors = read_state(TensorReader(path), specs)
    except (OSError, SafetensorError, ValueError) as error:
        raise StartMisfitError(f"the amendment's parameters cannot be read: {error}") from error
    return tensors | {STEP: torch.tensor(start.step)}


def _overlap(checkpoint: Checkpoint, specs: Mapping[str, TensorSpec]) -> bool:
    return any(t.name in specs and t.name != STEP for t in checkpoint.manifest.tensors)


def find_list(start: StartSpec, own: Files, claims: Sequence[Files]) -> Files | None:
    """Return the file list with the right hash, built from our files and peers' claims, or None.

    Tries all claims, each alone, and all but a few, which tolerates one Byzantine peer (two or three in
    a small swarm). Also tries without our files, which differ if each peer has its own model.
    """
    groups: Iterator[Sequence[Files]] = ([claim] for claim in claims)
    for count in range(min(len(claims), _FAULTY_MAX) + 1):
        groups = itertools.chain(groups, itertools.combinations(claims, len(claims) - count))
    for group in itertools.islice(groups, _GROUPS_MAX):
        merged = {part: sha256 for claim in group for part, sha256 in claim.items()}
        for files in (merged | own, merged):
            if start_digest(files) == start.sha256:
                return files
    return None


def check_atoms(specs: Mapping[str, TensorSpec], checkpoints: Iterable[Checkpoint]) -> None:
    """Check that the files have the tensors that a part needs. Raises StartMisfitError."""
    found = {t.name: t.spec for c in checkpoints for t in c.manifest.tensors}
    for name in sorted(specs):
        spec = specs[name]
        has = found.get(name)
        if has is None:
            raise StartMisfitError(
                f"the checkpoint has no {name!r}: the models or optimizers differ"
            )
        if has != spec:
            raise StartMisfitError(
                f"{name!r} is {has.dtype} of shape {list(has.shape)} in the checkpoint, and {spec.dtype} of shape"
                f" {list(spec.shape)} in this run"
            )


def check_whole(specs: Mapping[str, TensorSpec], checkpoints: Iterable[Checkpoint]) -> None:
    """Check that the files have exactly the tensors of the whole model. Raises StartMisfitError.

    They may be compact (`HostedModule.state`). A node finds out if it needs a moment that they lack.
    """
    here = list(checkpoints)
    stored = {t.name for c in here for t in c.manifest.tensors}
    omitted = {name for name in specs.keys() - stored if name.startswith(f"{SECOND_MOMENT}/")}
    check_atoms({name: specs[name] for name in specs.keys() - omitted}, here)
    over = sorted(stored - specs.keys())
    if over:
        raise StartMisfitError(f"this run's model has no {over[0]!r}, which the checkpoint has")
