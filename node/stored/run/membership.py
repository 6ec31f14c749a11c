"""The node's run membership: the run, its key and its bootstrap addresses.

The state directory stores, per run, its canonical bytes (so that a returning node need not fetch
them), the key of a private run, and recently responsive addresses.
"""

from __future__ import annotations

import logging
import secrets
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgpack

from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import KEPT_RUN, Paths, make_private_dir
from murmura.node.modes import info_of
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.relay_pass import resolve_pass
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.node.stored.run_file.reading import known_here, read_run_file, warnings_about
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.addresses import has_port_zero, is_loopback, is_open, is_public
from murmura.protocols.network.invite import (
    ADDRESSES_MAX,
    RUN_KEY_BYTES,
    Invite,
    InviteError,
    check_address,
    invite_from_text,
)
from murmura.protocols.network.relay_access import RelayPass, room_of
from murmura.protocols.run import RunSpec, run_from_canonical_bytes_untrusted

log = logging.getLogger(__name__)

REMEMBERED_MAX: Final = 64
"""Addresses stored. One that responds is enough to rejoin."""
ADDRESSES_OF_ONE_MAX: Final = 3
"""Addresses stored per peer. A machine has several, and may change networks."""


@dataclass(slots=True)
class Membership:
    """The node's one run."""

    run_id: RunID
    folder: Path
    spec: RunSpec | None
    """None until a peer has sent it."""
    run_key: bytes | None
    """None for a public run."""
    addresses: tuple[str, ...]
    """Bootstrap addresses from the invite and the settings."""
    first: bool
    """This node starts the swarm, so there are no peers to look for."""
    named: frozenset[PeerID] = frozenset()
    """With a run file: the bootstrap peers, one of which starts an empty run (protocols.founding)."""
    was_with_others: bool = False
    """The run had other members when this node was last in it, and they may have continued."""
    remembered: list[str] = field(default_factory=list)
    """Recently responsive addresses, newest first."""
    relay: RelayPass | None = None
    """For the standalone relay at which the members meet."""

    on_joined: Callable[[], None] | None = None
    """Set while a join is unconfirmed."""

    _original: RunSpec | None = None
    followers: tuple[str, ...] = ()
    """Addresses from the team's earlier runs, whose members have yet to learn of this one."""

    @property
    def run(self) -> RunSpec:
        """The run. Raises NodeError before it is known."""
        if self.spec is None:
            raise NodeError("the run file has not been fetched from a peer yet")
        return self.spec

    @property
    def original(self) -> RunSpec | None:
        """The run without its amendments, whose hash is the run id."""
        return self._original or self.spec

    def amend(self, run: RunSpec) -> None:
        self._original = self.original
        self.spec = run

    def learn(self, canonical: bytes) -> RunSpec:
        """Verify and store a run sent by a peer. Raises RemoteProtocolError if it is the wrong run."""
        self.spec = run_from_canonical_bytes_untrusted(canonical, self.run_id)
        self._keep("run.msgpack", canonical)
        self.confirm_join()
        return self.spec

    def confirm_join(self) -> None:
        if (on_joined := self.on_joined) is not None:
            self.on_joined = None
            on_joined()

    def remember(self, address: str) -> None:
        """Keep an address that answered, for the next start."""
        if self.remembered[:1] == [address]:
            return
        rest = [known for known in self.remembered if known != address]
        self.remembered = [address, *rest][:REMEMBERED_MAX]
        self._keep("peers.msgpack", bytes(msgpack.packb(self.remembered)))

    def note_members(self, addresses: Iterable[str]) -> None:
        """Store the addresses of members that we have not dialled, as further ways to rejoin.

        Args:
          addresses: one for each member currently in the DHT.
        """
        remembered = with_members(self.remembered, list(addresses))
        if remembered != self.remembered:
            self.remembered = remembered
            self._keep("peers.msgpack", bytes(msgpack.packb(self.remembered)))

    def _keep(self, name: str, data: bytes) -> None:
        """Write a file for the next start. A disk that is full now must not keep us out of the swarm."""
        try:
            write_atomically(self.folder / name, data)
        except NodeError as error:
            log.warning("not saved for the next start: %s", error)

    def targets(self, own: PeerID) -> list[str]:
        """Return the addresses to dial, without duplicates or our own."""
        unique = _usable((*self.addresses, *self.remembered))
        return [address for address in unique if check_address(address) != own]

    def invite(self, own_addresses: Sequence[str]) -> Invite:
        """Return an invite with our addresses and some known peers', likely reachable ones first.

        Public addresses lead, so that the invite of a node behind NAT works through other members.
        """
        candidates = _usable(
            (*sorted(own_addresses, key=is_loopback), *self.addresses, *self.remembered)
        )
        abroad = [address for address in candidates if not is_loopback(address)]
        abroad.sort(key=lambda address: (not is_open(address), not is_public(address)))
        chosen = tuple(abroad or candidates)[:ADDRESSES_MAX]
        return Invite(
            run=self.run_id, addresses=chosen, run_key=self.run_key or b"", relay=self.relay
        )


def way_to(addresses: Sequence[str]) -> str:
    """Return the address to dial and store for a member; loopback only if it has no other."""
    return min(addresses, key=lambda address: (has_port_zero(address), is_loopback(address)))


def with_members(remembered: Sequence[str], present: Sequence[str]) -> list[str]:
    """Return the addresses to store, updated with the members' current ones.

    Current addresses precede old ones, with at most ADDRESSES_OF_ONE_MAX per peer, so that one that
    often moves cannot evict the others. If space runs out, present members take priority.
    """
    news = [address for address in present if address not in remembered]
    if not news:
        return list(remembered)
    here = {check_address(address) for address in present}
    moved = {check_address(address): address for address in news}
    merged: dict[str, None] = {}
    for address in remembered:
        if (now := moved.pop(check_address(address), None)) is not None:
            merged[now] = None
        merged[address] = None
    merged |= dict.fromkeys(moved.values())
    counts: Counter[PeerID] = Counter()
    kept = []
    for address in merged:
        peer = check_address(address)
        counts[peer] += 1
        if counts[peer] <= ADDRESSES_OF_ONE_MAX:
            kept.append(address)
    if len(kept) > REMEMBERED_MAX:
        kept.sort(key=lambda address: check_address(address) not in here)
    return kept[:REMEMBERED_MAX]


def resolve(
    config: NodeConfig, paths: Paths, me: PeerID | None = None, *, run: RunSpec | None = None
) -> Membership:
    """Resolve the run from the settings and the stored state. Raises ConfigError.

    Args:
      me: None if no node is going to be started. Nothing is stored then.
      run: replaces the setting `run`, for callers without a file.
    """
    invite = read_invite(config)
    spec = run
    if spec is None and config.run:
        spec = read_run_file(Path(config.run).expanduser(), known=known_here(config, paths))
        for warning in warnings_about(spec):
            log.warning("run file: %s", warning)
    if spec is None and invite is None:
        raise ConfigError(
            "no run to take part in",
            "`murmura run --join INVITE` joins one, `murmura run TEXT` or `murmura run --run FILE` starts one",
        )
    if spec is not None and invite is not None and spec.run_id != invite.run:
        raise ConfigError(
            f"the run file {config.run} is run {spec.run_id.short}, the invite is for run {invite.run.short}",
            "use either `murmura run --run FILE` or `murmura run --join INVITE`",
        )
    run_id = spec.run_id if spec is not None else invite.run if invite is not None else None
    assert run_id is not None
    folder = paths.run_dir(run_id)
    if me is not None:
        _check_shared_key(config, folder)
        make_private_dir(folder)
    is_given = spec is not None
    spec = spec or stored_spec(folder, run_id)
    addresses = (*(invite.addresses if invite else ()), *config.bootstrap)
    remembered = [] if config.new_swarm else kept_addresses(folder)
    others = not config.new_swarm and last_members(spec, folder) - {me}
    has_contacts = bool(addresses or remembered or others or (invite and invite.relay))
    if invite is not None and not (has_contacts or config.new_swarm):
        raise ConfigError(
            "this invite names no address",
            "ask for a fresh one, made while that node has a network, or name a peer with `murmura run --bootstrap MULTIADDR`",
        )
    named = config.bootstrap if config.run and not config.new_swarm else ()
    if invite is not None and spec is not None and not (config.run or run):
        _check_audience(folder, invite)
    run_key = _key(folder, invite, private=config.private)
    relay = None
    if me is not None:
        if run_key:  # first, since a stored run without a key is public
            write_atomically(folder / "key", run_key)
        if spec is not None and is_given:
            write_atomically(folder / KEPT_RUN, spec.canonical_bytes())
        relay = resolve_pass(folder, invite, config.relay_token, room_of(run_id, run_key))
    return Membership(
        run_id=run_id,
        folder=folder,
        spec=spec and with_model_folder(spec, config.model, folder),
        run_key=run_key,
        relay=relay,
        addresses=() if config.new_swarm else addresses,
        first=config.new_swarm or not has_contacts,
        named=frozenset(map(check_address, named)),
        was_with_others=bool(others),
        remembered=remembered,
    )


def read_invite(config: NodeConfig) -> Invite | None:
    """Return the invite of the settings, if they have one. Raises ConfigError."""
    if not config.join:
        return None
    try:
        return invite_from_text(config.join)
    except InviteError as error:
        raise ConfigError(
            f"invalid invite: {error}", "ask for a fresh one: `murmura invite` prints it"
        ) from error


def _check_audience(folder: Path, invite: Invite) -> None:
    """Anybody who knows a run's ID can write an invite, and would receive its data and model."""
    path = folder / "key"
    if path.exists() and path.read_bytes() != invite.run_key:
        raise ConfigError(
            "this node has stored that private run, but the invite does not have its key",
            f"to give the run's data and model to the members of this invite, delete {path}",
        )


def _check_shared_key(config: NodeConfig, folder: Path) -> None:
    """Nodes that each created a key of their own would refuse each other."""
    expects_peers = config.bootstrap and not (config.join or config.new_swarm)
    has_audience = config.private is not None or (folder / "key").exists() or _has_started(folder)
    if expects_peers and not has_audience:
        raise ConfigError(
            "a new run is private, so nodes that meet through `bootstrap` need the same invite",
            "start each with `murmura run FILE --join INVITE`; `murmura invite --new FILE` creates"
            " one if no member is running. `murmura run FILE --public` lets anyone join instead",
        )


def _has_started(folder: Path) -> bool:
    """The run file alone may be left from `murmura bench`, which chooses no audience."""
    return (folder / KEPT_RUN).exists() and any(path.name != KEPT_RUN for path in folder.iterdir())


def _key(folder: Path, invite: Invite | None, *, private: bool | None) -> bytes | None:
    """Return the invite's key, else the stored one, else a new one unless the run is public."""
    path = folder / "key"
    if invite is not None:
        return invite.run_key or None
    if path.exists():
        key = path.read_bytes()
        if len(key) != RUN_KEY_BYTES:
            raise ConfigError(f"{path} is not a run key", "remove it and join with a fresh invite")
        if private is False:
            log.warning("this run stays private; to make it public, delete %s and restart", path)
        return key
    is_public_run = _has_started(folder) if private is None else not private
    return None if is_public_run else secrets.token_bytes(RUN_KEY_BYTES)


def kept_addresses(folder: Path) -> list[str]:
    """Load the remembered addresses. A corrupt file only loses them."""
    try:
        data = unpack_untrusted((folder / "peers.msgpack").read_bytes())
    except (OSError, RemoteProtocolError):
        return []
    known = data[:REMEMBERED_MAX] if isinstance(data, list) else []
    return [address for address in known if isinstance(address, str) and _is_address(address)]


def last_members(spec: RunSpec | None, folder: Path) -> frozenset[PeerID]:
    """Return the members that the mode recorded when this node last left the run."""
    return info_of(spec.mode).last_members(folder) if spec is not None else frozenset()


def _usable(addresses: Iterable[str]) -> list[str]:
    return [address for address in dict.fromkeys(addresses) if not has_port_zero(address)]


def _is_address(address: str) -> bool:
    try:
        check_address(address)
    except InviteError:
        return False
    return True
