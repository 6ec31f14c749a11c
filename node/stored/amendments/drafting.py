"""Turns an owner's request into an amendment, and stores the files that it names."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Literal

from murmura.node.errors import ConfigError
from murmura.node.modes import info_of
from murmura.node.stored.amendments.continuing import (
    CANNOT_CONTINUE,
    check_collective,
    check_end,
    check_furthest,
    check_gathered,
    check_informed,
    check_members_end,
    pipeline_hosts,
    training,
)
from murmura.node.stored.amendments.recut import capture_recut, check_recuttable, describe
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.amendments.text import stage_own_text
from murmura.node.stored.amendments.weights import Daemon, Rewind, capture, capture_any
from murmura.node.stored.history.participants import participants
from murmura.node.stored.run.membership import kept_addresses
from murmura.protocols.ids import PeerID
from murmura.protocols.member.allowlist import ALLOWED_MAX
from murmura.protocols.owner.amendments.amendment import (
    CONTINUE,
    STATED_CONTEXT,
    Access,
    Amendment,
    Phase,
)
from murmura.protocols.owner.amendments.chain import Chain
from murmura.protocols.owner.amendments.disks import Furthest
from murmura.protocols.owner.amendments.standing import Standing
from murmura.protocols.run import ExamplesSpec, HuggingFaceSpec, RunSpec
from murmura.protocols.run.traits import Feature
from murmura.protocols.shown import counted
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.state.start import parameters_file


@dataclass(frozen=True, slots=True)
class NewLength:
    amount: float
    unit: Literal["steps", "tokens", "passes"] = "steps"
    is_added: bool = False

    def steps_of(self, run: RunSpec) -> int:
        """Raises ConfigError."""
        steps = self.amount
        if self.unit != "steps":
            sequences, tokens = run.data.pass_size(run.model.context)
            if not tokens:
                raise ConfigError(
                    "the size of this run's data is unknown", "use `murmura amend --steps N`"
                )
            sequences *= self.amount
            sequences /= tokens if self.unit == "tokens" else 1
            steps = sequences / run.training.batch
        return math.ceil(steps) + self.is_added * run.training.steps


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """The options of `murmura amend`."""

    length: NewLength | None = None
    lr: float | None = None
    data: str = ""
    partial_data: bool = False
    context: int | None = None
    rewind: Rewind = None
    allow: tuple[PeerID, ...] = ()
    disallow: tuple[PeerID, ...] = ()
    allowlist: bool | None = None
    ban: tuple[PeerID, ...] = ()
    unban: tuple[PeerID, ...] = ()
    owner: PeerID | None = None
    recut: bool = False
    stages: int = 0
    force: bool = False

    @property
    def changes_training(self) -> bool:
        return bool(self.length or self.lr or self.data or self.recut)


@dataclass(frozen=True, slots=True, kw_only=True)
class Drafter:
    """Its methods raise NodeError and SchemaError.

    Args:
      daemon: None if the node is stopped.
      members: the peers that this node knows to take part.
      standings: this node's, and those of the members that it can reach.
      permit: lets this node hold the run; see `protocols.owner.amendments.hold`.
      furthest: what the members of a pipeline have stored.
      check_fits: raises ConfigError if this machine lacks the memory for a run.
    """

    store: Store
    chain: Chain
    daemon: Daemon | None
    me: PeerID
    members: frozenset[PeerID]
    say: Callable[[str], None]
    standings: tuple[Standing, ...] = ()
    permit: bytes = b""
    furthest: Furthest | None = None
    check_fits: Callable[[RunSpec], object] = lambda run: None

    def draft(self, request: Request) -> Amendment:
        phase = self._phase(request)
        closes = self._closes(phase, request)
        access = self._access(request, closes=closes)
        continues = False
        if phase is not None and request.recut:
            phase = self._recut(phase, request)
        elif phase is not None and self.chain.run.shares_steps:
            phase, continues = self._with_start(phase, request.rewind)
        lost = 0 if phase is None or continues else self._discard(phase.step or 0, request)
        amendment = Amendment(
            previous=self.chain.rank.digest,
            owner=request.owner or self.chain.owner,
            author=self.me,
            access=access,
            phase=phase,
        )
        if not (summary := "; ".join(self._changes(amendment, request))):
            raise ConfigError("the run has these settings already")
        if lost and request.rewind is None:
            summary += f"; {counted(lost, 'step')} discarded"
        return replace(amendment, summary=(CONTINUE * continues + summary)[:400])

    def _discard(self, step: int, request: Request) -> int:
        """Return how many trained steps a pipeline loses by restarting from this one, and say so."""
        if self.furthest is None or self._awaits_restart:
            return 0
        if request.rewind is None and not request.force:
            check_furthest(self.furthest, step)
        live = (one.step or 0 for one in training(self.chain.run, self.standings))
        reached = max(step, self.furthest.reached, *live)
        if reached > step:
            self.say(f"This discards {counted(reached - step, 'step')}, up to step {reached:,}.")
        return reached - step

    def _closes(self, phase: Phase | None, request: Request) -> bool:
        """Tell whether an invite to this private run would be enough to get new data."""
        chain = self.chain
        has_new_data = phase is not None and phase.data not in (None, chain.run.data)
        has_list = chain.access.allowlist is not None or chain.original.security.owner
        is_private = (self.store.folder / "key").exists()
        return has_new_data and is_private and not has_list and request.allowlist is None

    def _access(self, request: Request, *, closes: bool) -> Access:
        if self.me in (*request.ban, *request.disallow):
            raise ConfigError("a node cannot exclude itself")
        old = self.chain.access
        banned = {*old.banned, *request.ban} - {*request.unban, *request.allow}
        listed = old.allowlist
        has_guests = bool(self.chain.original.security.owner)
        if request.allowlist is False:
            listed = None
        elif closes:
            found = [
                p for p in participants(self.store.folder, self.chain.original) if p not in banned
            ]
            listed = (self.me, *found[: ALLOWED_MAX - 1 - len(request.allow)])
        elif listed is None and (
            request.allowlist or (has_guests and (request.allow or request.disallow))
        ):
            listed = (self.me, *self.members)
        if listed is not None:
            listed = tuple(sorted({*listed, *request.allow} - {*request.disallow}))
        elif request.disallow or set(request.allow) - set(old.banned):
            raise ConfigError(
                "this run has no allowlist, so anyone with the invite may join",
                "`murmura amend --allowlist` creates one with the current members",
            )
        return Access(allowlist=listed, banned=tuple(sorted(banned)))

    def _phase(self, request: Request) -> Phase | None:
        chain = self.chain
        run = self.chain.run
        if request.rewind is not None and not run.traits.has(Feature.REWIND):
            raise ConfigError(run.traits.refusal(run.mode, Feature.REWIND))
        old = chain.phase or Phase(steps=run.training.steps, lr=run.optimizer.lr)
        phase = replace(old, lr=request.lr or old.lr)
        if request.data:
            data, context = self._survey(run, request)
            if data != run.data or context != old.context:
                phase = replace(phase, data=data, context=context)
                run = replace(run, data=data)
        if request.length is not None:
            phase = replace(phase, steps=request.length.steps_of(run))
        if phase == old and request.rewind is None and not request.recut:
            return None
        replace(phase, step=0 if run.shares_steps else None, weights="").applied_to(chain.original)
        return phase

    def _recut(self, phase: Phase, request: Request) -> Phase:
        check_recuttable(self.chain.run)
        if self.daemon is None:
            raise ConfigError(
                "a recut needs the members' speeds and state", "start the nodes with `murmura run`"
            )
        if self.chain.phases != self.store.active().phases:
            raise ConfigError(
                "the previous amendment has not taken effect on this node", "try again in a moment"
            )
        check_members_end(self.chain.run, self.standings, phase.steps)
        if self.furthest is not None and not request.force:
            run = self.chain.run
            members = info_of(run.mode).last_members(self.store.folder)
            check_informed(run, self.standings, self.me, self.furthest, members)
        self.say("Training pauses while this node gathers the adapters and their optimizer state.")
        gathered, weights = capture_recut(self.store, self.daemon, self.permit, request.stages)
        for line in (*describe(gathered.cut, self.daemon), *gathered.warnings):
            self.say(line)
        fixes = phase.fixes_cut or (request.stages > 0 and self.chain.run.table.auto_recut)
        phase = replace(phase, cut=gathered.cut, fixes_cut=fixes)
        return self._starting_at(phase, gathered.step, weights)

    def _with_start(self, phase: Phase, rewind: Rewind) -> tuple[Phase, bool]:
        """Add the start for nodes without a state. Also tell whether the others keep theirs."""
        if rewind is not None:
            return self._starting_at(phase, *capture(self.store, self.daemon, rewind)), False
        phase = replace(phase, step=phase.step or 0)
        check_members_end(self.chain.run, self.standings, phase.steps)
        if info_of(self.chain.run.mode).stages(self.chain.run):
            return self._pipeline_start(phase)
        return self._collective_start(phase), True

    def _collective_start(self, phase: Phase) -> Phase:
        run = self.chain.run
        step, weights = (0, "") if self._awaits_restart else capture_any(self.store, self.daemon)
        if step > (phase.step or 0):
            phase = self._starting_at(phase, step, weights)
        step = phase.step or 0
        check_end(step, phase.steps)
        if step < run.first_step:
            raise ConfigError(
                "this node has no model of the run yet", "amend on a node that trains"
            )
        may_be_behind = step < run.training.steps and not self._awaits_restart
        if self.daemon is None and may_be_behind and kept_addresses(self.store.folder):
            raise ConfigError(
                f"this node stopped at step {step}, and other members may have continued",
                f"start it with `murmura run` first, or discard their work with `murmura amend --rewind {step}`",
            )
        check_collective(run, self.standings, self.me, step)
        return phase

    def _pipeline_start(self, phase: Phase) -> tuple[Phase, bool]:
        """A pipeline that continues keeps its start, the one step at which stages need no transfer."""
        run = self.chain.run
        have_restarted = (one for one in training(run, self.standings) if one.origin is not None)
        if self._awaits_restart and not any(have_restarted):
            return phase, False
        hosts = pipeline_hosts(run, self.standings)
        unable = [one.peer for one in hosts if not one.keeps_state]
        if not unable and any((one.step or 0) > run.first_step for one in hosts):
            return phase, True
        if self._awaits_restart:
            raise ConfigError(
                "the previous amendment has not taken effect on this node", "try again in a moment"
            )
        phase = self._starting_at(phase, *capture(self.store, self.daemon, None))
        check_gathered(run, self.standings, phase.step or 0)
        if unable:
            self.say(
                f"Member {unable[0].short} {CANNOT_CONTINUE}, so all stages restart from step"
                f" {phase.step} with a new optimizer state."
            )
        return phase, False

    @property
    def _awaits_restart(self) -> bool:
        """An earlier amendment discards this node's state, and has not taken effect here."""
        return self.chain.origin != self.store.active().origin

    def _starting_at(self, phase: Phase, step: int, weights: str) -> Phase:
        check_end(step, phase.steps)
        size = parameters_file(self.store.folder, weights).stat().st_size if weights else 0
        return replace(phase, step=step, weights=weights, weights_bytes=size)

    def _survey(self, run: RunSpec, request: Request) -> tuple[ExamplesSpec, int | None]:
        """Read the new data as the old was read. Returns it, and the context if not the original."""
        from murmura.node.stored.amendments.context import limits_for
        from murmura.swarm.inputs.data.corpus.summary import summary_of
        from murmura.swarm.inputs.data.corpus.survey import survey
        from murmura.swarm.inputs.data.examples.report import DatasetReport

        if run.has_own_data:
            raise ConfigError(
                "each member of this run trains on its own data, which no amendment can replace",
                "to change yours, edit the files or restart with `murmura run --data PATH`",
            )
        if not run.data.is_replaceable:
            raise ConfigError(
                f"the data of this run, of the kind {run.data.kind!r}, cannot be replaced"
            )
        model = run.model.require(HuggingFaceSpec) if run.model.has_tokenizer else None
        report = DatasetReport()
        old = run.data.require(ExamplesSpec)
        try:
            found = survey(
                replace(old, pattern=request.data),
                model,
                limits_for(self.chain, self.store.folder, request.context),
                report,
                held_out=old.held_out,
                keep_split=True,
                chat_template=old.chat is None or old.chat.template != "bare",
            )
            if report.omits_most and not request.partial_data:
                raise ConfigError(
                    f"most of the data would be left out ({report.first_omissions})",
                    "correct the data, or train on the rest with"
                    " `murmura amend --data PATH --partial-data`",
                )
            stage_own_text(self.store, found.data, request.data)
        except (DataError, OSError) as error:
            raise ConfigError(str(error)) from error
        for line in (*report.lines(), *summary_of(found)):
            self.say(line.replace("murmura new PATH --context", "murmura amend --context"))
        if not found.data.training_sequences or (
            run.validates and not len(found.corpus.validation)
        ):
            raise ConfigError(f"{request.data} has too little data for training and validation")
        if found.context > run.model.context and not request.context:
            self._accept_context(run, found.context)
        is_original = found.context == self.chain.original.model.context
        return replace(found.data, pattern=""), None if is_original else found.context

    def _accept_context(self, run: RunSpec, context: int) -> None:
        growth = f"the context grows from {run.model.context:,} to {context:,} tokens"
        try:
            self.check_fits(
                replace(run, model=replace(run.model.require(HuggingFaceSpec), context=context))
            )
        except ConfigError as error:
            hint = f"`murmura amend --data PATH --context {run.model.context}` cuts longer rows"
            raise ConfigError(f"{growth}, and {error.reason}", hint) from error
        self.say(f"To keep every row whole, {growth}. Members then need more memory.")

    def _changes(self, amendment: Amendment, request: Request) -> Iterator[str]:
        run = self.chain.run
        phase = amendment.phase
        if phase is not None:
            if request.rewind is not None:
                yield f"rewind to step {phase.step}"
            if request.recut and phase.cut is not None:
                yield f"recut to {' + '.join(map(str, phase.cut.layers))} layers"
            if phase.steps != run.training.steps:
                yield f"steps {run.training.steps} -> {phase.steps}"
            if phase.lr != run.optimizer.lr:
                yield f"learning rate {run.optimizer.lr:g} -> {phase.lr:g}"
            if phase.data is not None and phase.data != run.data:
                yield f"new data with {phase.data.training_tokens:,} tokens"
            if request.context:
                yield f"{STATED_CONTEXT} {request.context}"
        if amendment.owner != self.chain.owner:
            yield f"new owner {amendment.owner.short}"
        old, new = self.chain.access, amendment.access
        if new.allowlist != old.allowlist:
            yield "no allowlist" if new.allowlist is None else f"allowlist of {len(new.allowlist)}"
        yield from (f"ban {peer.short}" for peer in new.banned if peer not in old.banned)
        yield from (f"unban {peer.short}" for peer in old.banned if peer not in new.banned)
