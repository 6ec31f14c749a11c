"""The one question by which `train` and `join` get consent to the setting `internet`."""

from __future__ import annotations

import os

import click

from murmura.node.daemon.joining.replying import reach_of
from murmura.node.machine.host.changes import ORIGIN
from murmura.node.machine.host.changing import store_changes
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.machine.public_address import consent_text
from murmura.node.machine.rented import with_mapped_port
from murmura.node.stored.run.membership import read_invite


def settled_for_owner(effective: EffectiveSettings, *, asks: bool) -> EffectiveSettings:
    """Ask once on each machine. Raises Abort, NodeError."""
    is_due = asks and effective.setting("internet").origin == "default"
    return _settled(effective, "Will machines join from another network?" if is_due else "")


def settled_for_guest(effective: EffectiveSettings, *, asks: bool) -> EffectiveSettings:
    """Ask if the invite is from a home that expects a reply code. Raises Abort, NodeError."""
    invite = read_invite(effective.config)
    assert invite is not None
    is_due = asks and reach_of(invite) == "with a reply"
    return _settled(effective, "Is the inviter on another network?" if is_due else "")


def _settled(effective: EffectiveSettings, question: str) -> EffectiveSettings:
    """A flag answers the question, and is remembered like an answer."""
    config = effective.config
    typed = [each.value for each in effective.given if each.key == "internet" and each.is_typed]
    if typed:
        answer = typed[-1]
    elif question and _needs_consent(config) and not effective.setting("internet").is_configured:
        answer = click.confirm(f"{question} {consent_text(config)}", err=True)
    else:
        return effective
    make_private_dir(effective.paths.state_dir)
    store_changes(effective, {"internet": answer})
    return effective.with_values(ORIGIN, internet=answer)


def _needs_consent(config: NodeConfig) -> bool:
    """Not if the user has chosen another way to connect, or has confined the node."""
    ways = (config.announce, config.relay_token, config.public_ip, config.stun, config.port_map)
    is_rented = bool(with_mapped_port(config.listen, os.environ)[1])
    is_confined = not any(address.startswith("/ip4/0.0.0.0/") for address in config.listen)
    return not (config.internet or any(ways) or is_rented or is_confined)
