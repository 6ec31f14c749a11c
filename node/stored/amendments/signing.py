"""Signs and stores amendments. Functions raise NodeError."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from murmura.node.errors import ConfigError
from murmura.node.machine.host.identity import Identity, verify_signature
from murmura.node.machine.host.paths import Paths
from murmura.node.modes import info_of
from murmura.node.stored.amendments.drafting import Drafter, NewLength, Request
from murmura.node.stored.amendments.keys import find_key
from murmura.node.stored.amendments.running import ask_furthest, ask_standings, daemon_of
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.amendments.weights import Daemon
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import RunID
from murmura.protocols.owner.amendments.chain import Chain, Signed
from murmura.protocols.owner.amendments.hold import permit_statement
from murmura.protocols.schema import SchemaError
from murmura.protocols.status.node import NodeStatus


def drafter_for(
    request: Request,
    paths: Paths,
    store: Store,
    daemon: Daemon | None,
    key: Identity,
    say: Callable[[str], None],
) -> Drafter:
    """Ask the node, if it runs, for what this request depends on."""
    chain = store.newest()
    me = Identity.load(paths.identity).peer_id
    drafter = Drafter(
        store=store,
        chain=chain,
        daemon=daemon,
        me=me,
        members=frozenset(),
        say=say,
        permit=key.sign(permit_statement(chain, me)),
    )
    rewinds = request.rewind is not None
    if daemon is None or not (rewinds or request.changes_training):
        return drafter
    if not rewinds:
        _refuse_during_dispute(daemon)
    has_stages = bool(info_of(chain.run.mode).stages(chain.run))
    needs_standings = has_stages if rewinds else chain.original.shares_steps
    return replace(
        drafter,
        standings=ask_standings(daemon) if needs_standings else (),
        furthest=ask_furthest(daemon) if has_stages else None,
    )


def _refuse_during_dispute(daemon: Daemon) -> None:
    """An amendment would make a faulty host's work the start of the run."""
    status: NodeStatus = daemon("status")
    audits = status["services"].get("pipeline", {}).get("audits")
    if audits and audits.get("halted"):
        raise ConfigError(
            "a host is accused of wrong results, and its work is still in the model",
            "settle that first, as `murmura status` describes",
        )


def amended_chain(drafter: Drafter, request: Request, key: Identity) -> Chain:
    """Return the chain with one more amendment, which is not stored yet."""
    try:
        amendment = drafter.draft(request)
        if drafter.store.newest().rank != drafter.chain.rank:
            raise ConfigError("another amendment has just arrived", "`murmura amend` shows it")
        return drafter.chain.extended(Signed.of(amendment, key), verify_signature)
    except (SchemaError, RemoteProtocolError) as error:
        raise ConfigError(f"this amendment is not possible: {error}") from error


def extend_stopped(paths: Paths, run_id: RunID, steps: int) -> None:
    """Lengthen a run. The caller holds the node's lock."""
    folder = paths.run_dir(run_id)
    store = Store(folder, with_model_folder(read_run_file(paths.kept_run(run_id)), "", folder))
    key = find_key(store.newest().owner, [paths.state_dir])
    request = Request(length=NewLength(steps))
    drafter = drafter_for(request, paths, store, None, key, lambda line: None)
    store.keep(amended_chain(drafter, request, key))


def recut_running(paths: Paths, store: Store, key: Identity, say: Callable[[str], None]) -> None:
    """Recut the running node's pipeline, as `murmura amend --recut` does."""
    if (daemon := daemon_of(paths)) is None:
        return
    request = Request(recut=True)
    store.keep(amended_chain(drafter_for(request, paths, store, daemon, key, say), request, key))
    daemon("amended")
