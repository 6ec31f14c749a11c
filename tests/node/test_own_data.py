"""Members with their own data, in whole nodes on the in-memory network."""

import hashlib
import json
from collections import Counter
from unittest.mock import Mock

import msgpack
import numpy as np
import pytest
import torch
import trio
from safetensors.torch import load_file

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.commands.cli.render import status_lines
from murmura.node.daemon.monitoring.http_server import open_server
from murmura.node.daemon.monitoring.status import build_status
from murmura.node.machine.host.http_address import HttpAddress
from murmura.protocols.collective.events import BeginRound, TrainStep
from murmura.protocols.collective.plan import report_of
from murmura.protocols.member.contributions.ledger import Ledger
from murmura.protocols.run.public import CONTRIBUTIONS_REQUEST, STATUS_SERVICE
from murmura.protocols.run.quota import Quota
from murmura.swarm.collective.workloads.fixed import FixedWorkload, QuotaWorkload
from murmura.swarm.inputs.data.chat import derive
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from testkit.fakes.directory import MemoryDirectory
from testkit.fakes.host import MemoryStream
from testkit.node.collective_runs import finished, play, until
from testkit.node.nodes import open_world
from testkit.node.short_runs import export
from testkit.patience import PATIENCE_S
from testkit.swarm.data.corpus.runs import edited, new, write_rows
from testkit.swarm.data.texts import score
from testkit.swarm.huggingface.folders import make_folder
from tests.node.http.client import get
from tests.node.own_data_runs import MARKER, STEPS, start, write_run, write_text

pytestmark = pytest.mark.trio


def train_pair(folder, **flags):
    """Finish a private run of two who would share their text, and return their status reports."""
    reports = []

    async def script(world):
        one = await start(world, "one", private=True, share_text=True)
        if one[0].run.has_own_data:
            assert not (await until(one[1], lambda status: status["resting"]))["step"]
        two = await start(world, "two", one[0], share_text=True, **flags)
        for (node, service), (other, _) in ((one, two), (two, one)):
            assert (await until(service, finished))["problems"] == []
            await other.caller.call(
                node.peer_id, STATUS_SERVICE, CONTRIBUTIONS_REQUEST, deadline_s=60
            )
            await service.export(folder / f"model{len(reports)}", {})
            reports.append(build_status(node, now_unix_s=0))

    play(folder, script)
    return reports


@pytest.fixture
def sent(monkeypatch):
    """Every byte that a node writes to a stream or to the directory."""
    sent = bytearray()
    send_all, publish = MemoryStream.send_all, MemoryDirectory._publish

    async def sending(stream, data):
        sent.extend(bytes(data))
        await send_all(stream, data)

    def publishing(directory, key, statement, raw):
        sent.extend(key.encode() + raw)
        publish(directory, key, statement, raw)

    monkeypatch.setattr(MemoryStream, "send_all", sending)
    monkeypatch.setattr(MemoryDirectory, "_publish", publishing)
    return sent


def traces(tokens, *hashes):
    """Return the forms in which the marker, its tokens or a hash could travel."""
    forms = [MARKER.encode(), b"".join(map(msgpack.packb, tokens))]
    for values in (np.array(tokens), ~np.array(tokens)):
        forms += [values.astype(dtype).tobytes() for dtype in ("i2", "i4", "i8", "f4")]
    return [*forms, *map(str.encode, hashes), *map(bytes.fromhex, hashes)]


@pytest.mark.parametrize("mode", ["collective", "gossip"])
@pytest.mark.sampled
@pytest.mark.guard
def test_members_train_together_and_send_nothing_of_their_text(tmp_path, sent, monkeypatch, mode):
    credited = Counter()
    monkeypatch.setattr(Ledger, "accept", lambda _, step, samples: credited.update(samples))
    files = write_text(tmp_path, "one", 100), write_text(tmp_path, "two", 20)
    write_run(tmp_path, files[0].parent, mode=mode, members=2, fedprox=0.01)
    batches, train = [], QuotaWorkload.train
    monkeypatch.setattr(
        QuotaWorkload, "train", lambda *step: batches.append(done := train(*step)) or done
    )
    reports = train_pair(tmp_path, data=str(files[1].parent))

    hashes = [new(file).data.sha256 for file in files]
    hashes += [hashlib.sha256(file.read_bytes()).hexdigest() for file in files]
    assert b"passes_max" in sent
    for trace in (*traces(list(MARKER.encode()), *hashes), bytes(tmp_path)):
        assert trace not in sent
    assert not list(tmp_path.glob("*/runs/*/*text"))
    assert f"data       Read for training: {MARKER}.txt" in status_lines(reports[1])
    one, two = (report["services"][mode] for report in reports)
    assert one["held_out_loss"] != two["held_out_loss"]
    assert max(one["held_out_loss"], two["held_out_loss"]) < one["initial_held_out_loss"]
    if mode == "collective":
        # Whichever member is slower may skip steps. The second has no data for a full batch.
        assert one["samples_trained"] == 4 * [batch.samples for batch in batches].count(4) > 0
        assert 0 < two["samples_trained"] * 32 <= 2 * files[1].stat().st_size
        assert sorted(credited.values()) == sorted(
            2 * each["samples_trained"] for each in (one, two)
        )
        models = (load_file(tmp_path / f"model{index}") for index in (0, 1))
        torch.testing.assert_close(*models, rtol=0, atol=0)


def test_the_search_finds_the_text_of_an_ordinary_private_run(tmp_path, sent):
    file = write_text(tmp_path, "one", 100)
    (tmp_path / "run.toml").write_text(run_file_for(str(file), name="plain", tokens=2000))
    train_pair(tmp_path)
    assert MARKER.encode() in sent
    assert new(file).data.sha256.encode() in sent


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "rank"), [("collective", 4), ("gossip", 0)])
def test_conversations_with_other_columns_need_no_template(tmp_path, sent, monkeypatch, mode, rank):
    model = make_folder(tmp_path / "model")
    rows = [{f"{MARKER}1": f"Is {MARKER} {n}?", "answer": f"A {MARKER}."} for n in range(20)]
    first = write_rows(tmp_path / f"{MARKER}.jsonl", rows)
    second = write_text(tmp_path, "two", 2).parent
    rows = [{"x": f"Why {n}?", f"{MARKER}2": f"The {MARKER} {n}" * bool(n)} for n in range(12)]
    write_rows(second / "rows.jsonl", rows)
    options = {
        "rank": rank,
        "prompt_column": (f"{MARKER}1",),
        "own_data": True,
        "mode": mode,
        "members": 2,
    }
    text = run_file_for(str(first), model=str(model), **options)
    (tmp_path / "run.toml").write_text(edited(text, steps=8, warmup_steps=0))
    tokenizer = load_tokenizer(model)
    monkeypatch.setattr(derive, "Template", None)
    monkeypatch.setattr(type(tokenizer), "apply_chat_template", None)

    reports = train_pair(
        tmp_path, data=str(second), prompt_column=("x",), answer_column=f"{MARKER}2"
    )
    for trace in traces(
        tokenizer.backend_tokenizer.encode(f" {MARKER}", add_special_tokens=False).ids
    ):
        assert trace not in sent
    section = reports[1]["services"][mode]
    assert "12 of 13 rows used" in section["own_data"]
    assert section["held_out_loss"] > 0
    assert export(tmp_path, "--personal", node="two") == 0
    assert (tmp_path / "offline/chat_template.jinja").exists()
    assert (tmp_path / "offline/adapter_config.json").exists() == bool(rank)


@pytest.mark.parametrize("is_readable", [True, False])
@pytest.mark.parametrize("access", ["local", "remote", "proxy"])
def test_only_the_local_page_shows_anything_of_the_data(tmp_path, monkeypatch, access, is_readable):
    file = write_text(tmp_path, "one", 100)
    write_run(tmp_path, file)
    if not is_readable:
        file = write_rows(tmp_path / "rows.jsonl", [{MARKER: 1}])
    monkeypatch.setattr(HttpAddress, "is_loopback", access != "remote")

    async def script(world):
        hosts = ("proxy",) * (access == "proxy")
        node, service = await start(world, "one", data=str(file), http_listen="0", http_hosts=hosts)
        status = await until(service, lambda status: status["finished"] or status["problems"])
        (tmp_path / "one/http-token").write_text("t" * 16)
        async with open_server(node) as server, trio.open_nursery() as nursery:
            await nursery.start(server.run)
            paths = ("/api/status", "/api/history", "/metrics", "/readyz", "/healthz")
            pages = [await get(server.address.port, f"{path}?token={'t' * 16}") for path in paths]
            anonymous = [await get(server.address.port, path) for path in paths]
            nursery.cancel_scope.cancel()
        assert not any(MARKER in page.text or str(tmp_path) in page.text for page in anonymous)
        text, section = (
            "".join(page.text for page in pages),
            pages[0].json["services"]["collective"],
        )
        assert (MARKER in text) == (str(tmp_path) in text) == (access == "local")
        assert bool(section["sample"]) == (access == "local" and is_readable)
        assert section["held_out_loss"] == status["held_out_loss"]
        assert "murmura_node_info" in text

    async def main():  # sockets need the real clock
        with trio.fail_after(PATIENCE_S):
            async with open_world(tmp_path) as world:
                await script(world)

    trio.run(main)


def finish_alone(folder):
    statuses = []

    async def script(world):
        statuses.append(await until((await start(world, "one"))[1], finished))

    play(folder, script)
    return statuses[0]


def test_changed_files_keep_the_weights_and_reset_the_best_model(tmp_path):
    file = write_text(tmp_path, "one", 100)
    write_run(tmp_path, file)
    before = finish_alone(tmp_path)
    assert finish_alone(tmp_path)["initial_held_out_loss"] == before["initial_held_out_loss"]
    file.write_text(file.read_text().upper())
    after = finish_alone(tmp_path)
    assert (after["step"], after["steps_trained"]) == (STEPS, 0)
    assert after["best_held_out_loss"] == after["held_out_loss"] > before["held_out_loss"]


def test_a_personal_model_is_better_on_own_data_and_leaves_the_shared_one(tmp_path, capsys):
    file = write_text(tmp_path, "one", 100)
    write_run(tmp_path, file)
    finish_alone(tmp_path)
    assert export(tmp_path) == 0
    shared, shared_loss = (
        (tmp_path / "offline").read_bytes(),
        score(tmp_path / "offline", file.read_bytes()),
    )
    capsys.readouterr()
    assert export(tmp_path, "--personal", "--json") == 0
    facts = json.loads(capsys.readouterr().out)
    assert facts["validation_loss"] < facts["shared_validation_loss"]
    assert score(tmp_path / "offline", file.read_bytes()) < shared_loss
    assert export(tmp_path) == 0
    assert (tmp_path / "offline").read_bytes() == shared
    file.unlink()
    assert export(tmp_path, "--personal") == 1
    assert "no text was found" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("steps", "submitted", "samples"),
    [([0, 1, 2], 3, 5), ([0, 1, 2], 2, 3), ([2], 3, 5), ([], 3, 4), ([0], 0, 0)],
)
def test_a_straggler_reports_the_samples_that_it_trained(monkeypatch, steps, submitted, samples):
    def set_up(workload, *_):
        workload.core = Mock(state=Mock(step=4, fragments=[Mock(submitted=submitted)]))

    monkeypatch.setattr(FixedWorkload, "__init__", set_up)
    monkeypatch.setattr(FixedWorkload, "train", lambda *_: Mock(finite=True, cancelled=False))
    quota = Quota(Mock(steps=4, batch=4), sequences=6, passes_max=1)  # 2, 1, 2 and 1 samples
    workload = QuotaWorkload(quota, None, None, None, None)
    for step in steps:
        workload.train(TrainStep(step))
    described = workload.described(BeginRound(0, 4, b"", 1, alone=False))
    assert report_of(described.note).samples == samples
