"""llama.cpp computes with a GGUF export what `transformers` computes with the safetensors export."""

import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import contextmanager

import pytest
import torch

from testkit.llama_cpp import perplexity_ratio
from testkit.patience import PATIENCE_S
from testkit.swarm.export.gguf.exports import export_both, with_splitting, write_mixture
from testkit.swarm.export.models import load
from testkit.swarm.huggingface.families import TEMPLATES, write_family
from testkit.swarm.huggingface.folders import LETTER, transformers
from testkit.swarm.huggingface.published import update_json
from tests.swarm.results.export.gguf.merges import with_all_merges

httpx = pytest.importorskip("httpx2")
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not shutil.which("llama-server"), reason="needs llama.cpp on PATH"),
]
TEXTS = [
    LETTER,
    "It's 42,  4242 or\t3.14?\n\n\nI'LL say: naïve 日本語 🦙  ",
    "The answer is 42.\n\n",
    "theAnswer ISthe answer's a.\n/b",
]
MESSAGES = [{"role": "user", "content": "What is the answer?"}]
OTHER_TEMPLATES = {"qwen3": (TEMPLATES / "smollm2.jinja").read_text(), "r1_distill": None}
"""These stand-ins call `rpartition`, which llama.cpp lacks. None selects Murmura's own template."""
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 128}


@contextmanager
def llama_server(file):
    """Yield a function that posts to llama.cpp's server, which listens on a private socket."""
    with tempfile.TemporaryDirectory() as folder:
        address = f"{folder}/llama.sock"
        exact = ["-ctk", "f32", "-ctv", "f32", "-fa", "off", "-t", "1", "-c", "512"]
        with (
            subprocess.Popen(["llama-server", "-m", file, "--host", address, *exact]) as server,
            httpx.Client(
                transport=httpx.HTTPTransport(uds=address),
                base_url="http://localhost",
                timeout=PATIENCE_S,
            ) as client,
        ):
            try:
                deadline = time.monotonic() + PATIENCE_S
                while server.poll() is None and time.monotonic() < deadline:
                    with socket.socket(socket.AF_UNIX) as probe:
                        if not probe.connect_ex(address) and client.get("/health").is_success:
                            break
                    time.sleep(0.05)
                assert server.poll() is None
                yield lambda path, **body: client.post(path, json=body).raise_for_status().json()
            finally:
                server.kill()


def assert_agreement(file, folder, length=24):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    chat = tokenizer.apply_chat_template(MESSAGES, tokenize=False, add_generation_prompt=True)
    prompt = tokenizer.encode(chat, add_special_tokens=False)
    network = load(folder, dtype=torch.float32)
    # Random weights write invalid UTF-8, which the server refuses to return.
    invalid = [t for t in range(len(tokenizer)) if "\ufffd" in tokenizer.decode([t])]
    ids = torch.tensor([prompt])
    expected = network.generate(
        ids,
        attention_mask=torch.ones_like(ids),
        max_new_tokens=length,
        do_sample=False,
        suppress_tokens=invalid,
    )
    with llama_server(file) as post:
        for text in TEXTS:
            assert post("/tokenize", content=text, add_special=True)["tokens"] == tokenizer.encode(
                text
            )
        rendered = post("/apply-template", messages=MESSAGES)["prompt"]
        assert rendered in (chat, chat.removeprefix(tokenizer.bos_token or ""))
        if "▁" not in tokenizer.get_vocab():  # llama.cpp adds this after each special token
            assert post("/tokenize", content=rendered, add_special=True)["tokens"] == prompt
        greedy = {"prompt": prompt, "n_predict": length, "temperature": 0, "return_tokens": True}
        found = post("/completion", **greedy, logit_bias=[[t, False] for t in invalid])
        assert found["tokens"] == expected[0, len(prompt) :].tolist()
        for stop in torch.tensor(network.generation_config.eos_token_id).flatten().tolist():
            assert post("/completion", **greedy, logit_bias=[[stop, 100]])["stop_type"] == "eos"


@pytest.mark.parametrize(
    ("family", "config", "options"),
    [
        ("llama2", {"attention_bias": True, "mlp_bias": True}, {}),
        ("llama3", {}, {"rank": 2}),
        ("mistral", {"sliding_window": None, "head_dim": 16}, {}),
        ("smollm2", {"rope_scaling": {"rope_type": "linear", "factor": 2.0}}, {"stages": 3}),
        ("smollm2", {}, {"chat_template": False}),
        ("r1_distill", {"rope_scaling": YARN}, {}),
        ("qwen3", {"vocab_size": 352}, {"rank": 2, "stages": 2}),
    ],
)
def test_tokens_greedy_output_and_perplexity_agree(tmp_path, family, config, options):
    base = with_all_merges(write_family(family, tmp_path / "base", **config))
    if family in OTHER_TEMPLATES:
        update_json(base / "tokenizer_config.json", {"chat_template": OTHER_TEMPLATES[family]})
    file, folder = export_both(base, **options)
    assert_agreement(file, folder)
    assert perplexity_ratio(file, folder, LETTER * 60) == pytest.approx(1, abs=5e-4)


@pytest.mark.parametrize("options", [{}, {"stages": 2}, {"rank": 2}])
def test_a_mixture_of_experts_agrees(tmp_path, options):
    file, folder = export_both(write_mixture(tmp_path / "base"), **options)
    assert_agreement(file, folder)
    assert perplexity_ratio(file, folder, LETTER * 60) == pytest.approx(1, abs=5e-4)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_perplexity_agrees_in_16_bits(tmp_path, dtype):
    file, folder = export_both(write_family("llama3", tmp_path / "base"), dtype=dtype)
    assert perplexity_ratio(file, folder, LETTER * 60) == pytest.approx(1, abs=5e-3)


@pytest.mark.parametrize(
    ("name", "ignore_merges"), [("llama3", True), ("llama3", False), ("tekken", True)]
)
def test_the_published_splitting_agrees(tmp_path, name, ignore_merges):
    base = with_splitting(write_family("llama3", tmp_path / "base"), name, ignore_merges)
    assert_agreement(*export_both(base))
