"""Real daemons train experts one after another, and commands use them."""

import json

import psutil
import pytest
import torch
from click.testing import CliRunner

from murmura.node.commands.cli.entry import murmura as cli
from murmura.node.commands.results.source import open_source
from murmura.node.machine.host.config import load
from testkit.node.processes import daemons
from testkit.node.serving.server import served
from testkit.patience import PATIENCE_S
from testkit.processes.forked import ForkedDaemon, forked_murmura
from testkit.swarm.data.corpus.runs import edited, write_routed_run, write_rows
from testkit.swarm.huggingface.families import write_family

pytestmark = pytest.mark.process

QUESTIONS = {"shelves": "What is on shelf {}?", "zoo": "ZEBRA QUIZ #{}: JUMP BY FOX!"}


def write_faq(folder, name, answer):
    rows = [{"question": QUESTIONS[name].format(n), "answer": answer} for n in range(8)]
    return str(write_rows(folder / f"{name}.jsonl", rows))


def wait_for(node, service="routed", **wanted):
    def is_reached(status):
        section = status["services"].get(service, {})
        assert not section.get("problems")
        return wanted.items() <= section.items()

    node.wait_until(is_reached, PATIENCE_S)


def command(node, *arguments, typed=None):
    arguments = [*map(str, arguments), "--state-dir", str(node.paths.state_dir)]
    threads = {"MURMURA_THREADS": str(torch.get_num_threads())}  # another count rounds differently
    done = CliRunner(env=threads).invoke(cli, arguments, input=typed, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done


def ask(client, name, model="any"):
    """Return the expert, its answer and the answer's log probabilities."""
    messages = [{"role": "user", "content": QUESTIONS[name].format(3)}]
    (choice,) = client.chat.completions.create(
        model=model, messages=messages, temperature=0, max_tokens=4, logprobs=True
    ).choices
    return choice.expert, choice.message.content, [t.logprob for t in choice.logprobs.content]


def test_experts_are_shared_routed_withdrawn_updated_and_removed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("e")
    model = write_family("smollm2", folder / "model")
    shelves, zoo = write_faq(folder, "shelves", "bells"), write_faq(folder, "zoo", "hay")
    new = forked_murmura(
        "new", shelves, "--model", str(model), "--experts", "--passes", "10", home=folder
    )
    assert "averaging is better" in new.stderr
    (folder / "run.toml").write_text(new.stdout)
    with daemons() as started:

        def start(name, *flags):
            started.append(ForkedDaemon(folder / name, *flags, "--name", name, "--threads", "1"))
            started[-1].wait_ready()
            return started[-1]

        owner = start("shelves", str(folder / "run.toml"))
        wait_for(owner, finished=True)
        settings = load({"state_dir": str(owner.paths.state_dir), "device": "cpu"})
        source = open_source(None, settings, print, trust_template=False)
        with served(source.model) as client:
            alone = [ask(client, name) for name in QUESTIONS]
            assert [expert for expert, *_ in alone] == ["shelves", "base"]

            invite = owner.ask("invite")["invite"]
            member = start("zoo", zoo, "--join", invite)
            wait_for(member, finished=True, copies=1, experts=2)
            assert "yours: zoo, confirmed by 1 connected" in command(member, "status").stdout
            first = ask(client, "zoo")
            assert (first[0], ask(client, "zoo", "shelves")[0]) == ("zoo", "shelves")
            assert first[2] != alone[1][2]

            assert member.json("experts", "--withdraw")["copies"] == 1
            assert [ask(client, name) for name in QUESTIONS] == alone
            command(member, "experts", "--publish")
            wait_for(owner, experts=2)
            assert ask(client, "zoo") == first

            member.stop()
            member = start("zoo", write_faq(folder, "zoo", "fresh grass"), "--join", invite)
            wait_for(member, finished=True, copies=1)
            author = member.ask("id")["peer_id"]
            member.stop()
            assert ask(client, "zoo")[0] == "zoo"
            assert ask(client, "zoo") != first

            late = start("late", "--join", invite, "--no-train")
            wait_for(late, experts=2)
            check_commands(owner, folder, zoo)

            key = folder / ".local/state/murmura/owner.key"
            listed = command(owner, "amend", "--allowlist", "--disallow", author, "--key", key)
            assert "stop using the expert zoo" in listed.stderr
            wait_for(late, experts=1)
            command(owner, "amend", "--allow", author, "--key", key)
            wait_for(late, experts=2)
            banned = command(owner, "amend", "--ban", author, "--key", key)
            assert "delete the expert zoo" in banned.stderr
            wait_for(late, experts=1)
            assert [ask(client, name) for name in QUESTIONS] == alone
    command(owner, "export", folder / "library")
    assert not (folder / "library/zoo").exists()


def test_a_paused_member_exchanges_and_withdraws_experts_without_torch(tmp_path_factory):
    folder = tmp_path_factory.mktemp("p")
    file = write_routed_run(folder)
    file.write_text(edited(file.read_text(), steps=4))
    with daemons() as started:
        started.append(owner := ForkedDaemon(folder / "owner", str(file), "--threads", "1"))
        owner.wait_ready()
        wait_for(owner, finished=True)
        command(owner, "pause")
        wait_for(owner, "holding", experts=1)
        flags = "--join", owner.ask("invite")["invite"], "--threads", "1"
        started.append(
            member := ForkedDaemon(folder / "member", write_faq(folder, "zoo", "hay"), *flags)
        )
        member.wait_ready()
        wait_for(member, experts=2, copies=1)
        assert "2 experts stored" in command(owner, "status").stdout
        command(owner, "experts", "--withdraw")
        wait_for(member, experts=1)
        maps = psutil.Process(owner.process.pid).memory_maps()
        assert not any("libtorch" in each.path for each in maps)
        command(owner, "resume")
        wait_for(owner, finished=True, own_expert="withdrawn")
        command(owner, "experts", "--publish")
        wait_for(member, experts=2)


def check_commands(node, folder, zoo):
    def printed(*arguments):
        return json.loads(command(node, *arguments, "--json").stdout)

    library = folder / "library"
    facts = printed("export", library, "--best")
    assert facts["experts"] == ["shelves", "zoo"]
    live = node.ask("export", path=str(folder / "live"))
    assert live.keys() == facts.keys()
    for name in ("experts.json", "zoo/adapter_model.safetensors"):
        assert (folder / "live" / name).read_bytes() == (library / name).read_bytes()
    assert node.ask("export", path=str(folder / "single"), expert="zoo").keys() == facts.keys()
    assert printed("export", folder / "one", "--merge-to", 1)["experts"] == ["shelves+zoo"]
    assert "forget" in command(node, "export", folder / "warned", "--merge-to", 1).stderr
    assert printed("export", folder / "mine", "--personal")["expert"].startswith("shelves")
    assert printed("export", folder / "whole", "--expert", "zoo", "--merged")["expert"] == "zoo"
    scores = {row["name"]: row for row in printed("experts", "--score")["experts"]}
    assert scores["shelves"]["loss"] < min(scores["base"]["loss"], scores["zoo"]["loss"])
    assert scores["shelves"]["routed"] == 1
    assert printed("eval", library, zoo, "--max-tokens", 2)["experts"] == {"zoo": 8}
    assert printed("eval", "--expert", "zoo", "--max-tokens", 2)["experts"] == {"zoo": 8}
    rows = [
        {"prompt": QUESTIONS["zoo"].format(n), "chosen": "hay", "rejected": "ink"} for n in range(8)
    ]
    pairs = write_rows(folder / "pairs.jsonl", rows)
    scored = printed("eval", library, pairs, "--max-tokens", 2)
    assert scored["experts"] == {"zoo": 8}
    assert all(part["lead"] > part["lead_before"] for part in scored["pairs"].values())
    chat = command(node, "chat", library, "--max-tokens", 2, typed=QUESTIONS["zoo"].format(1))
    assert "(expert: zoo)" in chat.stderr
