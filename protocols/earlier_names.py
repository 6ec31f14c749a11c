"""Import aliases for the names of earlier releases.

`node`, `swarm`, `moe` and `protocols` used to be top-level packages, and some modules, classes and
functions have moved. An alias is the same object as its target, so classes and registries exist only
once. `murmura._import_hook` decides whether a top-level name is ours at all. Nothing in the project
itself uses an earlier name.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import operator
import pkgutil
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any, Final, TypeVar, cast

ClassT = TypeVar("ClassT", bound=type)
_PREFIX: Final = "murmura."

MOVED: Final = {
    "moe.accusing": "moe.checks.accusing",
    "moe.architecture": "moe.trunk.architecture",
    "moe.bridge": "moe.calls.bridge",
    "moe.capacity": "moe.placement.capacity",
    "moe.competition": "moe.trunk.competition",
    "moe.defaults": "moe.planning.defaults",
    "moe.disk": "moe.storage.disk",
    "moe.ending": "moe.result.ending",
    "moe.errors": "moe.calls.errors",
    "moe.export": "moe.result.export",
    "moe.exporting": "moe.result.exporting",
    "moe.final_parts": "moe.result.final_parts",
    "moe.forecast": "moe.planning.forecast",
    "moe.gate": "moe.trunk.gate",
    "moe.gathering": "moe.result.gathering",
    "moe.info": "moe.planning.info",
    "moe.kept_passes": "moe.calls.kept_passes",
    "moe.layer": "moe.trunk.layer",
    "moe.layer_calls": "moe.calls.layer_calls",
    "moe.layer_client": "moe.trunk.layer_client",
    "moe.layer_host": "moe.calls.layer_host",
    "moe.layer_samples": "moe.calls.layer_samples",
    "moe.layer_trainer": "moe.trunk.layer_trainer",
    "moe.leaving": "moe.result.leaving",
    "moe.load": "moe.planning.timing",
    "moe.losses": "moe.storage.losses",
    "moe.measure": "moe.trunk.measure",
    "moe.members": "moe.calls.members",
    "moe.missing": "moe.result.missing",
    "moe.model": "moe.trunk.model",
    "moe.network": "moe.calls.network",
    "moe.outcome": "moe.result.outcome",
    "moe.peer": "moe.calls.peer",
    "moe.placing": "moe.placement.placing",
    "moe.probes": "moe.checks.probes",
    "moe.recompute": "moe.checks.recompute",
    "moe.released": "moe.storage.released",
    "moe.replicating": "moe.placement.replicating",
    "moe.result_store": "moe.result.result_store",
    "moe.rpcs": "moe.calls.rpcs",
    "moe.samples": "moe.calls.samples",
    "moe.search": "moe.calls.search",
    "moe.second_opinion": "moe.checks.spot_check",
    "moe.server": "moe.calls.server",
    "moe.snapshots": "moe.storage.snapshots",
    "moe.spot_check": "moe.checks.spot_check",
    "moe.start": "moe.storage.start",
    "moe.stored": "moe.result.stored",
    "moe.task": "moe.trunk.task",
    "moe.timing": "moe.planning.timing",
    "moe.training": "moe.trunk.training",
    "moe.whole": "moe.trunk.whole",
    "moe.withholding": "moe.calls.withholding",
    "node.amendments": "node.stored.amendments",
    "node.amendments.spreading": "node.daemon.amendments",
    "node.assembly": "node.daemon.assembly",
    "node.assembly.amendments": "node.daemon.amendments.service",
    "node.assembly.commands": "node.daemon.handlers.commands",
    "node.assembly.connections": "node.machine.reachability.connections",
    "node.assembly.crediting": "node.daemon.participation.crediting",
    "node.assembly.disclosure": "node.daemon.monitoring.disclosure",
    "node.assembly.duties": "node.daemon.files.duties",
    "node.assembly.gathering": "node.daemon.amendments.gathering",
    "node.assembly.generating": "node.daemon.handlers.generating",
    "node.assembly.heartbeat": "node.daemon.monitoring.heartbeat",
    "node.assembly.helping": "node.daemon.training.helping",
    "node.assembly.http_server": "node.daemon.monitoring.http_server",
    "node.assembly.joining": "node.daemon.joining.joining",
    "node.assembly.liveness": "node.daemon.monitoring.liveness",
    "node.assembly.mode_duty": "node.daemon.training.mode_duty",
    "node.assembly.names": "node.daemon.joining.names",
    "node.assembly.network": "node.machine.network",
    "node.assembly.node": "node.daemon.participation.participation",
    "node.assembly.pace": "node.daemon.participation.curves",
    "node.assembly.phase_files": "node.daemon.amendments.phase_files",
    "node.assembly.phase_start": "node.daemon.training.phase_start",
    "node.assembly.punching": "node.machine.reachability.punching",
    "node.assembly.reaching": "node.machine.reachability.reaching",
    "node.assembly.recording": "node.daemon.participation.recording",
    "node.assembly.restart": "node.daemon.training.restart",
    "node.assembly.run_end": "node.daemon.files.run_end",
    "node.assembly.run_files": "node.daemon.files.run_files",
    "node.assembly.shards": "node.daemon.files.shards",
    "node.assembly.sharing": "node.daemon.files.sharing",
    "node.assembly.starter": "node.daemon.training.starter",
    "node.assembly.status": "node.daemon.monitoring.status",
    "node.assembly.surveying": "node.daemon.amendments.surveying",
    "node.assembly.terminal": "node.daemon.monitoring.terminal",
    "node.assembly.timekeeping": "node.machine.timekeeping",
    "node.assembly.training": "node.daemon.training.service",
    "node.checkpoint_export": "node.stored.exports.checkpoints",
    "node.cli": "node.commands.cli",
    "node.cli.activity": "node.stored.status_view.activity",
    "node.cli.contributions": "node.stored.status_view.contributions",
    "node.cli.personal_export": "node.commands.results.personal",
    "node.cli.stages": "node.stored.status_view.stages",
    "node.completion": "node.daemon.completion",
    "node.config": "node.machine.host.config",
    "node.control": "node.machine.control",
    "node.control.handlers": "node.daemon.handlers",
    "node.create": "node.commands.create",
    "node.create.activations": "node.commands.create.link",
    "node.create.copies": "node.commands.create.link",
    "node.create.data_summary": "swarm.inputs.data.corpus.summary",
    "node.create.duration": "node.stored.forecast.hardware",
    "node.create.interval": "node.commands.create.link",
    "node.create.method": "node.commands.create.link",
    "node.create.mode_tables": "swarm.runtime.planning.tables",
    "node.create.options": "node.commands.create.choices",
    "node.create.speed": "node.stored.forecast.hardware",
    "node.demo": "node.commands.demo",
    "node.dht": "node.machine.dht",
    "node.doctor": "node.commands.doctor",
    "node.embedded": "node.commands.script.join",
    "node.evaluation": "node.commands.evaluation",
    "node.experts": "node.commands.script.experts",
    "node.export": "node.stored.exports",
    "node.files": "node.daemon.files",
    "node.history": "node.stored.history",
    "node.host": "node.machine.host",
    "node.host.meant": "node.machine.host.coercion",
    "node.http.history": "node.stored.history.curves",
    "node.joining": "node.daemon.joining",
    "node.leaving": "node.daemon.leaving",
    "node.life": "node.machine.lifecycle",
    "node.lifecycle": "node.machine.lifecycle",
    "node.light": "node.machine.light",
    "node.local": "node.machine.control.local",
    "node.monitoring": "node.daemon.monitoring",
    "node.monitoring.traffic": "node.stored.forecast.traffic",
    "node.optimizer": "node.commands.script.optimizer",
    "node.p2pd": "node.machine.p2pd",
    "node.participation": "node.daemon.participation",
    "node.reachability": "node.machine.reachability",
    "node.relay": "node.daemon.relay",
    "node.report": "node.commands.report",
    "node.results": "node.commands.results",
    "node.run": "node.stored.run",
    "node.run.abandoned_work": "node.stored.checkpoints.abandoned_work",
    "node.run.bench": "node.stored.forecast.bench",
    "node.run.best_export": "node.stored.exports.best",
    "node.run.checkpoint_export": "node.stored.exports.checkpoints",
    "node.run.checkpoint_files": "node.stored.checkpoints.files",
    "node.run.checkpoint_problems": "node.stored.checkpoints.problems",
    "node.run.checkpoints": "node.stored.checkpoints.service",
    "node.run.creating": "node.commands.create.run_file",
    "node.run.data_summary": "swarm.inputs.data.corpus.summary",
    "node.run.equivalents": "node.stored.forecast.equivalents",
    "node.run.export_options": "node.stored.exports.options",
    "node.run.file": "node.stored.run_file.reading",
    "node.run.file_places": "node.stored.run_file.file_places",
    "node.run.fitting": "node.commands.create.fitting",
    "node.run.forecast": "node.stored.forecast.memory",
    "node.run.ineffective": "node.stored.run_file.ineffective",
    "node.run.length": "node.commands.create.length",
    "node.run.mistakes": "node.stored.run_file.mistakes",
    "node.run.model": "node.commands.results.model_file",
    "node.run.new": "node.commands.create.byte_model",
    "node.run.new_method": "node.commands.create.link",
    "node.run.new_options": "node.commands.create.choices",
    "node.run.new_own": "node.commands.create.own_data",
    "node.run.new_tuned": "node.commands.create.fine_tuning",
    "node.run.plan": "node.stored.forecast.plan",
    "node.run.planning": "node.stored.forecast.comparison",
    "node.run.results": "node.stored.checkpoints.unsaved",
    "node.run.room": "node.stored.checkpoints.room",
    "node.runfile": "node.stored.run_file.reading",
    "node.script": "node.commands.script",
    "node.security": "node.daemon.security",
    "node.security.banning": "node.machine.banning",
    "node.security.guests": "node.daemon.security.allowlist",
    "node.security.hearing": "node.machine.peer_filter",
    "node.security.peer_filter": "node.machine.peer_filter",
    "node.serving": "node.http.completions",
    "node.serving.conversation": "node.commands.cli.conversation",
    "node.serving.source": "node.commands.results.source",
    "node.serving.stages": "node.commands.results.stages",
    "node.stored.experts": "swarm.routed.stored",
    "node.stored.export": "node.commands.results.stored_export",
    "node.stored.library": "swarm.routed.exporting",
    "node.stored.personal": "node.commands.results.personal",
    "node.team": "node.stored.team",
    "node.team.spreading": "node.daemon.team",
    "node.training": "node.daemon.training",
    "node.user_service": "node.commands.user_service",
    "protocols.averaging.accounts": "protocols.averaging.round_stats",
    "protocols.averaging.meeting": "protocols.averaging.rendezvous",
    "protocols.averaging.quarrels": "protocols.averaging.pair_failures",
    "protocols.collective.activity": "protocols.collective.adaptive.activity",
    "protocols.collective.census": "protocols.collective.adaptive.census",
    "protocols.collective.data_wait": "protocols.collective.adaptive.data_wait",
    "protocols.collective.reserve": "protocols.collective.adaptive.reserve",
    "protocols.collective.workload": "protocols.collective.adaptive.local_work",
    "protocols.experts": "protocols.moe",
    "protocols.experts.epoch": "protocols.moe.generation",
    "protocols.experts.spec": "protocols.moe.settings",
    "protocols.generation": "protocols.staged_inference",
    "protocols.gossip.newcomer": "protocols.gossip.joining",
    "protocols.guests": "protocols.allowlist",
    "protocols.ledger": "protocols.pipeline",
    "protocols.ledger.epoch": "protocols.pipeline.term",
    "protocols.life": "protocols.lifecycle",
    "protocols.pipeline.announcements": "protocols.pipeline.consensus.announcements",
    "protocols.pipeline.backoff": "protocols.pipeline.members.backoff",
    "protocols.pipeline.balance": "protocols.pipeline.members.balance",
    "protocols.pipeline.candidacy": "protocols.pipeline.consensus.candidacy",
    "protocols.pipeline.companions": "protocols.pipeline.recovery.former_members",
    "protocols.pipeline.coverage": "protocols.pipeline.steps.coverage",
    "protocols.pipeline.failure_detector": "protocols.pipeline.members.failure_detector",
    "protocols.pipeline.former_members": "protocols.pipeline.recovery.former_members",
    "protocols.pipeline.history": "protocols.pipeline.consensus.history",
    "protocols.pipeline.holders": "protocols.pipeline.recovery.holders",
    "protocols.pipeline.leader": "protocols.pipeline.consensus.leader",
    "protocols.pipeline.leases": "protocols.pipeline.steps.leases",
    "protocols.pipeline.lost_majority": "protocols.pipeline.recovery.lost_majority",
    "protocols.pipeline.matching": "protocols.pipeline.members.matching",
    "protocols.pipeline.member": "protocols.pipeline.consensus.member",
    "protocols.pipeline.membership": "protocols.pipeline.members.membership",
    "protocols.pipeline.merge": "protocols.pipeline.recovery.merge",
    "protocols.pipeline.muster": "protocols.pipeline.recovery.resume_quorum",
    "protocols.pipeline.patience": "protocols.pipeline.members.backoff",
    "protocols.pipeline.placement": "protocols.pipeline.members.placement",
    "protocols.pipeline.pulse": "protocols.pipeline.members.failure_detector",
    "protocols.pipeline.reducers": "protocols.pipeline.steps.reducers",
    "protocols.pipeline.reducing": "protocols.pipeline.steps.reducing",
    "protocols.pipeline.rejections": "protocols.pipeline.steps.rejections",
    "protocols.pipeline.restart": "protocols.pipeline.recovery.restart",
    "protocols.pipeline.restart_events": "protocols.pipeline.recovery.restart_events",
    "protocols.pipeline.restart_messages": "protocols.pipeline.recovery.restart_messages",
    "protocols.pipeline.resume_quorum": "protocols.pipeline.recovery.resume_quorum",
    "protocols.pipeline.route": "protocols.pipeline.routing.route",
    "protocols.pipeline.screening": "protocols.pipeline.steps.screening",
    "protocols.pipeline.sources": "protocols.pipeline.consensus.sources",
    "protocols.pipeline.stalls": "protocols.pipeline.steps.stalls",
    "protocols.pipeline.succession": "protocols.pipeline.consensus.succession",
    "protocols.pipeline.tally": "protocols.pipeline.steps.tally",
    "protocols.pipeline.trainer": "protocols.pipeline.routing.trainer",
    "protocols.pipeline.trainer_calls": "protocols.pipeline.routing.trainer_calls",
    "protocols.pipeline.trainer_events": "protocols.pipeline.routing.trainer_events",
    "protocols.pipeline.window": "protocols.pipeline.routing.window",
    "protocols.pipeline.wiring": "protocols.pipeline.routing.wiring",
    "protocols.public": "protocols.run.public",
    "protocols.run.pipeline": "protocols.pipeline.settings",
    "protocols.verification.drawing": "protocols.verification.selection",
    "protocols.verification.words": "protocols.verification.statements",
    "swarm.answers": "swarm.training.answers",
    "swarm.averaging": "swarm.runtime.averaging",
    "swarm.averaging.notary": "swarm.runtime.averaging.commitments",
    "swarm.calls": "swarm.runtime.calls",
    "swarm.calls.lulls": "swarm.runtime.calls.pauses",
    "swarm.chat": "swarm.inputs.data.chat",
    "swarm.collective.adaptive": "swarm.collective.workloads.planned",
    "swarm.collective.drift": "swarm.collective.defences.drift",
    "swarm.collective.examination": "swarm.collective.defences.examination",
    "swarm.collective.holder": "swarm.collective.replica.replica",
    "swarm.collective.layout": "swarm.collective.methods.layout",
    "swarm.collective.lion": "swarm.collective.methods.lion",
    "swarm.collective.load": "swarm.collective.timing",
    "swarm.collective.method": "swarm.collective.methods.base",
    "swarm.collective.one_byte": "swarm.collective.methods.one_byte",
    "swarm.collective.one_byte_holder": "swarm.collective.replica.slopes",
    "swarm.collective.outer": "swarm.collective.methods.diloco",
    "swarm.collective.own_data": "swarm.collective.workloads.fixed",
    "swarm.collective.scoring": "swarm.collective.defences.scoring",
    "swarm.collective.screening": "swarm.collective.defences.screening",
    "swarm.collective.throughput": "swarm.collective.workloads.throughput",
    "swarm.collective.verified": "swarm.collective.replica.verified",
    "swarm.corpus": "swarm.inputs.data.corpus",
    "swarm.data": "swarm.inputs.data",
    "swarm.data.chats": "swarm.inputs.data.legacy.chats",
    "swarm.data.documents": "swarm.inputs.data.legacy.documents",
    "swarm.data.examples.pair_tables": "swarm.inputs.data.tasks.pairs",
    "swarm.data.examples.tasks": "swarm.inputs.data.tasks.guessing",
    "swarm.data.hub_errors": "swarm.inputs.hub.errors",
    "swarm.data.hub_repository": "swarm.inputs.hub.repository",
    "swarm.data.shard_readers": "swarm.inputs.data.shards.readers",
    "swarm.data.text": "swarm.inputs.data.legacy.text",
    "swarm.datasets": "swarm.inputs.data.examples",
    "swarm.driver": "swarm.runtime.driver",
    "swarm.endpoints": "swarm.runtime.calls.endpoints",
    "swarm.expert_library": "swarm.results.expert_library",
    "swarm.export": "swarm.results.export",
    "swarm.files": "swarm.inputs.files",
    "swarm.generation": "swarm.results.staged_inference",
    "swarm.generation.models": "swarm.inputs.kinds.models.base",
    "swarm.gguf_export": "swarm.results.export.gguf",
    "swarm.gossip.load": "swarm.gossip.timing",
    "swarm.gossip.own_model": "swarm.whole_model.own_model",
    "swarm.hosting": "swarm.runtime.hosting",
    "swarm.hub": "swarm.inputs.hub",
    "swarm.huggingface": "swarm.inputs.huggingface",
    "swarm.huggingface.allowlist": "swarm.inputs.model_files.allowlist",
    "swarm.huggingface.composite": "swarm.inputs.model_files.composite",
    "swarm.huggingface.config": "swarm.inputs.model_files.config",
    "swarm.huggingface.export_config": "swarm.results.export.huggingface.config",
    "swarm.huggingface.extra": "swarm.inputs.model_files.extra",
    "swarm.huggingface.folder": "swarm.inputs.model_files.folder",
    "swarm.huggingface.limits": "swarm.inputs.model_files.limits",
    "swarm.huggingface.offline": "swarm.inputs.model_files.offline",
    "swarm.huggingface.precision": "swarm.results.export.huggingface.precision",
    "swarm.huggingface.saving": "swarm.results.export.huggingface.saving",
    "swarm.huggingface.shards": "swarm.results.export.huggingface.shards",
    "swarm.huggingface.tokenizer": "swarm.inputs.tokenizers.loading",
    "swarm.huggingface.tokenizer_limits": "swarm.inputs.tokenizers.limits",
    "swarm.huggingface.tokenizer_process": "swarm.inputs.tokenizers.process",
    "swarm.huggingface.tokens": "swarm.inputs.data.legacy.tokens",
    "swarm.huggingface.trained": "swarm.results.export.huggingface.trained",
    "swarm.inference": "swarm.inputs.inference",
    "swarm.kinds": "swarm.inputs.kinds",
    "swarm.learner": "swarm.training.learner",
    "swarm.learner.attached": "swarm.training.script.attached",
    "swarm.learner.consistency": "swarm.training.script.consistency",
    "swarm.learner.identity": "swarm.training.script.identity",
    "swarm.learner.measure": "swarm.whole_model.measure",
    "swarm.learner.pace": "swarm.training.learner.throughput",
    "swarm.learner.saving": "swarm.results.export.writing",
    "swarm.learner.script": "swarm.training.script.thread",
    "swarm.learner.text": "swarm.inputs.kinds.opening",
    "swarm.learner.unshared": "swarm.training.script.unshared",
    "swarm.measuring": "swarm.runtime.measuring",
    "swarm.model_files": "swarm.inputs.model_files",
    "swarm.models": "swarm.inputs.models",
    "swarm.models.registry": "swarm.inputs.kinds.models.registry",
    "swarm.pipeline.audits.state_file": "swarm.pipeline.recovery.audits_file",
    "swarm.pipeline.best": "swarm.pipeline.stage.best",
    "swarm.pipeline.boundary": "swarm.pipeline.transfer.boundary",
    "swarm.pipeline.committing": "swarm.pipeline.reduction.committing",
    "swarm.pipeline.data": "swarm.pipeline.trainer.data",
    "swarm.pipeline.direct_transfer": "swarm.pipeline.transfer.direct",
    "swarm.pipeline.doubts": "swarm.pipeline.recovery.probing",
    "swarm.pipeline.farewell": "swarm.pipeline.recovery.last_record",
    "swarm.pipeline.forecast": "swarm.pipeline.planning.forecast",
    "swarm.pipeline.gradient_check": "swarm.pipeline.reduction.gradient_check",
    "swarm.pipeline.hooks": "swarm.pipeline.stage.hooks",
    "swarm.pipeline.hosted_stage": "swarm.pipeline.stage.model",
    "swarm.pipeline.journal": "swarm.pipeline.recovery.journal",
    "swarm.pipeline.kept": "swarm.pipeline.stage.activations",
    "swarm.pipeline.last_record": "swarm.pipeline.recovery.last_record",
    "swarm.pipeline.load": "swarm.pipeline.planning.timing",
    "swarm.pipeline.measure": "swarm.pipeline.planning.measure",
    "swarm.pipeline.merging": "swarm.pipeline.recovery.merging",
    "swarm.pipeline.pace": "swarm.pipeline.stage.throughput",
    "swarm.pipeline.parts": "swarm.pipeline.stage.parts",
    "swarm.pipeline.pinned": "swarm.pipeline.stage.pinned",
    "swarm.pipeline.planning.load": "swarm.pipeline.planning.timing",
    "swarm.pipeline.prefetch": "swarm.pipeline.trainer.prefetch",
    "swarm.pipeline.probing": "swarm.pipeline.recovery.probing",
    "swarm.pipeline.progress": "swarm.pipeline.transfer.progress",
    "swarm.pipeline.push_support": "swarm.pipeline.transfer.push_support",
    "swarm.pipeline.recompute": "swarm.pipeline.checks.recompute",
    "swarm.pipeline.replay": "swarm.pipeline.checks.recompute",
    "swarm.pipeline.restarting": "swarm.pipeline.recovery.restarting",
    "swarm.pipeline.rollback": "swarm.pipeline.recovery.rollback",
    "swarm.pipeline.second_opinion": "swarm.pipeline.checks.spot_check",
    "swarm.pipeline.shapes": "swarm.pipeline.transfer.shapes",
    "swarm.pipeline.sizing": "swarm.pipeline.planning.sizing",
    "swarm.pipeline.sketch": "swarm.pipeline.checks.sketch",
    "swarm.pipeline.spot_check": "swarm.pipeline.checks.spot_check",
    "swarm.pipeline.stage_host": "swarm.pipeline.stage.host",
    "swarm.pipeline.stage_server": "swarm.pipeline.stage.server",
    "swarm.pipeline.stage_state": "swarm.pipeline.stage.state",
    "swarm.pipeline.start": "swarm.pipeline.stage.start",
    "swarm.pipeline.superseded": "swarm.pipeline.recovery.superseded",
    "swarm.pipeline.tally_host": "swarm.pipeline.stage.tally_host",
    "swarm.pipeline.trainer_shell": "swarm.pipeline.trainer.shell",
    "swarm.pipeline.transfer.four_bits": "swarm.runtime.tensors.four_bits",
    "swarm.pipeline.vote_file": "swarm.pipeline.recovery.vote_file",
    "swarm.planning": "swarm.runtime.planning",
    "swarm.preferences": "swarm.training.preferences",
    "swarm.presence": "swarm.runtime.presence",
    "swarm.public_rpcs": "swarm.runtime.public_rpcs",
    "swarm.recutting": "swarm.runtime.recutting",
    "swarm.rehearsal": "swarm.training.rehearsal",
    "swarm.resources": "swarm.runtime.resources",
    "swarm.routing": "swarm.results.expert_library",
    "swarm.schedule": "swarm.runtime.hosting.schedule",
    "swarm.script": "swarm.training.script",
    "swarm.staged_inference": "swarm.results.staged_inference",
    "swarm.state": "swarm.runtime.state",
    "swarm.state.export": "swarm.results.export.single_file",
    "swarm.state.stored_model": "swarm.results.export.stored_model",
    "swarm.state.text_model": "swarm.inputs.inference.text_model",
    "swarm.system": "swarm.runtime.system",
    "swarm.tensors": "swarm.runtime.tensors",
    "swarm.tokenizers": "swarm.inputs.tokenizers",
    "swarm.units": "swarm.runtime.units",
    "swarm.verification": "swarm.collective.verification",
    "swarm.whole_model.fingerprints": "swarm.training.script.fingerprints",
}
"""Earlier name -> present name below `murmura`, for modules and whole packages."""

RENAMED: Final = {
    "moe.checks.spot_check:ROWS_CHECKED": "moe.calls.samples:ROWS_CHECKED",
    "moe.checks.spot_check:SecondOpinion": "SpotChecker",
    "moe.checks.spot_check:is_far": "moe.checks.recompute:is_far",
    "node.commands.cli.commands.new:data_on_disk": "node.commands.create.hub:data_on_disk",
    "node.commands.cli.commands.new:kept_path": "node.commands.create.kept:kept_path",
    "node.commands.cli.commands.new:kept_run_file": "node.commands.create.kept:kept_run_file",
    "node.commands.cli.commands.new:model_on_disk": "node.commands.create.hub:model_on_disk",
    "node.commands.cli.render:by_name": "node.stored.status_view.members:by_name",
    "node.commands.cli.render:experts_of": "node.stored.status_view.facts:experts_of",
    "node.commands.cli.render:problems_of": "node.stored.status_view.notices:problems_of",
    "node.commands.cli.render:samples_of": "node.stored.status_view.view:samples_of",
    "node.commands.cli.render:section_of": "node.stored.status_view.sections:section_of",
    "node.commands.create.byte_model:HOURS": "node.commands.create.length:HOURS",
    "node.commands.create.byte_model:PASSES": "node.commands.create.fine_tuning:PASSES",
    "node.commands.create.byte_model:name_of": "node.commands.create.run_file:name_of",
    "node.commands.create.byte_model:toml": "node.commands.create.draft:toml",
    "node.commands.create.choices:USUAL_MEMBERS": "swarm.runtime.planning.estimates:ASSUMED_MEMBERS",
    "node.commands.create.draft:two_digits": "swarm.runtime.planning.tables:two_digits",
    "node.commands.create.length:FLOPS_PER_CORE": "node.stored.forecast.hardware:FLOPS_PER_CORE",
    "node.commands.create.length:GPU_FLOPS": "node.stored.forecast.hardware:GPU_FLOPS",
    "node.commands.create.own_data:EXPERT_RANK": "node.commands.create.choices:EXPERT_RANK",
    "node.commands.report.figures:Memory": "MemoryUse",
    "node.daemon.files.sharing:stop_warning": "node.daemon.monitoring.disclosure:stop_warning",
    "node.daemon.joining.joining:ASK_S": "RUN.timeout_s",
    "node.daemon.participation.curves:Pace": "Curves",
    "node.daemon.participation.participation:Dialled": "node.daemon.joining.joining:Dialled",
    "node.daemon.participation.participation:Node": "Participation",
    "node.daemon.participation.participation:ReportsStatus": "node.machine.machine:ReportsStatus",
    "node.daemon.security.allowlist:Guests": "Allowlist",
    "node.daemon.security.evidence:ASK_S": "EVIDENCE.timeout_s",
    "node.daemon.training.helping:ASK_S": "BEGIN.timeout_s",
    "node.daemon.training.service:build_services": "node.daemon.training.building:build_services",
    "node.daemon.training.service:context_of": "node.daemon.training.context:context_of",
    "node.daemon.training.service:evidence_of": "node.daemon.training.building:evidence_of",
    "node.machine.host.clock:slept_s": "swarm.runtime.system.calls:slept_s",
    "node.machine.host.coercion:settled": "coerced",
    "node.machine.host.coercion:written_right": "corrected",
    "node.machine.host.config:Effective": "EffectiveSettings",
    "node.machine.host.limits:be_nice": "swarm.runtime.system.calls:be_nice",
    "node.machine.host.limits:cores_busy": "swarm.runtime.system.readings:cores_busy",
    "node.machine.host.limits:descriptors_open": "swarm.runtime.system.readings:descriptors_open",
    "node.machine.host.limits:on_battery": "swarm.runtime.system.readings:on_battery",
    "node.machine.host.limits:process_age_s": "swarm.runtime.system.readings:process_age_s",
    "node.machine.lifecycle.state:NodeLife": "NodeLifecycle",
    "node.machine.light.short_p2pd:SHORT_FOLDER": "node.machine.host.paths:SHORT_FOLDER",
    "node.machine.peer_filter:HeardDirectory": "FilteredDirectory",
    "node.machine.peer_filter:HeardHost": "FilteredHost",
    "node.machine.reachability.reaching:ASK_S": "REACH.timeout_s",
    "node.machine.reachability.relay_link:ASK_S": "ROOM.timeout_s",
    "node.stored.forecast.hardware:HOME_BYTES_S": "swarm.runtime.planning.estimates:ASSUMED_UPLOAD_BYTES_S",
    "node.stored.forecast.memory:Machine": "Memory",
    "node.stored.forecast.memory:usable_machine": "usable_memory",
    "node.stored.forecast.plan:in_other_modes": "node.stored.forecast.equivalents:in_other_modes",
    "node.stored.forecast.plan:part_rates": "node.stored.forecast.hardware:part_rates",
    "node.stored.forecast.plan:recommended": "node.stored.forecast.comparison:recommended",
    "node.stored.forecast.plan:useful_nodes": "node.stored.forecast.comparison:useful_nodes",
    "node.stored.run.begun:Begun": "StartMarker",
    "node.stored.run.disk:size_text": "protocols.shown:size_text",
    "node.stored.run_file.reading:doubts": "warnings_about",
    "protocols.allowlist:GuestList": "SignedAllowlist",
    "protocols.averaging.caution:Caution": "DepartureHistory",
    "protocols.averaging.pair_failures:Quarrels": "PairFailures",
    "protocols.averaging.rendezvous:Meetings": "Rendezvous",
    "protocols.collective.adaptive.local_work:Workload": "LocalWork",
    "protocols.collective.collective:BROKEN_MAX": "protocols.collective.jobs:BROKEN_MAX",
    "protocols.collective.collective:CALLED_MAX": "protocols.collective.announcements:CALLED_MAX",
    "protocols.collective.collective:LAST_ROUNDS_MAX": "protocols.collective.state:LAST_ROUNDS_MAX",
    "protocols.collective.collective:REJECTIONS_MAX": "protocols.collective.state:REJECTIONS_MAX",
    "protocols.collective.messages:decode_untrusted": "protocols.untrusted:decode_untrusted",
    "protocols.gossip.joining:Newcomer": "Joiner",
    "protocols.lifecycle:Life": "Lifecycle",
    "protocols.lifecycle:LifeSnapshot": "LifecycleSnapshot",
    "protocols.lifecycle:LifeState": "LifecycleState",
    "protocols.pipeline.calls:HandedCall": "DirectCall",
    "protocols.pipeline.calls:call_untrusted": "protocols.untrusted:decode_untrusted",
    "protocols.pipeline.consensus.announcements:Gossip": "Announcer",
    "protocols.pipeline.members.backoff:Patience": "Backoff",
    "protocols.pipeline.members.failure_detector:Pulse": "FailureDetector",
    "protocols.pipeline.recovery.former_members:Companions": "FormerMembers",
    "protocols.pipeline.recovery.former_members:goes_on_from": "continues_from",
    "protocols.pipeline.recovery.resume_quorum:Muster": "ResumeQuorum",
    "protocols.state_calls:state_call_untrusted": "protocols.untrusted:decode_untrusted",
    "protocols.verification.probation:Worked": "WorkCounts",
    "protocols.verification.statements:Word": "SignedStatement",
    "swarm.collective.replica.replica:Holder": "Replica",
    "swarm.collective.replica.replica:member_name": "protocols.collective.plan:member_name",
    "swarm.inputs.data.corpus.opening:open_text": "swarm.inputs.kinds.opening:open_text",
    "swarm.inputs.data.corpus.source:save_prepared": "swarm.inputs.kinds.opening:save_prepared",
    "swarm.inputs.data.corpus.source:text_mismatch": "swarm.inputs.kinds.opening:text_mismatch",
    "swarm.inputs.data.legacy.text:is_within": "swarm.inputs.data.places:is_within",
    "swarm.inputs.data.sequences:Dataset": "swarm.inputs.data.legacy.sampler:Dataset",
    "swarm.inputs.data.shards.opening:open_shards": "swarm.inputs.kinds.opening:open_text",
    "swarm.inputs.huggingface.chat:TEMPLATE": "swarm.inputs.model_files.folder:TEMPLATE",
    "swarm.inputs.huggingface.chat:has_template": "swarm.inputs.model_files.folder:has_template",
    "swarm.inputs.huggingface.weights:reading": "swarm.inputs.huggingface.stored:reading",
    "swarm.inputs.kinds.models.registry:BuildInstalled": "swarm.inputs.kinds.models.installed:BuildInstalled",
    "swarm.inputs.kinds.models.registry:ENTRY_POINT_GROUP": "swarm.inputs.kinds.models.installed:ENTRY_POINT_GROUP",
    "swarm.inputs.kinds.models.registry:UnknownModelError": "swarm.inputs.kinds.models.base:UnknownModelError",
    "swarm.inputs.kinds.opening:open_run_text": "open_text",
    "swarm.inputs.models.classifier:SampleShape": "swarm.inputs.models.classifier_sizes:SampleShape",
    "swarm.inputs.tokenizers.loading:plain_template_for": "swarm.inputs.data.chat.plain:plain_template_for",
    "swarm.mode:Keeper": "CheckpointStore",
    "swarm.mode:Life": "Lifecycle",
    "swarm.mode_info:Machine": "swarm.runtime.planning.estimates:MemberSpeed",
    "swarm.mode_info:Wishes": "NodeOptions",
    "swarm.pipeline.checks.spot_check:SecondOpinion": "SpotChecker",
    "swarm.pipeline.planning.timing:ROUND_TRIP_S": "swarm.runtime.planning.estimates:ASSUMED_ROUND_TRIP_S",
    "swarm.pipeline.recovery.last_record:Farewell": "LastRecord",
    "swarm.pipeline.recovery.merging:RESTART_SERVICE": "swarm.pipeline.transfer.rpcs:RESTART_SERVICE",
    "swarm.pipeline.recovery.probing:Doubts": "Prober",
    "swarm.pipeline.reduction:CHUNK_BYTES": "swarm.pipeline.reduction.all_reduce:CHUNK_BYTES",
    "swarm.pipeline.reduction:CHUNK_SERVICE": "swarm.pipeline.reduction.all_reduce:CHUNK_SERVICE",
    "swarm.pipeline.reduction:OnContribution": "swarm.pipeline.reduction.all_reduce:OnContribution",
    "swarm.pipeline.reduction:REDUCE_SERVICE": "swarm.pipeline.reduction.all_reduce:REDUCE_SERVICE",
    "swarm.pipeline.reduction:ReducedGradient": "swarm.pipeline.reduction.all_reduce:ReducedGradient",
    "swarm.pipeline.reduction:Reduction": "swarm.pipeline.reduction.all_reduce:Reduction",
    "swarm.pipeline.reduction:ReductionFailedError": "swarm.pipeline.reduction.all_reduce:ReductionFailedError",
    "swarm.pipeline.reduction:WHOLE_PART_BYTES_MAX": "swarm.pipeline.reduction.all_reduce:WHOLE_PART_BYTES_MAX",
    "swarm.pipeline.stage.throughput:Pace": "PassTimes",
    "swarm.pipeline.transfer.shapes:BLOCK": "protocols.pipeline.boundary:BLOCK",
    "swarm.routed.exporting:score_experts": "swarm.routed.scoring:score_experts",
    "swarm.runtime.averaging.commitments:Notary": "Committer",
    "swarm.runtime.averaging.exchange:AVERAGING_SERVICE": "swarm.runtime.averaging.rpcs:AVERAGING_SERVICE",
    "swarm.runtime.averaging.exchange:Combine": "swarm.runtime.averaging.tools:Combine",
    "swarm.runtime.averaging.exchange:SHARD_RATIO_MAX": "swarm.runtime.averaging.cut:SHARD_RATIO_MAX",
    "swarm.runtime.averaging.exchange:fetch_mean": "swarm.runtime.averaging.fetching:fetch_mean",
    "swarm.runtime.calls.guard:Pace": "MinimumRate",
    "swarm.runtime.calls.pauses:Lulls": "CallPauses",
    "swarm.runtime.calls:Pace": "MinimumRate",
    "swarm.training.learner.batch:sequence_losses": "swarm.training.objectives.next_token:sequence_losses",
    "swarm.training.learner.throughput:Pace": "RecentBatches",
    "swarm.training.script.thread:VectorLearner": "swarm.training.script.attached:AttachedLearner",
    "swarm.training.script.thread:model_spec": "swarm.training.script.attached:model_spec",
    "swarm.training.script.thread:named_parameters": "swarm.training.script.attached:named_parameters",
    "swarm.whole_model.info:check_wishes": "check_node_options",
}
"""`present module:earlier name` -> its name now, with the module if that is another."""
_WITH_RENAMED: Final = {_PREFIX + key.partition(":")[0] for key in RENAMED}


def _resolved(name: str, moves: Mapping[str, str]) -> str | None:
    moved = name
    rest = ""
    while moved:
        if moved in moves:
            return _resolved(moves[moved] + rest, moves) or moves[moved] + rest
        moved, _, last = moved.rpartition(".")
        rest = f".{last}{rest}"
    return None


def _in_present_package(name: str) -> str:
    """`from package import module` looks for the module under the package's present name."""
    package, _, module = name.rpartition(".")
    return f"{_resolved(package, MOVED) or package}.{module}"


_MOVES: Final = {_in_present_package(name): target for name, target in MOVED.items()} | MOVED


def present_name(name: str) -> str | None:
    """Return the name below `murmura` of a module that has moved, or None if it has not."""
    return _resolved(name, _MOVES)


def alias_spec(name: str, prefix: str = "") -> ModuleSpec | None:
    """Return a spec that imports one of our modules by its earlier name, or None if none had it."""
    target = importlib.util.find_spec(_PREFIX + (present_name(name) or name))
    if target is None:
        return None
    spec = ModuleSpec(prefix + name, _AliasLoader(target), origin=target.origin)
    spec.submodule_search_locations = target.submodule_search_locations
    return spec


def redirect(package: str) -> None:
    """Make a package an alias if it is being imported by its directory name, as in a checkout."""
    if not package.startswith(_PREFIX):
        sys.modules[package] = importlib.import_module(_PREFIX + package)


def formerly(**present: str) -> Callable[[ClassT], ClassT]:
    """Let a class keep the earlier names of constructor arguments and attributes: `earlier="now"`."""

    def decorate(cls: Any) -> Any:
        initialize = cls.__init__

        @functools.wraps(initialize)
        def accept_earlier(self: Any, *args: Any, **named: Any) -> None:
            named |= {now: named.pop(name) for name, now in present.items() if name in named}
            initialize(self, *args, **named)

        cls.__init__ = accept_earlier
        for name, now in present.items():
            setattr(cls, name, property(operator.attrgetter(now)))
        return cls

    return decorate


class _AliasLoader(Loader):
    def __init__(self, target: ModuleSpec) -> None:
        self._target = target

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return importlib.import_module(self._target.name)

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._target  # the import system has replaced it with the alias's

    def get_code(self, fullname: str) -> CodeType | None:
        """Support `python -m node.cli`."""
        return cast("InspectLoader", self._target.loader).get_code(self._target.name)


def _renamed(module: str, name: str) -> Any:
    """The `__getattr__` of a module in `RENAMED`."""
    if (present := RENAMED.get(f"{module.removeprefix(_PREFIX)}:{name}")) is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return pkgutil.resolve_name(_PREFIX + present if ":" in present else f"{module}:{present}")


class _RenamingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module)["__getattr__"] = functools.partial(_renamed, module.__name__)


class _SubmoduleFinder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in _WITH_RENAMED and (spec := PathFinder.find_spec(fullname, path)):
            spec.loader = _RenamingLoader(fullname, str(spec.origin))
            return spec
        if fullname.startswith(_PREFIX):
            name = fullname.removeprefix(_PREFIX)
            return alias_spec(name, _PREFIX) if present_name(name) else None
        parent = fullname.rpartition(".")[0]
        real_name = getattr(sys.modules.get(parent), "__name__", None)
        is_alias = real_name == _PREFIX + (present_name(parent) or parent)
        return alias_spec(fullname) if is_alias else None


# Ahead of the path finder, which would load the files of an aliased package a second time.
sys.meta_path.insert(0, _SubmoduleFinder())
