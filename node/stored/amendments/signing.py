"""Signs and stores amendments. Functions raise NodeError."""

from __future__ import annotations

from collections.abc import Callable

from murmura.node.errors import ConfigError
from murmura.node.machine.host.identity import Identity, verify_signature
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.drafting import Drafter, NewLength, Request
from murmura.node.stored.amendments.keys import find_key
from murmura.node.stored.amendments.running import ask_furthest, ask_standings, daemon_of
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.amendments.chain import Chain, Signed
from murmura.protocols.amendments.hold import permit_statement
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import RunID
from murmura.protocols.schema import SchemaError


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
    chain = store.newest()
    drafter = Drafter(
        store=store,
        chain=chain,
        daemon=None,
        me=Identity.load(paths.identity).peer_id,
        members=frozenset(),
        say=lambda line: None,
    )
    key = find_key(chain.owner, [paths.state_dir])
    store.keep(amended_chain(drafter, Request(length=NewLength(steps)), key))


def recut_running(paths: Paths, store: Store, key: Identity, say: Callable[[str], None]) -> None:
    """Recut the running node's pipeline, with the checks of `murmura amend --recut`."""
    if (daemon := daemon_of(paths)) is None:
        return
    chain = store.newest()
    me = Identity.load(paths.identity).peer_id
    drafter = Drafter(
        store=store,
        chain=chain,
        daemon=daemon,
        me=me,
        members=frozenset(),
        say=say,
        standings=ask_standings(daemon),
        furthest=ask_furthest(daemon),
        permit=key.sign(permit_statement(chain, me)),
    )
    store.keep(amended_chain(drafter, Request(recut=True), key))
    daemon("amended")
