"""Hub datasets, with the real client and a stand-in for the hub on loopback."""

import hashlib
import threading
from pathlib import Path

import pytest
from werkzeug import Request, Response
from werkzeug.serving import make_server

from murmura.node.cli.commands.run import _own_copy
from murmura.node.errors import ConfigError
from murmura.node.host.config import NodeConfig
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.examples.hub import locate
from tests.swarm.data.examples.helpers import CARD, QA, jsonl, read

constants = pytest.importorskip("huggingface_hub.constants")
COMMIT = "c" * 40


class Hub:
    def __init__(self):
        names = ("en/a-0.jsonl", "en/a-load.py", "en/b.jsonl", "no/c.jsonl")
        self.files = {"README.md": CARD} | dict.fromkeys(names, jsonl(QA))
        self.requests = 0

    @Request.application
    def __call__(self, request):
        self.requests += 1
        if "/port/ferries" not in request.path:
            return Response(status=404, headers={"X-Error-Code": "RepoNotFound"})
        if "/tree/" in request.path:
            return Response(
                jsonl([{"type": "file", "path": n, "size": 1, "oid": ""} for n in self.files])
            )
        if request.path.startswith("/api/"):
            return Response(jsonl({"id": "port/ferries", "sha": COMMIT}))
        body = self.files[request.path.partition(f"{COMMIT}/")[2]].encode()
        return Response(
            body, headers={"X-Repo-Commit": COMMIT, "ETag": hashlib.sha1(body).hexdigest()}
        )


@pytest.fixture
def hub(tmp_path, monkeypatch):
    stand_in = Hub()
    server = make_server("127.0.0.1", 0, stand_in)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    endpoint = f"http://127.0.0.1:{server.port}"
    for name, value in {
        "ENDPOINT": endpoint,
        "HUGGINGFACE_CO_URL_TEMPLATE": endpoint + "/{repo_id}/resolve/{revision}/{filename}",
        "HF_HUB_CACHE": str(tmp_path / ".cache"),
        "HF_HUB_OFFLINE": False,
        "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
        "HF_HUB_DISABLE_TELEMETRY": True,
    }.items():
        monkeypatch.setattr(constants, name, value)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    yield stand_in
    server.shutdown()
    thread.join()


def test_only_the_card_and_the_subset_are_downloaded(hub):
    root = Path(locate("port/ferries", subset="en"))
    assert {path.name for path in root.rglob("*.*")} == {"README.md", "a-0.jsonl", "b.jsonl"}
    assert [record.validation for record in read(root, subset="en")[0]] == [False, True]


def test_refusals(hub):
    with pytest.raises(DataError, match=r"no file or directory port/typo.*404"):
        locate("port/typo")
    hub.files = {"README.md": "# Ferries", "ferries.py": ""}
    with pytest.raises(DataError, match="scripts are never run"):
        locate("port/ferries")


def test_local_paths_do_not_reach_the_hub(hub):
    Path("letters").mkdir()
    for place in ("letters/typo", "data/x.csv.gz", "./a/b", "a/*", "typo"):
        assert locate(place) == place
        with pytest.raises(DataError, match="check the path"):
            read(place)
    assert not hub.requests


def test_a_run_file_gives_the_subset_but_an_invite_does_not(hub):
    Path("run.toml").write_text('[data]\nsubset = "no"\n')
    assert Path(_own_copy(NodeConfig(run="run.toml"), "port/ferries"), "no/c.jsonl").exists()
    with pytest.raises(ConfigError, match="an invite does not say"):
        _own_copy(NodeConfig(join="invite"), "port/ferries")
