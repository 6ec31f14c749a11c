"""Real daemons with their own data, or with none, through amendments."""

import pytest
import torch

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.stored.amendments.keys import default_key
from testkit.node.owners import security_table
from testkit.node.processes import daemons
from testkit.processes.forked import ForkedDaemon
from testkit.swarm.data.corpus.runs import edited, write_rows
from tests.processes.amending import FLAGS, amend, finished, weights

pytestmark = pytest.mark.process


def found(folder, started, *flags, **options):
    (folder / "text.txt").write_text(" ".join(map(str, range(2000))))
    text = run_file_for(str(folder / "text.txt"), context=16, tokens=24 * 4 * 16, **options)
    text = edited(text, layers=1, width=16) + security_table(default_key(folder / "0").peer_id)
    (folder / "run.toml").write_text(text)
    started.append(owner := ForkedDaemon(folder / "0", str(folder / "run.toml"), *FLAGS, *flags))
    owner.wait_ready()
    return owner, ("--join", owner.ask("invite")["invite"], *FLAGS)


def test_a_run_on_own_data_is_extended_and_rewound(tmp_path_factory):
    folder = tmp_path_factory.mktemp("o")
    rows = [{"body": f"{n} green bottles"} for n in range(200)]
    mine = str(write_rows(folder / "mine.jsonl", rows[:100]))
    with daemons() as started:
        owner, join = found(folder, started, "--private", own_data=True, members=2)
        started.append(member := ForkedDaemon(folder / "1", mine, "--column", "body", *join))
        assert finished(started, 0) == {24}
        assert "its own data" in owner.command("amend", "--data", mine).stderr
        member.stop()
        write_rows(folder / "mine.jsonl", rows)
        started.append(member := ForkedDaemon(folder / "1", *FLAGS))
        amend(owner, "--steps", "+8", "--lr", "0.01", "--rewind", "16")
        assert finished([owner, member], 1) == {32}
        assert member.ask("status")["services"]["collective"]["steps_trained"] > 0
        assert "200 of 200 rows used" in member.command("status").stdout
        assert torch.equal(shared := weights(owner), weights(member))
        assert not torch.equal(shared, weights(member, "export", "--personal"))


def test_a_late_member_needs_no_text_of_an_amended_run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("l")
    with daemons() as started:
        owner, _ = found(folder, started, "--public")  # so the text is not shared
        finished(started, 0)
        (folder / "text.txt").write_text(" ".join(map(str, range(3000))))
        amend(owner, "--steps", "+8", "--data", str(folder / "text.txt"))
        finished(started, 1)
        started.append(
            late := ForkedDaemon(folder / "1", "--join", owner.ask("invite")["invite"], *FLAGS)
        )
        assert finished(started, 1) == {20}
        assert torch.equal(weights(owner), weights(late))
