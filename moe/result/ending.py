"""Fixes the final model with the other members, and keeps a copy: the shell of `agreement`."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Literal

import trio

from murmura.moe.calls.members import Members
from murmura.moe.result.final_parts import FinalParts, Parameters
from murmura.moe.result.gathering import LiveExperts, mean_trunk
from murmura.moe.result.result_store import ResultStore, hash_of
from murmura.moe.trunk.training import TrunkTraining
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.result.agreement import Agreement
from murmura.protocols.moe.result.messages import FinalModel, FinalName, FinalWanted
from murmura.protocols.moe.uid import ExpertUID
from murmura.swarm.mode import ExportRefusedError
from murmura.swarm.results.export.stored_model import parameters_of
from murmura.swarm.runtime.tensors.wire import check_finite_untrusted

log = logging.getLogger(__name__)

_TURN_S: Final = 30.0
_GATHERED_BYTES_PER_S: Final = 10e6
_AGAIN_S: Final = 3.0
_FETCHES_MAX: Final = 20
"""Outlasts the report of a member that has failed, so that only a false one reaches it."""
_ROOM_S: Final = 15.0
_SPREAD_S: Final = 10.0
"""How long a node waits for the members to name its final model too, before it has finished."""


class Ending:
    """One node's final model. A part is an expert, or None for the trunk."""

    def __init__(
        self, live: LiveExperts, training: TrunkTraining, members: Members, store: ResultStore
    ) -> None:
        context = self._context = live.context
        self._training = training
        self._live = live
        self._members = members
        self._store = store
        self._uids = live.placing.core.uids
        self.parts = FinalParts(context, live.resources, store)
        byte_count = self.parts.trunk_bytes + len(self._uids) * self.parts.expert_bytes
        self.agreement = Agreement(
            context.me,
            steps=context.run.training.steps,
            turn_s=_TURN_S + byte_count / _GATHERED_BYTES_PER_S,
        )
        self.model: FinalModel | None = None
        self.name: FinalName | None = None
        self.hashes: dict[ExpertUID | None, bytes] = {}
        self.is_disputed = False
        """See `FinalNote`."""
        self.is_restored = False
        """The run had finished before this node started."""
        self.is_settled = False
        """The members know the model, and this node has stored all of it, or lacks the room."""
        self.unavailable: list[ExpertUID | None] = []
        """The parts that no member supplied at the last attempt."""
        self._taken_s = -math.inf
        self._copy_at_s = -math.inf
        self._lacks_room = False
        self._failed_fetches = 0

    async def restore(self, remembered: FinalModel | None) -> None:
        """`remembered` is from before a restart of the mode, and may not have been written."""
        model = remembered
        if self._context.checkpoints.enabled:
            note = await trio.to_thread.run_sync(self._store.read_note)
            if note is not None and remembered in (None, note.model):
                model = note.model
                self.is_disputed = note.is_disputed
        if model is not None:
            await self._take(model)
            self.is_restored = True
            self.is_settled = self.is_whole
            self._taken_s = -math.inf

    async def run(self, may_seal: Callable[[], bool]) -> None:
        while True:
            await self._members.wait_for_news()
            if self.name in self.agreement.given_up:
                await self._adopt(None)
            decision = self._decide(can_seal=may_seal() and self._members.has_asked_all)
            if decision is not None:
                model = await (self._seal() if decision == "seal" else self._fetch(decision))
                if model is None:
                    await trio.sleep(_AGAIN_S)
                else:
                    await self._adopt(model)
            if self.model is not None:
                await self._complete()

    @property
    def is_whole(self) -> bool:
        return bool(self.hashes) and self.parts.stored.issuperset(self.hashes.values())

    @property
    def is_copying(self) -> bool:
        """Whether this node still needs the members, which have a final model to give."""
        is_offered = bool(self.agreement.held(self._members.reports))
        return is_offered and not (self.is_settled or self.unavailable)

    @property
    def holders(self) -> list[PeerID]:
        """The members that name the same model, those with most of it first."""
        reports = self._members.reports
        peers = [peer for peer, r in reports.items() if r.final and r.final == self.name]
        return sorted(peers, key=lambda peer: -reports[peer].stored)

    async def load(self, part: ExpertUID | None) -> Parameters | None:
        """Return a part's final parameters, if any member has them. Raises ExportRefusedError."""
        if part not in self.hashes:
            return None
        found = await self.parts.load(self.hashes[part], self.holders, partial(self._in_use, part))
        if found is not None:
            try:
                await trio.to_thread.run_sync(self._check_untrusted, part, found)
            except RemoteProtocolError as error:
                raise ExportRefusedError(f"the members' final model is invalid: {error}") from error
        return found

    # --- choosing the model ---

    def _decide(self, *, can_seal: bool) -> FinalName | Literal["seal"] | None:
        own = self._members.own()
        reports = self._members.reports
        now_s = trio.current_time()
        refused = set(filter(self._training.refuses, reports))
        return self.agreement.decide(now_s, own, reports, can_seal=can_seal, refused=refused)

    async def _seal(self) -> FinalModel | None:
        keeps = await self.parts.has_room(len(self._uids))
        hashes = []
        versions = []
        try:
            for uid in self._uids:
                version, parameters = await self._live.parameters(uid)
                versions.append(version)
                hashes.append(await trio.to_thread.run_sync(hash_of, parameters))
                if keeps:
                    await self.parts.write(hashes[-1], parameters)
            trunks, mean = await self._mean_trunk()
        except ExportRefusedError as error:
            log.info("the final model is not gathered yet: %s", error)
            return None
        trunk = await trio.to_thread.run_sync(hash_of, mean)
        await self.parts.hold(trunk, mean)
        if self._decide(can_seal=True) != "seal":  # another member was faster
            return None
        return FinalModel(trunk, tuple(hashes), tuple(versions), trunks)

    async def _fetch(self, name: FinalName) -> FinalModel | None:
        for peer in [peer for peer, r in self._members.reports.items() if r.final == name]:
            model = await self._members.ask(peer, FinalWanted(), FinalModel)
            sizes = {len(model.experts), len(model.versions)} if model else set()
            if model and model.name == name and sizes == {len(self._uids)}:
                self._failed_fetches = 0
                return model
        self._failed_fetches += 1
        if self._failed_fetches >= _FETCHES_MAX:
            self._failed_fetches = 0
            self.agreement.given_up.add(name)
        return None

    async def _adopt(self, model: FinalModel | None) -> None:
        self.is_disputed = model is not None and self._live.placing.accusing.has_open_dispute
        if self._context.checkpoints.enabled:
            unix_s = self._context.unix_s()
            write = partial(self._store.write_model, model, unix_s, is_disputed=self.is_disputed)
            await self._context.checkpoints.store("the list of the final model's parts", write)
        await self._take(model)
        log.info("the final model is %s", "fixed" if model else "given up")
        self._members.note_news()

    async def _take(self, model: FinalModel | None) -> None:
        hashes = (model.trunk, *model.experts) if model else ()
        await self.parts.scan(hashes)
        self.model = model
        self.name = model.name if model else None
        self.hashes = dict(zip((None, *self._uids), hashes, strict=False))
        self.is_settled = self.is_restored = self.agreement.is_forced = False
        self.unavailable = []
        self._taken_s = trio.current_time()
        self._copy_at_s = -math.inf
        versions = model.versions if model else ()
        self._live.fix(dict(zip(self._uids, versions, strict=False)))

    # --- keeping a copy ---

    async def _complete(self) -> None:
        now_s = trio.current_time()
        if now_s >= self._copy_at_s and not self.is_whole:
            await self._copy()
        has_spread = len(self.holders) == len(self._members.reports)
        is_due = has_spread or now_s >= self._taken_s + _SPREAD_S
        if is_due and (self.is_whole or self._lacks_room) and not self.is_settled:
            if self.is_whole:
                await trio.to_thread.run_sync(self._store.keep_only, set(self.hashes.values()))
            self.is_settled = True
            self._members.note_news()

    async def _copy(self) -> None:
        """Without room for all, keep the trunk: experts remain with their hosts and keepers."""
        wanted = [part for part, of in self.hashes.items() if of not in self.parts.stored]
        self._lacks_room = not await self.parts.has_room(len(wanted))
        if self._lacks_room:
            wanted = [None] if None in wanted and await self.parts.has_room(0) else []
        try:
            for part in wanted:
                live = partial(self._in_use, part)
                is_here = part in self._live.placing.core.own
                if not (is_here and await self.parts.copy_live(self.hashes[part], live)):
                    await self.parts.copy(self.hashes[part], self.holders, live)
        except OSError as error:
            log.info("no copy of the final model is stored: %s", error.strerror)
            self._lacks_room = True
            wanted = []
        self.unavailable = [part for part in wanted if self.hashes[part] not in self.parts.stored]
        self._copy_at_s = trio.current_time() + (_ROOM_S if self._lacks_room else _AGAIN_S)

    async def _in_use(self, part: ExpertUID | None) -> Parameters | None:
        with suppress(ExportRefusedError):
            if part is not None:
                return parameters_of(await self._live.final_state(part))
            if self._training.finished:  # until then, its thread may wait for experts
                return (await self._mean_trunk())[1]
        return None

    async def _mean_trunk(self) -> tuple[int, Parameters]:
        if self._training.gossip is None or self._training.models is None:
            raise ExportRefusedError("this node has stopped training")
        return await mean_trunk(self._training.gossip, self._training.models)

    def _check_untrusted(self, part: ExpertUID | None, parameters: Parameters) -> None:
        if part is not None:
            self._live.check_untrusted(parameters)
        for name, tensor in parameters.items():
            check_finite_untrusted(tensor, name)
