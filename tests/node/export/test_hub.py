"""Uploads with the real client, to a stand-in for the Hub."""

import json

import pytest
from huggingface_hub import constants

from murmura.node.errors import NodeError
from murmura.node.stored.exports.hub import Repository
from murmura.protocols.ids import RunID
from testkit.fakes.writable_hub import REPO, TOKEN, open_hub

RUN, OTHER = RunID(bytes(32)), RunID(bytes([7] * 32))


@pytest.fixture
def hub(monkeypatch, tmp_path):
    (tmp_path / "murmura.json").write_text(json.dumps({"step": 1, "base_folder": "/home/me"}))
    (tmp_path / "model.safetensors").write_bytes(b"new")
    with open_hub() as hub:
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        yield hub


@pytest.mark.parametrize("public", [False, True])
def test_a_push_replaces_only_the_earlier_weights(hub, tmp_path, public):
    hub.files = {"adapter_config.json": b"{}", "model.safetensors": b"old", "LICENSE": b"mine"}
    assert Repository(REPO, public, None).push(tmp_path, 1, str(RUN)) == f"{hub.url}/{REPO}"
    assert hub.private is not public
    assert json.loads(hub.files.pop("murmura.json")) == {"step": 1}
    assert hub.files == {"model.safetensors": b"new", "LICENSE": b"mine"}


@pytest.mark.parametrize("public", [False, True])
def test_a_repository_of_the_other_visibility_gets_nothing(hub, tmp_path, public):
    hub.private = public
    with pytest.raises(NodeError, match="nothing was uploaded"):
        Repository(REPO, public, None).push(tmp_path, 1, str(RUN))
    assert not hub.files


@pytest.mark.parametrize(("name", "token"), [("a/b/c", TOKEN), ("", TOKEN), (REPO, "hf_wrong")])
def test_a_wrong_name_or_token_is_found_first(hub, monkeypatch, name, token):
    Repository(REPO, public=False, ours=None).check()
    monkeypatch.setenv("HF_TOKEN", token)
    with pytest.raises(NodeError, match="cannot push") as caught:
        Repository(name, public=False, ours=None).check()
    assert token not in str(caught.value)


@pytest.mark.parametrize(
    "earlier",
    [
        "chat_template.jinja chat_template.json additional_chat_templates/rag.jinja",
        "config.json generation_config.json special_tokens_map.json merges.txt",
        "experts.json ann/murmura.json ann/adapter_config.json ann/README.md",
        "model.safetensors.contributions.json",
    ],
)
def test_a_push_leaves_nothing_of_an_earlier_export(hub, tmp_path, earlier):
    own = {"onnx/config.json", "ann/notes.txt"}
    hub.files = dict.fromkeys([*earlier.split(), *own], b"old")
    Repository(REPO, public=False, ours=None).push(tmp_path, 1, str(RUN))
    assert hub.files.keys() == {"murmura.json", "model.safetensors", *own}


def test_a_push_replaces_only_a_model_of_the_same_job(hub, tmp_path):
    def push(run, ours):
        Repository(REPO, public=False, ours=ours).push(tmp_path, 1, str(run))

    hub.files = {"model.safetensors": b"uploaded by hand"}
    with pytest.raises(NodeError, match="has another model"):
        push(RUN, [RUN])
    assert hub.files == {"model.safetensors": b"uploaded by hand"}
    push(RUN, None)
    hub.titles.append("Update README.md")
    push(RUN, [RUN])
    push(OTHER, [OTHER, RUN])
    with pytest.raises(NodeError, match="has another model"):
        push(RUN, [RUN])
