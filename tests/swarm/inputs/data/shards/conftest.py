from contextlib import ExitStack

import pytest


@pytest.fixture
def serve(monkeypatch, tmp_path):
    """Returns a function that publishes a directory on a stand-in for the Hub."""
    constants = pytest.importorskip("huggingface_hub.constants")
    from testkit.fakes.local_hub import published_hashes, serving

    def publish(folder, hashes=None, kind="dataset"):
        hub = stack.enter_context(serving(folder, hashes or published_hashes(folder), kind))
        template = hub.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "ENDPOINT", hub.endpoint)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub-cache"))
        return hub

    monkeypatch.setenv("HF_TOKEN", "hf_made_up")
    with ExitStack() as stack:
        yield publish
