"""Tells the operator which run a node is in, why, and what members get from this machine."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig
from murmura.node.machine.host.logs import DETAIL, DISPLAY
from murmura.node.modes import info_of
from murmura.node.stored.forecast.traffic import expected_traffic
from murmura.node.stored.run.choice import Choice
from murmura.protocols.run import RunSpec

log = logging.getLogger(__name__)


async def disclose(participation: Participation, effective: EffectiveSettings) -> None:
    """An invite says nothing about its run, so the second line may have to wait for a peer."""
    membership = participation.membership
    choice = Choice.of(effective, membership.run_id, membership.spec)
    visibility = DISPLAY if choice.follows_team else DETAIL  # no command has named a team's run
    log.info("run: %s, because %s", choice.title, choice.reason, extra=visibility)
    await participation.joining.run_known.wait()
    private = membership.run_key is not None
    text = what_leaves(
        participation.run,
        participation.machine.config,
        participation.transfers.data_place,
        private=private,
    )
    log.info("sharing: %s", text, extra=DETAIL)
    await trio.to_thread.run_sync(
        _log_traffic, participation.run, effective.config, abandon_on_cancel=True
    )


def _log_traffic(run: RunSpec, config: NodeConfig) -> None:
    try:
        log.info("expected traffic: %s", expected_traffic(run, config), extra=DETAIL)
    except Exception:  # a forecast for a peer's run must not stop the node
        log.exception("the traffic of this run cannot be forecast")


def what_leaves(run: RunSpec, config: NodeConfig, place: str, *, private: bool) -> str:
    """Say who can receive what from this node. `place` is where its data is."""
    audience = "anyone with the invite to" if private else "anyone who finds the public run"
    if run.security.owner:
        audience = "the admitted members of"
    items = "; ".join(_items(run, config, place, private=private))
    return f"{audience} {run.name} can get from this machine: {items}"


def _items(run: RunSpec, config: NodeConfig, place: str, *, private: bool) -> Iterator[str]:
    data = place or ("your data" if run.has_own_data else "the run's data")
    if run.data.is_shareable and (private or config.share_text):
        yield f"the full text of {data}"
    elif run.data.shared_file and not place:
        yield "the text that it downloads from members"
    if config.train:
        yield f"{info_of(run.mode).sends}, which can reveal the content of {data}"
    elif config.host:
        yield "the weights that it holds, and their results"
    else:
        yield "the run file and relayed traffic"
    if run.model.directory:
        yield "the files of the base model"


def stop_warning(participation: Participation) -> str:
    """Say what members lose when this node stops; empty if they do not depend on its corpus.

    It precedes the last checkpoint, so it must not touch the corpus, whose disk may have failed.
    """
    run = participation.membership.spec
    if run is None or not (run.data.is_streamed and run.data.needs_copy):
        return ""
    step = participation.progress().step or participation.checkpoints.status()["version"] or 0
    if not (
        participation.transfers.serves_corpus
        and participation.machine.lifecycle.snapshot.peers
        and step < run.training.steps
    ):
        return ""
    return (
        "this node serves the run's shards: unless another member has the corpus, training waits"
        " until it returns; a node keeps serving them during `murmura pause`"
    )
