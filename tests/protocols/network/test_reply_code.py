"""A reply code is valid only for its run, and names only plain addresses."""

import pytest

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.codes import CodeError
from murmura.protocols.network.reply_code import (
    is_whole,
    punch_targets,
    reply_code,
    reply_from_text,
)

PEER = PeerID.from_ed25519(bytes(32))
RUN, KEY = RunID(bytes(32)), b"k" * 32
ADDRESS = "/ip6/2001:db8::1/tcp/9"


@pytest.mark.parametrize(("run", "key"), [(RUN, None), (RUN, b"x" * 32), (RunID(KEY), KEY)])
def test_a_code_needs_the_runs_invite(run, key):
    text = reply_code(PEER, [ADDRESS], run, key)
    assert reply_from_text(text, run, key).addresses == (ADDRESS,)
    with pytest.raises(CodeError, match="another run"):
        reply_from_text(text, RUN, KEY)


@pytest.mark.parametrize("address", ["/unix/tmp/socket", f"{ADDRESS}/p2p-circuit", "\x1b[2J"])
def test_other_addresses_are_refused(address):
    with pytest.raises(CodeError, match="invalid address"):
        reply_from_text(reply_code(PEER, [address], RUN, KEY), RUN, KEY)


def test_only_public_ip_addresses_are_punched():
    others = ["/ip4/10.0.0.1/tcp/9", "/dns4/example.org/tcp/9", "/ip4/192.0.2.1/tcp/x"]
    assert punch_targets([*others, ADDRESS]) == ["/ip6/2001:db8::1/udp/9/quic-v1"]


def test_a_code_is_whole_with_the_words_before_it_and_with_line_breaks():
    peer = PeerID.from_ed25519(bytes(32))
    code = reply_code(peer, ["/ip4/192.0.2.1/udp/1/quic-v1"], RunID(bytes(32)), None)
    assert is_whole(f"send them this reply code: murmura connect {code[:60]}\n{code[60:]}\n")
    assert not is_whole(code[:60])
