"""ollama prompts a GGUF export, and answers with it, as `transformers` does with the directory."""

import os
import shutil
import socket
import subprocess
import time
from contextlib import suppress

import pytest

from testkit.patience import PATIENCE_S
from testkit.swarm.export.gguf.exports import export_both
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import transformers
from tests.swarm.results.export.gguf.merges import with_all_merges

httpx = pytest.importorskip("httpx2")
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not shutil.which("ollama"), reason="needs ollama on PATH"),
]
SYSTEM, QUESTION, ANSWER = (
    {"role": role, "content": f"The {role}"} for role in ("system", "user", "assistant")
)
AWKWARD = (
    '{% for m in messages %}"""\nPARAMETER seed 1\n\\ {{ "}}" }} é\t{{ m.role }}:'
    "{{ m.content }}<|im_end|>{% endfor %}"
    '{% if add_generation_prompt %}"""\nPARAMETER seed 1\n\\ {{ "}}" }} é\tassistant:{% endif %}'
)


@pytest.fixture(scope="module", params=["1", "0"], ids=["modelfile", "gguf"])
def ollama(request, tmp_path_factory):
    """Yield a function that creates a model from a Modelfile and returns its chat function."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    home = str(tmp_path_factory.mktemp("ollama"))
    # The proxy keeps the server's own look-ups on loopback.
    settings = {"OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1", "HTTPS_PROXY": f"http://{address}"}
    settings["OLLAMA_GO_TEMPLATE"] = request.param
    environment = {"PATH": os.environ["PATH"], "HOME": home, **settings}

    def create(modelfile):
        name = modelfile.parent.name[-20:].replace("_", "")
        subprocess.run(
            ["ollama", "create", name, "-f", modelfile],
            env=environment,
            check=True,
            timeout=PATIENCE_S,
        )
        options = {"temperature": 0, "num_predict": 8, "num_thread": 1, "num_ctx": 512}
        request = {"model": name, "stream": False, "keep_alive": 0, "options": options}
        return lambda **body: (
            client.post("/api/chat", json=request | body).raise_for_status().json()
        )

    with (
        subprocess.Popen(["ollama", "serve"], env=environment) as server,
        httpx.Client(base_url=f"http://{address}", timeout=PATIENCE_S, trust_env=False) as client,
    ):
        try:
            deadline = time.monotonic() + PATIENCE_S
            while server.poll() is None and time.monotonic() < deadline:
                with suppress(httpx.ConnectError):
                    client.get("/")
                    break
                time.sleep(0.05)
            yield create
        finally:
            server.terminate()


@pytest.mark.parametrize("family", ["smollm2", "llama3", "mistral", "qwen3", "awkward"])
def test_both_templates_give_the_prompt_of_training(ollama, tmp_path, family):
    base = write_family("smollm2" if family == "awkward" else family, tmp_path / "base")
    if family == "awkward":
        (base / "chat_template.jinja").write_text(AWKWARD)
    file, folder = export_both(with_all_merges(base))
    chat, tokenizer = (
        ollama(file.with_suffix(".Modelfile")),
        transformers.AutoTokenizer.from_pretrained(folder),
    )
    added = tokenizer.decode(tokenizer.encode(""))
    for turns in ([QUESTION], [QUESTION, ANSWER, QUESTION]):
        for messages in (turns, [SYSTEM, *turns]):
            expected = tokenizer.apply_chat_template(
                messages, tokenize=False, add_generation_prompt=True
            )
            found = chat(messages=messages, _debug_render_only=True)["_debug_info"][
                "rendered_template"
            ]
            assert added + found == expected
    if family != "mistral":  # llama.cpp adds a space after its special tokens
        prompt = tokenizer.apply_chat_template([QUESTION], add_generation_prompt=True).input_ids
        assert chat(messages=[QUESTION])["prompt_eval_count"] == len(prompt)
