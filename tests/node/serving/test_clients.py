"""LangChain and lm-evaluation-harness against `murmura serve`."""

import importlib.util
import json
import os
import subprocess
import sys

import pytest

from testkit.node.serving.server import opened, served
from testkit.patience import PATIENCE_S
from testkit.swarm.data.examples.helpers import jsonl, write
from testkit.swarm.huggingface.families import write_family
from tests.node.serving.scripted import Reciter

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:deprecated$"),  # the client's `completions`
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ("langchain_openai", "lm_eval"))),
        reason="needs the extra `clients`",
    ),
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_family("qwen3", tmp_path_factory.mktemp("qwen3"))


def test_langchain_calls_a_tool_and_sends_batches(folder, monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING_V2", "false")
    from langchain_core.tools import tool
    from langchain_openai import ChatOpenAI, OpenAI

    @tool
    def add(first: int, second: int) -> int:
        """Add two integers."""
        return first + second

    reciter = Reciter(opened(folder))
    call = '<tool_call>{"name": "add", "arguments": {"first": 4, "second": 5}}</tool_call>'
    reciter.answers = [call, "<think>Easy.</think>Nine.", *["Yes."] * 25]
    with served(reciter.model) as client:
        where = {"base_url": str(client.base_url), "api_key": "key", "max_retries": 0}
        chat = ChatOpenAI(**where, model="letters").bind_tools([add])
        messages = [("system", "Be brief."), ("system", "Be exact."), ("user", "4 + 5?")]
        first, *chunks = chat.stream(messages)
        calling = sum(chunks, first)
        assert chat.invoke([*messages, calling, add.invoke(calling.tool_calls[0])]).text == "Nine."
        assert "<tool_response>\n9\n" in reciter.prompts[-1]
        assert OpenAI(**where, model="letters").batch(["Open?"] * 25) == ["Yes."] * 25


def test_the_harness_scores_a_served_model_as_it_scores_the_directory(folder, tmp_path):
    rows = [
        {"text": f"The answer to {n} is", "options": ["42", "the apples"], "label": n % 2}
        for n in range(6)
    ]
    data = {"test": str(write(tmp_path / "rows.jsonl", jsonl(*rows)))}
    common = {
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": data},
        "test_split": "test",
        "doc_to_text": "text",
    }
    tasks = {
        "choose": {
            "output_type": "multiple_choice",
            "doc_to_choice": "options",
            "doc_to_target": "label",
        },
        "perplexity": {"output_type": "loglikelihood_rolling", "doc_to_target": "text"},
        "write": {
            "doc_to_target": "text",
            "generation_kwargs": {"until": ["\n"], "max_gen_toks": 4},
        },
    }
    for name, task in tasks.items():
        write(tmp_path / f"tasks/{name}.yaml", json.dumps({"task": name, **common, **task}))

    def responses(kind, arguments):
        command = [
            "--model",
            kind,
            "--model_args",
            arguments,
            "--tasks",
            ",".join(tasks),
            "--device",
            "cpu",
        ]
        command += [
            "--include_path",
            "tasks",
            "--batch_size",
            "4",
            "--log_samples",
            "--output_path",
            kind,
        ]
        offline = {
            "HF_HOME": str(tmp_path / "cache"),
            "HF_HUB_OFFLINE": "1",
            "HF_DATASETS_OFFLINE": "1",
        }
        subprocess.run(
            [sys.executable, "-m", "lm_eval", *command],
            cwd=tmp_path,
            env=os.environ | offline,
            check=True,
            timeout=10 * PATIENCE_S,
        )
        files = (next(tmp_path.glob(f"{kind}/*/samples_{name}_*")) for name in tasks)
        return [
            [json.loads(line)["filtered_resps"] for line in file.read_text().splitlines()]
            for file in files
        ]

    with served(opened(folder)) as client:
        found = responses(
            "local-completions",
            f"model={folder},base_url={client.base_url}completions,max_length=512",
        )
    expected = responses("hf", f"pretrained={folder}")
    for ours, theirs in zip(found[0], expected[0], strict=True):
        assert [float(value) for value, _ in ours] == pytest.approx(
            [float(v) for v, _ in theirs], abs=1e-3
        )
        assert [greedy for _, greedy in ours] == [greedy for _, greedy in theirs]
    assert [float(v) for (v,) in found[1]] == pytest.approx(
        [float(v) for (v,) in expected[1]], abs=1e-3
    )
    assert found[2] == expected[2]
