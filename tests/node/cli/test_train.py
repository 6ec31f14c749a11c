"""What `murmura train` and `murmura join` decide before a node starts."""

import io
import os
import re
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli import entry, lending
from murmura.node.commands.cli.commands import join, new, train
from murmura.node.commands.cli.commands.run import Launcher
from murmura.node.commands.create.hub import hub_name
from murmura.node.commands.create.suggestions import QLORA_GB, TRIAL_MODEL, suggested_models
from murmura.node.errors import ConfigError
from murmura.node.machine.host.screen import Screen
from murmura.node.stored.forecast.joining import RunState
from murmura.node.stored.forecast.memory import Memory
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.network.invite import Invite
from murmura.protocols.run import run_from_plain
from murmura.swarm.inputs.kinds.models.huggingface import HuggingFaceKind
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import RUN_TOML
from testkit.node.processes import REPOSITORY

ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{SeededSigner(1).peer_id}"
RUN = run_from_plain(tomllib.loads(RUN_TOML))
INVITE = Invite(run=RUN.run_id, addresses=(ADDRESS,), run_key=bytes(32)).to_text()
GAPS = "id,text\n" + "".join(f"{n},{'' if n % 3 else 'A note. ' * n + '.'}\n" for n in range(99))


@pytest.fixture
def start(tmp_path_factory, monkeypatch):
    """Run a command. Returns its exit code, and what it would start a node with."""
    folder = tmp_path_factory.mktemp("t")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(folder))
    monkeypatch.setenv("MURMURA_STATE_DIR", str(folder / "state"))
    monkeypatch.setenv("MURMURA_RUNTIME_DIR", str(folder / "run"))
    monkeypatch.chdir(folder)
    rows = "".join(f"Title {n},Note {n} counts {7 * n} tubes.\n" for n in range(99))
    Path("notes.csv").write_text(f"head,body\n{rows}")
    Path("faq.csv").write_text(f"question,answer\n{rows}")

    def preview(_, effective, screen):
        effective.paths.run_dir(RUN.run_id).mkdir(parents=True, exist_ok=True)
        return RUN, RunState()

    def start(*words):
        result = SimpleNamespace(config=None)

        def launch(effective, **options):
            file = effective.config.run
            run = read_run_file(Path(file)) if file else None
            vars(result).update(options, config=effective.config, run=run)

        result.code = entry.run(words, Launcher({}, launch))
        return result

    monkeypatch.setattr(Launcher, "preview", preview)
    return start


def test_train_passes_each_option_to_the_run_or_the_node(start, monkeypatch, capsys):
    monkeypatch.setenv("MURMURA_JOIN", INVITE)
    monkeypatch.setenv("MURMURA_FOLLOW", "true")
    Path("mine.safetensors").write_text("somebody's file")
    words = ["train", "notes.csv", "--column", "body", "--name", "mine", "--node-name", "attic"]
    first = start(*words, "--learning-rate", "0.004", "--threads", "1")
    run, config = first.run, first.config
    assert (run.name, run.optimizer.lr, run.data.column) == ("mine", 0.004, "body")
    assert (config.name, config.threads, config.page) == ("attic", 1, True)
    assert (config.join, config.follow) == ("", False)
    assert (first.job.export.name, first.job.exits) == ("mine-2.safetensors", True)
    lines = capsys.readouterr().out.splitlines()
    starts = [line.split()[0] for line in lines if "second machine" not in line]
    assert starts == ["Data:", "Unused", "Training", "Length:", "Time"]

    again = start(*words, "--lr", "4e-3", "--threads", "2", "--no-page")
    assert (again.config.run, again.config.page) == (config.run, False)
    assert start(*words, "--lr", "0.002").run.optimizer.lr == 0.002


def test_spinning_is_off_before_creating_a_run_can_load_torch(start, monkeypatch):
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    assert start("train", "missing.csv").code == exit_codes.CONFIG
    assert os.environ["OMP_WAIT_POLICY"] == "PASSIVE"


def test_run_reads_the_column_that_it_is_given(start):
    for column in ("body", "head"):
        assert start("run", "notes.csv", "--column", column).run.data.column == column


def test_columns_are_not_silently_ignored_for_a_document(start, capsys):
    Path("notes.txt").write_text("A line of a letter.\n" * 99)
    assert start("train", "notes.txt", "--answer-column", "b").code == exit_codes.CONFIG
    assert "the options for columns would have no effect" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["train", "run"])
def test_leaving_out_most_of_the_data_needs_an_answer(start, capsys, monkeypatch, command):
    Path("gaps.csv").write_text(GAPS)
    assert start(command, "gaps.csv").code == exit_codes.CONFIG
    assert re.search(r"66 of 99 rows left out.*\n.*--partial-data", capsys.readouterr().err)
    monkeypatch.setattr("murmura.node.commands.cli.options.can_ask", lambda: True)
    for answer, code in ((False, exit_codes.CONFIG), (True, 0)):
        monkeypatch.setattr("click.confirm", lambda *_, answer=answer, **__: answer)
        assert start(command, "gaps.csv").code == code


def test_an_option_accepts_that_most_of_the_data_is_left_out(start):
    Path("gaps.csv").write_text(GAPS)
    assert start("train", "gaps.csv", "--partial-data").run


def test_an_unusable_output_is_refused_before_the_data_is_read(start, capsys):
    assert start("train", "missing.csv", "-o", "notes.csv").code == exit_codes.CONFIG
    assert "is not an export" in capsys.readouterr().err


def test_conversations_without_a_model_get_suggestions(start, capsys):
    assert start("train", "faq.csv").code == exit_codes.CONFIG
    error = capsys.readouterr().err
    assert "`murmura train DATA --model MODEL`" in error
    assert TRIAL_MODEL in error


def test_suggestions_fit_and_agree_with_the_table_of_models():
    assert re.findall(r"from (\S+) GB", suggested_models(Memory(64 << 30, 8 << 30))) == ["4", "7.1"]
    assert re.findall(r"from (\S+) GB", suggested_models(Memory(64 << 30))) == ["1.7", "3"]
    assert "from" not in suggested_models(Memory(1 << 30))
    table = (REPOSITORY / "docs/reference/families.md").read_text("utf-8")
    for name, gb in QLORA_GB.items():
        assert float(re.search(rf"\| {name} .*", table)[0].split("|")[7]) == gb


def test_the_readme_installs_all_that_a_run_can_need():
    readme = (REPOSITORY / "README.md").read_text()
    extras, from_url = re.findall(r'pip install \S+ "(?:\.|murmura)\[(.*?)\]', readme)
    assert extras == from_url
    kind = HuggingFaceKind(SimpleNamespace(lora=True, base_bits=4))
    assert set(kind.packages(holds_weights=True).values()) == set(extras.split(","))


@pytest.mark.parametrize("module", [train, join])
def test_help_fits_a_screen_and_names_real_options(module, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    name = module.__name__.rpartition(".")[2]
    assert entry.run([name, "--help"]) == 0
    short = capsys.readouterr().out
    assert len(short.splitlines()) <= 23
    assert entry.run([name, "--help-all"]) == 0
    everything = set(re.findall(r"--[a-z-]+", capsys.readouterr().out))
    assert {"--drain-s", *re.findall(r"--[a-z-]+", short)} <= everything


def test_train_has_every_option_of_new():
    flags = [flag for param in train.command.params for flag in param.opts]
    assert len(flags) == len(set(flags))
    assert {flag for param in new.command.params for flag in param.opts} - {*flags} == {"text"}


@pytest.mark.parametrize(
    "words",
    [
        [INVITE],
        ["run", INVITE],
        ["run", "--run", INVITE],
        ["join", "murmura", "join", INVITE],
        ["join", f"murmura run --join {INVITE}"],
    ],
    ids=range(5),
)
def test_an_invite_is_understood_where_people_put_it(start, words):
    assert start(*words).config.join == INVITE


@pytest.mark.parametrize(
    "line", ["train X", "new X", "status X", "join a b X", "run --threads X", "chat X", "help X"]
)
@pytest.mark.parametrize(
    "invite", [INVITE, f"{INVITE[:60]}\n{INVITE[60:]}"], ids=["whole", "wrapped"]
)
def test_no_error_repeats_an_invite(start, capsys, line, invite):
    assert start(*(word.replace("X", invite) for word in line.split())).code != 0
    printed = str(capsys.readouterr())
    assert INVITE[20:40] not in printed
    assert INVITE[-20:] not in printed


@pytest.fixture
def answers(monkeypatch):
    monkeypatch.setattr(join, "can_ask", lambda: True)
    monkeypatch.setattr(lending, "_has_service_manager", lambda: True)
    return lambda text: monkeypatch.setattr("sys.stdin", io.StringIO(text))


def test_the_answers_reach_the_service(start, answers, monkeypatch):
    installed = []
    monkeypatch.setattr(join, "start_service", lambda effective: installed.append(effective.config))
    answers("late\n22:00 - 7:00, 12-13\ny\ny\n")
    assert start("join", INVITE).config is None
    (config,) = installed
    assert config.schedule_hours == ("22:00-7:00", "12-13")
    assert (config.join, config.follow, config.page) == (INVITE, True, True)


@pytest.mark.parametrize("flags", ["-y", "--schedule-hours 1-2 --no-follow --no-service"])
def test_options_replace_the_questions(start, answers, flags):
    answers("")
    assert start("join", INVITE).code == 130
    assert not list(Path("state").glob("runs/*"))
    assert start("join", INVITE, *flags.split()).job.exits


@pytest.mark.parametrize(
    ("url", "kind", "name"),
    [
        ("https://huggingface.co/Qwen/Qwen3-1.7B/tree/main", "model", "Qwen/Qwen3-1.7B"),
        ("hf.co/a/b/?library=transformers#use", "model", "a/b"),
        ("https://huggingface.co/datasets/a/b/viewer", "dataset", "a/b"),
        ("https://huggingface.co/datasets/a/b/tree/v2", "dataset", "a/b@v2"),
        ("https://huggingface.co.test/a/b", "model", "https://huggingface.co.test/a/b"),
        ("https://huggingface.co/a/b/tree/v2", "model", None),
        ("https://huggingface.co/datasets/a/b/blob/main/test.csv", "dataset", None),
        ("https://huggingface.co/a/b", "dataset", None),
    ],
)
def test_a_hub_url_is_understood_whole_or_refused(url, kind, name):
    if name:
        assert hub_name(url, kind) == name
    else:
        with pytest.raises(ConfigError):
            hub_name(url, kind)


def test_the_status_stays_one_line_below_the_messages(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "10")
    screen = Screen()
    screen.redraws = True
    screen.show_status("進捗進捗進捗")
    screen.say("note")
    assert capsys.readouterr().out.split("\r\x1b[K") == [
        "",
        "進捗進...\r",
        "\rnote\n",
        "進捗進...\r",
    ]
