"""Sampling, streaming and stopping, against `transformers` and whole-text references."""

from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.inference.completion import Completion
from murmura.swarm.inputs.inference.sampling import Sampler, Sampling
from murmura.swarm.inputs.inference.stop_sequences import StopSequences
from murmura.swarm.inputs.tokenizers.loading import open_tokenizer
from testkit.swarm.huggingface.families import write_family, write_tokenizer


@given(
    st.lists(st.text("abc", max_size=4)),
    st.lists(st.text("abc", min_size=1, max_size=4), max_size=3),
)
def test_text_ends_before_the_first_complete_stop_sequence(pieces, stops):
    text, found, scanner = "".join(pieces), "", StopSequences(stops)
    for index, piece in enumerate(pieces, 1):
        if not scanner.found:
            found += scanner.push(piece, final=index == len(pieces))
    prefixes = (text[:end] for end in range(len(text) + 1))
    first = next((prefix for prefix in prefixes if prefix.endswith(tuple(stops))), text)
    assert found == min((first.removesuffix(stop) for stop in stops), default=text)


@pytest.mark.parametrize(
    ("settings", "possible"),
    [
        ({}, {0, 1, 2, 3}),
        ({"top_k": 3}, {0, 1, 2}),
        ({"top_p": 0.6}, {0, 1}),
        ({"top_p": 0.0}, {0}),
        ({"min_p": 0.6}, {0, 1}),
        ({"temperature": 1e-320}, {0}),
        ({"logit_bias": {0: -100.0}}, {1, 2, 3}),
        ({"temperature": 0, "presence_penalty": 0.2}, {0}),
        ({"temperature": 0, "presence_penalty": 0.4}, {1}),
        ({"temperature": 0, "frequency_penalty": 0.2}, {1}),
    ],
)
def test_settings_restrict_the_tokens(settings, possible):
    sampler = Sampler(Sampling(**{"temperature": 1, "seed": 0} | settings), prompt_length=1)
    logits = torch.tensor([0.4, 0.3, 0.2, 0.1]).log()
    assert {sampler([1, 0, 0], logits) for _ in range(100)} == possible


def test_greedy_tokens_are_those_of_transformers(tmp_path):
    model, prompt = open_folder(write_family("qwen3", tmp_path)), [5, 6, 7]
    sampling = Sampling(temperature=0, repetition_penalty=1.5)
    completion = Completion(model.language_model(), prompt, sampling, max_tokens=30)
    text = "".join(completion)
    expected = model.module.network.generate(
        torch.tensor([prompt]), max_new_tokens=30, repetition_penalty=1.5
    )
    assert prompt + completion.tokens == expected[0].tolist()
    assert text == model.tokenizer.decode(completion.tokens)


@pytest.mark.parametrize("family", ["llama2", "qwen3"])
@pytest.mark.parametrize("prompt", ["Dear", "日本語日本語", "a\ufffd"])
@pytest.mark.parametrize("rest", [" friend, naïve 🦙!", "語\n"])
def test_streamed_text_keeps_spaces_and_split_characters(tmp_path, family, prompt, rest):
    write_tokenizer(family, tmp_path)
    codec = TokenCodec(open_tokenizer(tmp_path), start=0)
    before, whole = (codec.encode(t, add_special_tokens=True) for t in (prompt, prompt + rest))
    decoder = codec.decoder(before)
    assert "".join(map(decoder.step, whole[len(before) :])) == rest


def test_a_decoder_that_yields_no_text_cannot_generate_forever(tmp_path):
    from tokenizers import Regex, decoders

    model = replace(open_folder(write_family("llama2", tmp_path)), end=None, stops=())
    model.tokenizer.decoder = decoders.Replace(Regex(r"[\s\S]"), "")
    passes = iter(range(5))
    model.module.network.register_forward_pre_hook(lambda *_: [next(passes), None][1])
    assert model.generate("Dear", length=5) == "Dear"
