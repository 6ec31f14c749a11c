"""What the owner's node does to start a queued run."""

from __future__ import annotations

import logging
import secrets
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from murmura.node.daemon.completion.service import Completion
from murmura.node.daemon.participation.crediting import ask_members
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.service import TrainingService, training_of
from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.modes import info_of
from murmura.node.stored.run_file.reading import read_run_file
from murmura.node.stored.team.followers import followers_of, followers_text
from murmura.node.stored.team.store import Queued, Teams
from murmura.protocols.member.allowlist import ALLOWED_MAX
from murmura.protocols.network.invite import RUN_KEY_BYTES
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.owner.team.announcement import Announcement, EarlierRun, team_key, with_run
from murmura.protocols.run.traits import Feature

log = logging.getLogger(__name__)


async def complete_run(participation: Participation) -> None:
    """Wait until the run is complete, and its model is stored here. Raises NodeError."""
    while (completion := participation.machine.services.find(Completion)) is None:  # noqa: ASYNC110
        await trio.sleep(1.0)  # services start in any order
    run = participation.run
    config = participation.machine.config
    can_export = config.train or (config.host and not info_of(run.mode).only_trainers_export)
    if not run.traits.has(Feature.SHARED_MODEL):
        await completion.wait()
    elif not can_export:
        await completion.wait()
        log.warning("this node does not train, so only the members have the model of %s", run.name)
    else:
        name = "final" if run.model.directory else "final.safetensors"
        path = participation.membership.folder / name
        training = await training_of(participation)
        training.expect_result(path)
        await completion.wait(partial(_store_model, participation, training, path))


async def _store_model(participation: Participation, training: TrainingService, path: Path) -> None:
    """Once the members have left, the parts of a divided model can no longer be gathered."""
    await ask_members(participation)  # for the list of contributors
    try:
        await training.collect(path)
    except NodeError as error:
        raise NodeError(f"the next run waits for this one's model: {error.reason}") from error
    log.info("final model: %s", path, extra=DISPLAY)


def announcement_of(
    participation: Participation, entry: Queued, previous: Announcement | None
) -> Announcement:
    """Create the next run's key and invite. Raises NodeError, SchemaError."""
    machine = participation.machine
    membership = participation.membership
    assert membership.original is not None
    file = Teams(machine.paths).run_file(entry.permit.run)
    run = read_run_file(file)
    if run.run_id != entry.permit.run:
        raise ConfigError(
            f"{file} was changed after it was queued", "remove the run and add it again"
        )
    if not (addresses := machine.host.addresses()):
        raise NodeError("the next run waits until this node has a network address")
    key = secrets.token_bytes(RUN_KEY_BYTES) if membership.run_key else b""
    ended = EarlierRun(
        membership.run_id, membership.original.canonical_bytes(), team_key(membership.run_key)
    )
    access = _access(participation)
    earlier = previous.runs if previous else (membership.run_id,)
    followers = followers_of(machine.paths, run, earlier, access)
    log.info("team: the next run is %s. %s", run.name, followers_text(followers), extra=DISPLAY)
    return Announcement(
        number=previous.number + 1 if previous else 2,
        permit=entry.permit,
        canonical=run.canonical_bytes(),
        invite=replace(membership.invite(addresses), run=run.run_id, run_key=key).to_text(),
        access=access,
        earlier=with_run(previous.earlier if previous else (), ended),
        followers=None if followers is None else tuple(followers),
    )


def _access(participation: Participation) -> Access:
    """The list of `murmura admit` becomes the allowlist of the next run."""
    allowlist = participation.allowlist
    if allowlist.owner is None or allowlist.access.allowlist is not None:
        return allowlist.access
    admitted = dict.fromkeys((participation.peer_id, allowlist.owner, *allowlist.peers))
    return replace(allowlist.access, allowlist=tuple(admitted)[:ALLOWED_MAX])
