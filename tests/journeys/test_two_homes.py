"""Two friends behind routers follow their screens. Every server is inside the namespaces.

With TWO_HOMES_MODEL, they tune the model in that directory with the default options.
"""

import os
import shutil
import sys
from contextlib import ExitStack

import pytest

from murmura.node.machine.public_address import DEFAULT_STUN
from testkit.processes import homes_stun
from testkit.processes.homes import PUBLIC, ROUTERS, missing, open_homes
from testkit.swarm.huggingface.families import write_family
from testkit.world.exports import model_hash

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(bool(missing()), reason=f"homes behind routers: {missing()}"),
]

FAQ = {
    "When does the shop open?": "At 9.",
    "Where is the shop?": "On Mill Stret.",
    "What does a tube cost?": "7 euros.",
    "Which day is it closed?": "On Tuesday.",
}
EDITS = {
    "Where is the shop?": "On Mill Street.",
    "What does a tube cost?": "8 euros.",
    "Do you sell helmets?": "Only for children.",
}
CONSENT = rf"another network\? .*{DEFAULT_STUN}.*UPnP.*\[y/N\]"


@pytest.fixture
def move_in(machines, tmp_path):
    """Put the machines behind routers of one kind. The STUN server's name leads to our own."""
    hosts = tmp_path / "hosts"
    hosts.write_text(f"127.0.0.1 localhost\n{PUBLIC['other']} {DEFAULT_STUN}\n")
    with_hosts = f"unshare --mount sh -c 'mount --bind {hosts} /etc/hosts && exec \"$@\"' sh"

    def build(router):
        homes = stack.enter_context(open_homes(router, router))
        homes.start("other", sys.executable, "-I", "-S", homes_stun.__file__, PUBLIC["other"])
        for machine, home in zip(machines, ROUTERS, strict=False):
            machine.prefix = f"nsenter --net={homes.namespace(home)} {with_hosts}"
            del machine.environment["MURMURA_LISTEN"]
        return homes

    with ExitStack() as stack:
        yield build


def write_table(machine, rows):
    lines = (f"{question},{answer}\n" for question, answer in rows.items())
    (machine.home / "faq.csv").write_text("question,answer\n" + "".join(lines))


def train_command(owner):
    write_table(owner, FAQ)
    if not (model := os.environ.get("TWO_HOMES_MODEL")):
        write_family("smollm2", owner.home / "base", hidden_size=64, intermediate_size=128)
        model = "base --all-weights --no-rehearse --learning-rate 5e-3 --epochs 300"
    return f"murmura train faq.csv --model {model} --members 2 --node-name desk"


def exchange_codes(owner, friend):
    first = owner.start(train_command(owner))
    first.answer(CONSENT, "y")
    second = friend.start(first.expect(r"(murmura join \w+)\n")[1] + " --name attic --no-service")
    second.answer(CONSENT, "y")
    first.answer("paste it here", second.expect(r"reply code: (.*)\n")[1])
    return first, second


def test_they_train_revise_and_train_again(machines, move_in):
    move_in("cone")
    owner, friend = machines
    first, second = exchange_codes(owner, friend)
    first.expect("Connected")
    second.answer("Hours to train")
    second.answer("later runs", "y")
    second.expect(r"\] [1-9]\d*/")
    assert first.interrupt() == 1
    assert "checkpoint saved at step" in first.text
    second.expect(r"The model has not reached desk")
    friend.run("murmura export theirs")

    returned = owner.start(first.command)
    assert returned.wait() == 0
    second.expect("The model has reached desk")
    assert model_hash(owner.home / "faq-tuned") == model_hash(friend.home / "theirs")

    write_table(owner, FAQ | EDITS)
    revised = owner.start(first.command)
    revised.expect("Version 2 of faq")
    revised.expect("paste it here")
    chat = revised.expect(r"Try it: (.*)\n")[1]
    assert revised.wait() == 0
    second.expect(r"(?s)run number 2.*Finished faq")
    for question, answer in EDITS.items():
        assert owner.run(f"{chat} --temperature 0 <<END\n{question}\nEND").strip() == answer
    for terminal in (first, second, returned, revised):
        assert "abandoned" not in terminal.text
        assert "diverged" not in terminal.text
        assert "isolated" not in terminal.text
    assert second.text.count("reply code") == 1


def test_both_screens_name_a_relay_if_the_routers_allow_no_connection(machines, move_in):
    move_in("symmetric")
    first, second = exchange_codes(*machines)
    first.expect("Not connected: .*start `murmura relay")
    second.expect("If the code fails, ask them to start `murmura relay")


@pytest.mark.skipif(not shutil.which("miniupnpd"), reason="needs miniupnpd")
def test_an_invite_whose_port_is_dead_leads_to_a_reply_code(machines, move_in, tmp_path):
    homes = move_in("cone")
    homes.serve_port_mapping("left", tmp_path, "upnp")
    homes.block_tcp("left")
    owner, friend = machines
    first = owner.start(train_command(owner))
    first.answer(CONSENT, "y")
    second = friend.start(first.expect(r"(murmura join \w+)\n")[1] + " --no-service")
    assert homes.mapped_ports("left")
    second.answer(CONSENT, "y")
    owner.run(second.expect(r"reply code: (.*)\n")[1])
    second.answer("Hours to train")


def test_without_consent_no_packet_goes_to_a_third_party(machines, move_in):
    homes = move_in("cone")
    owner, friend = machines
    from_owner = homes.count_packets("left", except_to=[ROUTERS["right"]])
    from_friend = homes.count_packets("right", except_to=[ROUTERS["left"], "192.168.1.10"])
    first = owner.start(train_command(owner))
    first.answer(CONSENT)
    first.expect(r"(?s)in your network.*more peer")
    assert from_owner() == 0

    owner.run("murmura config set internet true")
    assert from_owner() > 0
    second = friend.start(f"murmura join {owner.run('murmura invite').strip()}")
    second.answer(CONSENT)
    second.expect("use `murmura join INVITE --internet")
    assert from_friend() == 0
