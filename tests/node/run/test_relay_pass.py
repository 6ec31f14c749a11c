"""Which relay a start uses."""

from murmura.node.stored.run.relay_pass import resolve_pass
from murmura.protocols.network.invite import Invite
from testkit.protocols.relays import ONE, OTHER, TOKEN


def test_a_pass_is_kept_until_an_invite_replaces_it_or_it_is_turned_off(tmp_path):
    for token in (TOKEN.to_text(), ""):
        assert resolve_pass(tmp_path, None, token, ONE) == TOKEN.pass_for(ONE)
    invite = Invite(run=ONE, relay=TOKEN.pass_for(OTHER))
    assert resolve_pass(tmp_path, invite, TOKEN.to_text(), ONE) == invite.relay
    for token in ("off", ""):
        assert resolve_pass(tmp_path, None, token, ONE) is None
