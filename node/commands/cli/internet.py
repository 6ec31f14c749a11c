"""The one question by which `train` and `join` get consent to the setting `internet`."""

from __future__ import annotations

import os

import click
import trio

from murmura.node.machine.host.changes import ORIGIN
from murmura.node.machine.host.changing import store_changes
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.machine.public_address import consent_text, has_router_address
from murmura.node.machine.reachability.reaching import any_answers
from murmura.node.machine.rented import with_mapped_port
from murmura.node.stored.run.membership import read_invite
from murmura.protocols.network.addresses import address_problem, is_open, port_of
from murmura.protocols.network.invite import Invite


def settled_for_owner(effective: EffectiveSettings, *, asks: bool) -> EffectiveSettings:
    """Ask once on each machine. Raises Abort, NodeError."""
    is_due = asks and effective.setting("internet").origin == "default"
    return _settled(effective, "Will machines join from another network?" if is_due else "")


def settled_for_guest(effective: EffectiveSettings, *, asks: bool) -> EffectiveSettings:
    """Ask if the invite is from a home that needs a reply code. Raises Abort, NodeError."""
    invite = read_invite(effective.config)
    assert invite is not None
    is_due = asks and _is_unsettled(effective) and _needs_reply(invite)
    return _settled(effective, "Is the inviter on another network?" if is_due else "")


def _needs_reply(invite: Invite) -> bool:
    """The port that a router has forwarded may be closed by now, so this dials it."""
    if invite.relay or not has_router_address(invite.addresses):
        return False
    ways = (each for each in invite.addresses if is_open(each) and not address_problem(each))
    places = [(address.split("/")[2], port_of(address) or 0) for address in ways]
    is_answered: bool = trio.run(any_answers, places)
    return not is_answered


def _settled(effective: EffectiveSettings, question: str) -> EffectiveSettings:
    """A flag answers the question, and is remembered like an answer."""
    config = effective.config
    typed = [each.value for each in effective.given if each.key == "internet" and each.is_typed]
    if typed:
        answer = typed[-1]
    elif question and _is_unsettled(effective):
        answer = click.confirm(f"{question} {consent_text(config)}", err=True)
    else:
        return effective
    make_private_dir(effective.paths.state_dir)
    store_changes(effective, {"internet": answer})
    return effective.with_values(ORIGIN, internet=answer)


def _is_unsettled(effective: EffectiveSettings) -> bool:
    """Not if the user has answered, has chosen another way to connect, or has confined the node."""
    config = effective.config
    if effective.setting("internet").is_configured:
        return False
    ways = (config.announce, config.relay_token, config.public_ip, config.stun, config.port_map)
    is_rented = bool(with_mapped_port(config.listen, os.environ)[1])
    is_confined = not any(address.startswith("/ip4/0.0.0.0/") for address in config.listen)
    return not (config.internet or any(ways) or is_rented or is_confined)
