"""Hub datasets, with the real client and a stand-in for the hub on loopback."""

import hashlib
import threading
from pathlib import Path

import pytest
from werkzeug import Request, Response
from werkzeug.serving import make_server

from murmura.node.commands.cli.text_run import own_copy
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.hub import locate
from murmura.swarm.inputs.huggingface.hub import download
from testkit.swarm.data.examples.helpers import CARD, QA, jsonl, read

constants = pytest.importorskip("huggingface_hub.constants")
COMMIT = "c" * 40


class Hub:
    def __init__(self):
        names = ("en/a-0.jsonl", "en/a-load.py", "en/b.jsonl", "no/c.jsonl")
        self.files = {"README.md": CARD} | dict.fromkeys(names, jsonl(QA))
        self.sizes, self.paths = {}, []

    @Request.application
    def __call__(self, request):
        self.paths.append(request.path)
        if "/port/gated" in request.path:
            return Response(status=401, headers={"X-Error-Code": "GatedRepo"})
        if request.path.endswith("/revision/typo"):
            return Response(status=404, headers={"X-Error-Code": "RevisionNotFound"})
        if "/port/ferries" not in request.path:
            return Response(status=404, headers={"X-Error-Code": "RepoNotFound"})
        if "/tree/" in request.path:
            return Response(
                jsonl(
                    [
                        {"type": "file", "path": n, "size": self.sizes.get(n, 1), "oid": ""}
                        for n in self.files
                    ]
                )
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
    assert not hub.paths


def test_a_run_file_gives_the_subset_but_an_invite_does_not(hub):
    Path("run.toml").write_text('[data]\nsubset = "no"\n')
    assert Path(own_copy(NodeConfig(run="run.toml"), "port/ferries"), "no/c.jsonl").exists()
    with pytest.raises(ConfigError, match="an invite does not say"):
        own_copy(NodeConfig(join="invite"), "port/ferries")


def test_unused_splits_are_no_obstacle_and_are_reported(hub):
    names = ("train", "validation", "test", "synthetic")
    files = ", ".join(f"{name}: {name}.jsonl" for name in names)
    hub.files = {"README.md": f"---\nconfigs:\n- data_files: {{{files}}}\n---", "logo.png": ""}
    hub.files |= {f"{name}.jsonl": jsonl(QA) for name in names}
    said = []
    root = locate("port/ferries", say=said.append)
    assert [record.validation for record in read(root)[0]] == [False, True]
    assert said == [
        "1 file not downloaded (unsupported format): logo.png",
        "2 files not downloaded (unused subset or split): synthetic.jsonl, test.jsonl",
    ]
    records, _ = read(locate("port/ferries", split="synthetic"), train_split="synthetic")
    assert records[0].source == "synthetic.jsonl, line 1"


def test_a_dataset_that_is_mostly_unsupported_is_refused(hub):
    hub.files = {"train/a.jsonl.zst": "", "notes.md": "Ahoy", "raw.zip": "", "logo.png": ""}
    hub.sizes = {"train/a.jsonl.zst": 100, "raw.zip": 1000, "logo.png": 1000}
    with pytest.raises(DataError, match=r"most of .* unsupported format \(train/a\.jsonl\.zst\)"):
        locate("port/ferries")
    hub.files["train/b.jsonl"], hub.sizes["train/b.jsonl"] = jsonl(QA), 200
    assert locate("port/ferries")


def test_a_download_must_fit_the_disk(hub):
    hub.sizes["no/c.jsonl"] = 10**18
    with pytest.raises(DataError, match="GB free"):
        locate("port/ferries", subset="no")
    assert not any(path.endswith("c.jsonl") for path in hub.paths)


def test_a_revision_comes_from_the_name_or_the_run_file(hub):
    root = locate("port/ferries@v1.0", subset="no")
    assert hub.paths[0].endswith("/revision/v1.0")
    with pytest.raises(DataError, match="no such revision"):
        locate("port/ferries@typo")
    hub.paths.clear()
    Path("run.toml").write_text(f'[data]\nsubset = "no"\npattern = "{root}"\n')
    assert own_copy(NodeConfig(run="run.toml"), "port/ferries") == root
    assert hub.paths[0].endswith(f"/revision/{COMMIT}")


@pytest.mark.parametrize("fetch", [locate, download])
def test_a_gated_repository_names_the_token(hub, fetch):
    with pytest.raises(DataError, match=r"accept its licence.*HF_TOKEN"):
        fetch("port/gated")


def test_the_lists_beside_a_loading_script_are_not_taken_for_the_data(hub):
    hub.files = {"ferries.py": "", "urls/v1.txt": "part-0.json.gz\n"}
    with pytest.raises(DataError, match=r"loading script.*urls/v1\.txt"):
        locate("port/ferries")
    hub.files["rows.jsonl"] = jsonl(QA)
    assert Path(locate("port/ferries"), "rows.jsonl").exists()
