"""An amendment without a rewind continues, or is refused."""

from dataclasses import replace
from pathlib import Path

import pytest

from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments import signing
from murmura.node.stored.amendments.drafting import Drafter, NewLength, Request
from murmura.node.stored.amendments.store import Store
from murmura.protocols.owner.amendments.chain import Chain
from murmura.protocols.owner.amendments.standing import Standing
from murmura.protocols.run import StartSpec, run_from_plain
from testkit.protocols.chains import OWNER, PLAIN, STRANGER, amended, phase

ME, OTHER = OWNER.peer_id, STRANGER.peer_id
COLLECTIVE = run_from_plain(PLAIN | {"training": {"steps": 400}})
PIPELINE = run_from_plain(
    PLAIN | {"mode": "pipeline", "pipeline": {"stages": 2}, "training": {"steps": 400}}
)
HOSTS = tuple(
    Standing(
        peer=peer,
        step=150,
        role=f"stage {stage}",
        keeps_state=True,
        origin=PIPELINE.origin.digest,
        members=(ME, OTHER),
    )
    for stage, peer in enumerate((ME, OTHER))
)


def draft(folder, chain, *standings, own_step=9, steps=600, said=None):
    def daemon(method, path):
        if own_step is None:
            raise NodeError("this node is a helper and holds no model")
        Path(path).write_text("parameters")
        return {"step": own_step}

    drafter = Drafter(
        store=Store(folder, chain.original),
        chain=chain,
        daemon=daemon,
        me=ME,
        members=frozenset(),
        say=(said if said is not None else []).append,
        standings=standings,
    )
    return drafter.draft(Request(length=NewLength(steps)))


@pytest.mark.parametrize("own_step", [9, None])
def test_an_owner_that_is_behind_restarts_no_member(tmp_path, own_step):
    member = Standing(peer=OTHER, step=150, keeps_state=True)
    assert not draft(tmp_path, Chain(COLLECTIVE), member, own_step=own_step).restarts
    with pytest.raises(ConfigError, match="is at step 150, but the run would end at step 100"):
        draft(tmp_path, Chain(COLLECTIVE), member, own_step=own_step, steps=100)


def test_a_member_that_cannot_continue_must_not_be_the_furthest(tmp_path):
    member = Standing(peer=OTHER, step=150)
    with pytest.raises(ConfigError, match="would go back to this node's step 9"):
        draft(tmp_path, Chain(COLLECTIVE), Standing(peer=ME, keeps_state=True), member)
    own = Standing(peer=ME, step=145, keeps_state=True)
    assert draft(tmp_path, Chain(COLLECTIVE), own, member, own_step=120).phase.step == 120


def test_no_claim_prevents_an_extension(tmp_path):
    assert draft(tmp_path, Chain(COLLECTIVE), Standing(peer=OTHER, step=10**9, keeps_state=True))


def test_a_run_from_a_checkpoint_never_falls_back_to_initial_weights(tmp_path):
    run = replace(COLLECTIVE, start=StartSpec(run="a" * 64, step=50, sha256="b" * 64))
    with pytest.raises(ConfigError, match="no model"):
        draft(tmp_path, Chain(run), own_step=None)


def test_a_pending_rewind_is_not_undone(tmp_path):
    rewound = amended(Chain(COLLECTIVE), phase=phase(step=50), summary="rewind to step 50")
    stale = Standing(peer=ME, step=390, keeps_state=True, origin=COLLECTIVE.origin.digest)
    amendment = draft(tmp_path, rewound, stale, own_step=390, steps=200)
    assert (amendment.restarts, amendment.phase.step) == (False, 50)


@pytest.mark.parametrize(("entered", "restarts"), [(False, True), (True, False)])
def test_a_pipeline_with_a_pending_rewind_continues_once_members_have_entered_it(
    tmp_path, entered, restarts
):
    rewound = amended(Chain(PIPELINE), phase=phase(step=50), summary="rewind to step 50")
    hosts = [replace(host, origin=rewound.origin.digest) if entered else host for host in HOSTS]
    amendment = draft(tmp_path, rewound, *hosts)
    assert (amendment.restarts, amendment.phase.step) == (restarts, 50)


def test_a_pipeline_continues_only_if_all_hosts_can(tmp_path):
    amendment = draft(tmp_path, Chain(PIPELINE), *HOSTS, own_step=None)
    assert (amendment.restarts, amendment.phase.step) == (False, 0)
    earlier, said = Standing(peer=OTHER, step=150, role="stage 1"), []
    amendment = draft(tmp_path, Chain(PIPELINE), HOSTS[0], earlier, own_step=151, said=said)
    assert (amendment.restarts, amendment.phase.step) == (True, 151)
    assert "new optimizer state" in said[0]


@pytest.mark.parametrize(
    ("standings", "reason"),
    [
        ((), "has stage 0"),
        (HOSTS[:1], "does not answer"),
        ((replace(HOSTS[0], members=(ME,)),), "has stage 1"),
        ((HOSTS[0], Standing(peer=OTHER, step=150, role="stage 1")), "this node has step 9"),
    ],
)
def test_a_pipeline_that_cannot_continue_is_refused(tmp_path, standings, reason):
    with pytest.raises(ConfigError, match=reason):
        draft(tmp_path, Chain(PIPELINE), *standings)


def test_an_automatic_recut_is_refused_during_a_dispute(tmp_path, monkeypatch):
    answers = {"status": {"services": {"pipeline": {"audits": {"halted": True}}}}}
    monkeypatch.setattr(signing, "daemon_of", lambda paths: answers.__getitem__)
    paths = Paths(tmp_path, tmp_path)
    Identity.load_or_create(paths.identity)
    with pytest.raises(ConfigError, match="a host is accused"):
        signing.recut_running(paths, Store(tmp_path, PIPELINE), OWNER, print)
