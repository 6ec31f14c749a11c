"""`murmura amend`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import (
    FiniteRange,
    LargeCount,
    PeerIdType,
    json_option,
    node_options,
    print_json,
    run_option,
)
from murmura.node.commands.create.hub import data_on_disk
from murmura.node.errors import ConfigError, PermissionRefusedError
from murmura.node.machine.host.files import exclusive
from murmura.node.machine.host.hints import complete_hints
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import Paths
from murmura.node.modes import info_of
from murmura.node.stored.amendments.drafting import Drafter, NewLength, Request
from murmura.node.stored.amendments.keys import find_key
from murmura.node.stored.amendments.running import daemon_of
from murmura.node.stored.amendments.signing import amended_chain, drafter_for
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.amendments.weights import Daemon, Rewind
from murmura.node.stored.forecast.memory import check_fits
from murmura.node.stored.history.participants import names_text, participants
from murmura.node.stored.members import known_members
from murmura.node.stored.moved_files import follow_moves
from murmura.node.stored.run.last_run import addressed_run
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.ids import PeerID
from murmura.protocols.member.allowlist import ALLOWED_MAX
from murmura.protocols.owner.amendments.amendment import CONTINUE
from murmura.protocols.owner.amendments.chain import Chain
from murmura.protocols.shown import shown

_PEER_OPTIONS: Final = ("allow", "disallow", "ban", "unban")


class _Length(click.ParamType[NewLength]):
    name = "[+]n"

    def __init__(self, unit: Literal["steps", "tokens", "passes"]) -> None:
        self._unit = unit

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> NewLength:
        text = str(value).strip()
        number = FiniteRange(0.0, 1e6, min_open=True) if self._unit == "passes" else LargeCount()
        return NewLength(
            number.convert(text.removeprefix("+"), param, ctx), self._unit, text.startswith("+")
        )


class _Rewind(click.ParamType[Rewind]):
    name = "step|best"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> Rewind:
        text = str(value).strip().lower().replace(",", "")
        if text == "best":
            return "best"
        if not text.isdecimal() or len(text) > 9:
            self.fail("give a step from `murmura checkpoints list`, or best", param, ctx)
        return int(text)


@click.command()
@click.option("--steps", type=_Length("steps"), help="New total length, or with + how much to add.")
@click.option("--tokens", type=_Length("tokens"), help="Like --steps, in tokens, e.g. +10M.")
@click.option("--passes", type=_Length("passes"), help="Like --steps, in passes over the data.")
@click.option("--lr", type=FiniteRange(1e-12, 1e6), metavar="RATE", help="New peak learning rate.")
@click.option(
    "--data",
    metavar="PATH",
    help="Replace the data, for those that have taken part. To add text, name a directory with the old and the new.",
)
@click.option(
    "--partial-data",
    is_flag=True,
    default=None,
    help="With --data: train on the usable rows, even if most of the data is left out.",
)
@click.option(
    "--context",
    type=click.IntRange(8, 1 << 20),
    metavar="N",
    help="With --data: new maximum sequence length. [default: fits the longest conversation]",
)
@click.option(
    "--rewind", type=_Rewind(), metavar="STEP|best", help="Continue from an earlier checkpoint."
)
@click.option(
    "--recut",
    is_flag=True,
    default=None,
    help="Divide a pipeline's layers among the present members, by their speed and memory.",
)
@click.option(
    "--stages",
    type=click.IntRange(1, 1024),
    metavar="N",
    help="With --recut: the number of stages, which then stays. [default: the fastest]",
)
@click.option(
    "--force",
    is_flag=True,
    default=None,
    help="Restart a pipeline even if members have, or may have, stored a further step.",
)
@click.option(
    "--allowlist/--no-allowlist",
    default=None,
    help="Restrict the run to its known members, or lift that.",
)
@click.option("--allow", multiple=True, metavar="PEER", help="Add a peer to the allowlist.")
@click.option("--disallow", multiple=True, metavar="PEER", help="Remove a peer from the allowlist.")
@click.option("--ban", multiple=True, metavar="PEER", help="Ban a peer on every node of the run.")
@click.option("--unban", multiple=True, metavar="PEER", help="Lift a ban made with --ban.")
@click.option(
    "--owner", type=PeerIdType(), help="Hand the run over to this key; see `murmura owner`."
)
@click.option(
    "--key",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Sign with this backup of the owner key.",
)
@json_option
@run_option
@node_options
def command(
    *,
    key: Path | None,
    as_json: bool,
    node: ChosenNode,
    **options: Any,
) -> None:
    """Change this node's run, whether it is running or finished. Without options, list the changes.

    Only the run's owner can amend it. The invite, the weights and the members stay: each node
    applies the change by itself, or when it is next online. See `murmura help amending`.
    """
    paths = node.paths()
    store = _store_of(paths)
    chain = store.newest()
    paths = replace(paths, named_run=chain.original.run_id)  # the node may be joining another run
    if given := {name: value for name, value in options.items() if value not in (None, ())}:
        if os.geteuid() != store.folder.stat().st_uid:
            raise PermissionRefusedError(f"run this command as the user who owns {paths.state_dir}")
        signer = find_key(
            chain.owner,
            (paths.state_dir, ChosenNode(config_file=node.config_file).paths().state_dir),
            key,
        )
        with ExitStack() as stack:
            if (daemon := daemon_of(paths)) is None:
                stack.enter_context(exclusive(paths.lock))
            request = _request(given, chain, daemon)
            drafter = replace(
                drafter_for(request, paths, store, daemon, signer, _say),
                members=_members(store, daemon, given),
                check_fits=partial(check_fits, config=node.settings().config),
            )
            chain = _amend(drafter, request, signer)
    _show(chain, as_json=as_json)


def _store_of(paths: Paths) -> Store:
    run_id = addressed_run(paths)
    if run_id is None:
        raise ConfigError(f"there is no run in {paths.state_dir}", "`murmura run` starts one")
    follow_moves(paths, run_id)
    folder = paths.run_dir(run_id)
    run = read_run_file(paths.kept_run(run_id))
    if not run.security.owner_key:
        raise ConfigError(
            f"the run {run.name} has no owner key, so it cannot be amended",
            "to continue from its weights in a new run, add the [start] table that `murmura checkpoints list` prints to a copy of its run file",
        )
    return Store(folder, with_model_folder(run, "", folder))


def _request(given: dict[str, Any], chain: Chain, daemon: Daemon | None) -> Request:
    lengths = [given.pop(unit) for unit in ("steps", "tokens", "passes") if unit in given]
    if len(lengths) > 1:
        raise click.UsageError("pass only one of --steps, --tokens and --passes")
    if "context" in given and "data" not in given:
        raise click.UsageError("--context requires --data")
    if "partial_data" in given and "data" not in given:
        raise click.UsageError("--partial-data requires --data")
    if "stages" in given and "recut" not in given:
        raise click.UsageError("--stages requires --recut")
    if "recut" in given and given.keys() & {"rewind", "data", "ban", "disallow"}:
        raise click.UsageError("apply --rewind, --data, --ban and --disallow before --recut")
    if given.get("data"):
        place = data_on_disk(given["data"], chain.run.data.subset, chain.run.data.train_split)
        given["data"] = str(Path(place).expanduser().absolute())
    for name in given.keys() & _PEER_OPTIONS:
        ids = (daemon("resolve", peer=p)["peer_id"] if daemon else p for p in given[name])
        given[name] = tuple(map(PeerIdType(), ids))
    return Request(length=lengths[0] if lengths else None, **given)


def _members(store: Store, daemon: Daemon | None, given: dict[str, Any]) -> frozenset[PeerID]:
    """Return the peers with which a new allowlist starts."""
    chain = store.newest()
    if chain.access.allowlist is not None or not given.keys() & {"allowlist", "allow", "disallow"}:
        return frozenset()
    if daemon is None:
        raise ConfigError(
            "an allowlist starts with the current members", "start the node with `murmura run`"
        )
    if signer := chain.original.security.owner:
        guests = (peer["peer_id"] for peer in daemon("guests")["guests"])
        return frozenset(map(PeerID.from_text, (signer, *guests)))
    connected = (PeerID.from_text(peer["peer_id"]) for peer in daemon("peers")["peers"])
    banned = {PeerID.from_text(ban["peer_id"]) for ban in daemon("bans")["bans"]}
    banned.update(chain.access.banned)
    known = dict.fromkeys((*connected, *known_members(store.folder, chain.run.mode)))
    members = [peer for peer in known if peer not in banned]
    room = ALLOWED_MAX - 1 - len(given.get("allow", ()))
    if len(members) > room:
        _say(f"The allowlist has room for only {room} of the {len(members)} known members.")
    return frozenset(members[:room])


def _amend(drafter: Drafter, request: Request, key: Identity) -> Chain:
    chain = amended_chain(drafter, request, key)
    effects = info_of(chain.run.mode).access_effects
    removed = list(effects(drafter.store.folder, drafter.chain.access, chain.access))
    drafter.store.keep(chain)
    for line in removed:
        _say(line)
    if drafter.daemon is None:
        _say("The node is stopped. `murmura run` applies the amendment and passes it on.")
    else:
        drafter.daemon("amended")
        _say("Keep this node online until another member has applied the amendment.")
    if chain.entries[-1].amendment.summary.startswith(CONTINUE):
        _say("Members keep their state, and training continues from the furthest one.")
    if request.data and chain.access.allowlist is not None:
        _say_audience(drafter, chain.access.allowlist)
    elif request.data and not (drafter.store.folder / "key").exists():
        _say(
            "This run is public, so members get the new data only from a node with `murmura run --share-text`."
        )
    return chain


def _say_audience(drafter: Drafter, allowlist: Sequence[PeerID]) -> None:
    names = participants(drafter.store.folder, drafter.chain.original)
    others = {peer: names.get(peer, "") for peer in allowlist if peer != drafter.me}
    _say(
        f"Only the nodes on the allowlist get the new data: {names_text(others) if others else 'this one'}."
        " `murmura amend --allow PEER` admits another, and `murmura amend --no-allowlist` anyone"
        " with the invite."
    )


def _show(chain: Chain, *, as_json: bool) -> None:
    access = chain.access
    report: dict[str, Any] = {
        "owner": str(chain.owner),
        "amendments": [entry.report() for entry in chain.entries],
        "allowlist": None if access.allowlist is None else list(map(str, access.allowlist)),
        "banned": list(map(str, access.banned)),
    }
    if as_json:
        print_json({"schema_version": 1, **report})
        return
    click.echo(f"owner      {chain.owner}")
    for key in ("allowlist", "banned"):
        for peer in report[key] or ():
            click.echo(f"{key:<10} {peer}")
    for entry in report["amendments"]:
        when = "" if entry["step"] is None else f" at step {entry['step']}"
        click.echo(f"amendment {entry['number']}{when}: {shown(entry['summary'])}")
    if not chain.entries:
        click.echo("no amendments")


def _say(line: str) -> None:
    click.echo(complete_hints(line), err=True)
