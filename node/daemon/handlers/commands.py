"""The daemon's command handlers, by name. Each `murmura COMMAND` calls one of them."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgpack
import trio

from murmura.node.daemon.amendments.service import Amendments
from murmura.node.daemon.handlers.generating import generation_commands
from murmura.node.daemon.handlers.members import member_rows
from murmura.node.daemon.handlers.replacing import replacing_commands
from murmura.node.daemon.joining import replying
from murmura.node.daemon.monitoring.disclosure import stop_warning
from murmura.node.daemon.monitoring.status import SCHEMA_VERSION, build_status
from murmura.node.daemon.participation.crediting import ask_members
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.participation.recording import history_of
from murmura.node.daemon.training.mode_duty import DutyService
from murmura.node.daemon.training.service import TrainingService
from murmura.node.errors import ControlError, file_error
from murmura.node.machine.control.server import Handler, Params
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.logs import utc_text
from murmura.node.machine.host.page_link import page_link
from murmura.node.machine.p2pd.addresses import is_relayed
from murmura.node.machine.p2pd.overlay import on_overlay, overlay_interfaces
from murmura.node.machine.public_address import consent_text
from murmura.protocols.ids import PeerID
from murmura.protocols.member.bans import BAN_S
from murmura.protocols.network.addresses import is_loopback
from murmura.protocols.schema import encode
from murmura.protocols.status.node import NodeStatus
from murmura.protocols.status.services import AmendmentsSection
from murmura.swarm.inputs.model_files.folder import is_gguf
from murmura.swarm.mode import NotReadyError

PROTOCOL_VERSION: Final = 1
PAUSE_S_MAX: Final = 366 * 86_400.0
BAN_S_MAX: Final = 10 * PAUSE_S_MAX
_WHOLE_ID: Final = "`murmura peers` lists the full IDs"


def command_table(participation: Participation) -> dict[str, Handler]:
    """Return every command this daemon answers."""
    commands = _Commands(participation)
    return {
        "version": commands.version,
        "status": commands.status,
        "history": commands.history,
        "peers": commands.peers,
        "members": partial(member_rows, participation),
        "id": commands.id,
        "invite": commands.invite,
        "page": commands.page,
        "connect": commands.connect,
        "drain": commands.drain,
        "ended": commands.ended,
        "pause": commands.pause,
        "resume": commands.resume,
        "train_now": commands.train_now,
        "export": commands.export,
        "publish": commands.publish,
        "bans": commands.bans,
        "ban": commands.ban,
        "pardon": commands.pardon,
        "guests": commands.guests,
        "admit": commands.admit,
        "resolve": commands.resolve,
        "amended": commands.amended,
        "gather": commands.gather,
        "survey": commands.survey,
        "furthest": commands.furthest,
        "recut": commands.recut,
        **generation_commands(participation),
        **replacing_commands(participation),
    }


class _Commands:
    def __init__(self, participation: Participation) -> None:
        self._participation = participation
        self._machine = participation.machine

    async def version(self, params: Params) -> dict[str, Any]:
        return {
            "control_version": PROTOCOL_VERSION,
            "state": self._machine.lifecycle.snapshot.state.value,
        }

    async def status(self, params: Params) -> NodeStatus:
        return build_status(self._participation, now_unix_s=unix_s())

    async def history(self, params: Params) -> dict[str, Any]:
        """Return the run's curves and their marks."""
        return {"schema_version": SCHEMA_VERSION, **history_of(self._participation)}

    async def peers(self, params: Params) -> dict[str, Any]:
        """List the connected peers with each service's information on them."""
        faults = self._machine.guard.faults()
        described = self._machine.services.described_peers()
        relayed = self._machine.network.relayed_peers()
        return {
            "schema_version": SCHEMA_VERSION,
            "peers": [
                {
                    **self._named(peer),
                    "faults": faults.get(peer, 0),
                    "relayed": peer in relayed,
                    **described.get(str(peer), {}),
                }
                for peer in sorted(await self._machine.host.peers())
            ],
        }

    async def id(self, params: Params) -> dict[str, Any]:
        return {
            "schema_version": SCHEMA_VERSION,
            "peer_id": str(self._machine.peer_id),
            "addresses": list(self._machine.host.addresses()),
        }

    async def invite(self, params: Params) -> dict[str, Any]:
        await self._machine.network.refresh_addresses()
        addresses = await self._machine.wait_for_addresses()
        if not addresses:
            raise ControlError(
                "not-now", "the transport has no addresses yet", "try again in a second"
            )
        invite = self._participation.membership.invite(addresses)
        command = self._participation.join_command()
        return {
            "schema_version": SCHEMA_VERSION,
            "invite": invite.to_text(),
            "run_id": str(invite.run),
            "addresses": list(invite.addresses),
            "overlay_addresses": on_overlay(invite.addresses, overlay_interfaces()),
            "relay_addresses": list(invite.relay.at.addresses) if invite.relay else [],
            "secret": invite.is_secret,
            "command": command.text(invite.to_text()),
            "join_command": command.short_text(invite.to_text()),
            "note": command.note or None,
            "reach": replying.reach_of(invite),
            "is_loopback": all(map(is_loopback, invite.addresses)),
            "own_addresses": [a for a in invite.addresses if a in addresses and not is_relayed(a)],
            "internet": self._machine.config.internet,
            "internet_consent": consent_text(self._machine.config),
        }

    async def page(self, params: Params) -> dict[str, Any]:
        if self._participation.is_previewing:
            raise ControlError(
                "not-now",
                "this node is still waiting for a member of the run to answer",
                "its terminal prints the link once it has joined",
            )
        if not (self._machine.config.page and (link := page_link(self._machine.paths.state_dir))):
            raise ControlError(
                "not-now", "this node serves no control page", "start it with `murmura run --page`"
            )
        return {"schema_version": SCHEMA_VERSION, "link": link}

    async def connect(self, params: Params) -> dict[str, Any]:
        code = str(params.get("code", ""))
        peer = await replying.connect(self._machine, self._participation.membership, code)
        return {"schema_version": SCHEMA_VERSION, **self._named(peer)}

    async def drain(self, params: Params) -> dict[str, Any]:
        deadline_s = params.get("deadline_s", self._machine.config.drain_s)
        if isinstance(deadline_s, bool) or not isinstance(deadline_s, int | float):
            raise ControlError("bad-params", "deadline_s must be a number of seconds")
        if not 0 <= deadline_s <= 3600:
            raise ControlError("bad-params", "deadline_s must be 0 to 3600 seconds")
        self._machine.lifecycle.drain(
            "asked by `murmura stop` or `murmura drain`",
            float(deadline_s),
            waits_for_disk=params.get("waits_for_disk") is True,
        )
        warning = stop_warning(self._participation)
        return {"deadline_seconds": float(deadline_s), **({"warning": warning} if warning else {})}

    async def ended(self, params: Params) -> dict[str, Any]:
        """Respond after the drain, with any state that could not be saved and the reason."""
        await self._machine.released.wait()
        return {"schema_version": SCHEMA_VERSION, "lost": self._participation.checkpoints.unsaved}

    async def pause(self, params: Params) -> dict[str, Any]:
        for_s: Any = params.get("for_s")
        if for_s is not None and (isinstance(for_s, bool) or not isinstance(for_s, int | float)):
            raise ControlError("bad-params", "for_s must be a number of seconds")
        if for_s is not None and not 0 < for_s <= PAUSE_S_MAX:
            raise ControlError("bad-params", f"for_s must be at most {PAUSE_S_MAX:.0f} seconds")
        return {"schema_version": SCHEMA_VERSION, **self._machine.pausing.pause(for_s)}

    async def resume(self, params: Params) -> dict[str, Any]:
        return {"schema_version": SCHEMA_VERSION, **self._machine.pausing.resume()}

    async def train_now(self, params: Params) -> dict[str, Any]:
        return {"schema_version": SCHEMA_VERSION, **self._machine.pausing.train_now()}

    async def export(self, params: Params) -> dict[str, Any]:
        path = Path(str(params.get("path", "")))
        if not path.is_absolute():
            raise ControlError("bad-params", "export needs an absolute path")
        options = {name: value for name, value in params.items() if name != "path"}
        # Check first, since gathering a large model takes minutes.
        if not await trio.Path(path.parent).is_dir():
            raise ControlError(
                "bad-params",
                f"the directory {path.parent} does not exist",
                "create it, or choose another path",
            )
        spec = self._participation.membership.spec
        is_folder = spec is not None and spec.model.directory and not is_gguf(path)
        there = trio.Path(path)
        if await there.exists() and not await (there.is_dir if is_folder else there.is_file)():
            what = "folder" if is_folder else "file"
            raise ControlError(
                "bad-params", f"{path} exists and is not a {what}", "choose another path"
            )
        if training := self._participation.training:
            await ask_members(self._participation)  # for the list of contributors
            facts = await training.export(path, options)
            return {"schema_version": SCHEMA_VERSION, **facts}
        raise ControlError(
            "not-now",
            "this node has no model to export yet",
            "it has one once `murmura status` says serving; if it is paused, use `murmura resume`",
        )

    async def publish(self, params: Params) -> dict[str, Any]:
        """Publish or withdraw this node's expert."""
        if not isinstance(published := params.get("published"), bool):
            raise ControlError("bad-params", "published must be true or false")
        for member in self._machine.services.members:
            service = member.service
            if isinstance(service, DutyService | TrainingService) and (
                mode := service.publishing()
            ):
                try:
                    copies = await mode.set_published(published=published)
                except NotReadyError as error:
                    raise ControlError("not-now", str(error), "see `murmura status`") from error
                except OSError as error:
                    raise file_error(error, "cannot store the change") from error
                return {"schema_version": SCHEMA_VERSION, "published": published, "copies": copies}
        raise ControlError(
            "not-now",
            "this node is not taking part in a run of routed experts",
            "see `murmura status`",
        )

    async def bans(self, params: Params) -> dict[str, Any]:
        """List the banned peers with reason and expiry."""
        return {
            "schema_version": SCHEMA_VERSION,
            "bans": [
                {
                    **self._named(ban.peer),
                    "reason": ban.reason,
                    "since": utc_text(ban.since_s),
                    "until": utc_text(ban.until_s),
                    "evidence": ban.proof.hex() or None,
                }
                for ban in self._machine.banning.live()
            ],
            "banned_by_owner": list(map(self._named, self._participation.allowlist.access.banned)),
        }

    async def ban(self, params: Params) -> dict[str, Any]:
        for_s: Any = params.get("for_s", BAN_S)
        if isinstance(for_s, bool) or not isinstance(for_s, int | float):
            raise ControlError("bad-params", "for_s must be a number of seconds")
        if not 0 < for_s <= BAN_S_MAX:
            raise ControlError("bad-params", f"for_s must be at most {BAN_S_MAX:.0f} seconds")
        peer = await self._peer(params)
        if peer == self._machine.peer_id:
            raise ControlError("bad-params", "this is the node itself")
        self._machine.banning.ban(peer, str(params.get("reason", "")), for_s=for_s)
        return {"schema_version": SCHEMA_VERSION, "peer_id": str(peer)}

    async def pardon(self, params: Params) -> dict[str, Any]:
        peer = await self._peer(params)
        was_banned = self._machine.banning.pardon(peer)
        return {
            "schema_version": SCHEMA_VERSION,
            "peer_id": str(peer),
            "was_banned": was_banned,
            "banned_by_owner": peer in self._participation.allowlist.access.banned,
        }

    async def guests(self, params: Params) -> dict[str, Any]:
        """List the allowlisted peers and those requesting admission."""
        participation = self._participation
        owner = participation.allowlist.owner
        return {
            "schema_version": SCHEMA_VERSION,
            "owner": None if owner is None else str(owner),
            "guests": [self._named(peer) for peer in participation.allowlist.peers],
            "amended": participation.allowlist.access.allowlist is not None,
            "knocking": [self._named(peer) for peer in participation.allowlist.knocking],
        }

    async def admit(self, params: Params) -> dict[str, Any]:
        peer = await self._peer(params)
        self._participation.allowlist.admit(peer, remove=bool(params.get("remove")))
        return {"schema_version": SCHEMA_VERSION, "peer_id": str(peer)}

    async def resolve(self, params: Params) -> dict[str, Any]:
        return self._named(await self._peer(params))

    async def amended(self, params: Params) -> AmendmentsSection:
        """Load the amendment that `murmura amend` has stored."""
        self._amendments.reload()
        return self._amendments.status()

    async def gather(self, params: Params) -> dict[str, Any]:
        """Download other members' checkpoints of a step into a directory."""
        step = params.get("step")
        into = Path(str(params.get("into")))
        if not isinstance(step, int) or not into.is_absolute():
            raise ControlError("bad-params", "gather needs a step and an absolute path")
        await self._amendments.gathering.gather(str(params.get("phase")), step, into)
        return {}

    async def survey(self, params: Params) -> dict[str, Any]:
        """Return the positions of this node and the members, as hex-encoded msgpack."""
        survey = await self._amendments.surveying.survey()
        return {"survey": msgpack.packb(encode(survey)).hex()}

    async def furthest(self, params: Params) -> dict[str, Any]:
        """Return how far the disks of a pipeline's members reach, as hex-encoded msgpack."""
        return {"furthest": msgpack.packb(encode(await self._amendments.disks.furthest())).hex()}

    async def recut(self, params: Params) -> dict[str, Any]:
        """Hold the run, write its state, and return a new cut as hex-encoded msgpack."""
        stages = params.get("stages")
        path = Path(str(params.get("path")))
        permit = str(params.get("permit"))
        if not (isinstance(stages, int) and stages >= 0 and path.is_absolute()):
            raise ControlError("bad-params", "recut needs a number of stages and an absolute path")
        if not re.fullmatch("[0-9a-f]{128}", permit):
            raise ControlError("bad-params", "recut needs the owner's signature")
        holding = self._amendments.holding
        gathered = await holding.prepare_recut(bytes.fromhex(permit), stages, path)
        return {"gathered": msgpack.packb(encode(gathered)).hex()}

    @property
    def _amendments(self) -> Amendments:
        if (service := self._machine.services.find(Amendments)) is None:
            raise ControlError("not-now", "this node is not in a run with an owner key")
        return service

    def _named(self, peer: PeerID) -> dict[str, Any]:
        return {"peer_id": str(peer), "name": self._participation.names.known.get(peer)}

    async def _peer(self, params: Params) -> PeerID:
        """Resolve a peer from its full ID, or from the name or ID suffix shown in the status."""
        participation = self._participation
        text = str(params.get("peer", ""))
        unheard = [ban.peer for ban in self._machine.banning.live()]
        unheard += [*participation.allowlist.knocking, *participation.allowlist.peers]
        unheard += [
            *participation.allowlist.access.banned,
            *(participation.allowlist.access.allowlist or ()),
        ]
        known = {*participation.names.known, *unheard, *await self._machine.host.peers()}
        found = [p for p in known if text in (str(p), p.short, participation.names.known.get(p))]
        if len(found) == 1:
            return found[0]
        if found:
            raise ControlError("bad-params", f"{len(found)} peers are called {text!r}", _WHOLE_ID)
        try:
            peer = PeerID.from_text(text)
            peer.ed25519_public_key()
            return peer
        except ValueError as error:
            raise ControlError("bad-params", f"no peer is called {text!r}", _WHOLE_ID) from error
