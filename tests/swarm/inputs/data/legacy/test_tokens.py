"""A run's text as tokens: all of it, once, in a file."""

from __future__ import annotations

from pathlib import Path

import pytest

from murmura.protocols.run import TextSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.legacy.text import read_text
from murmura.swarm.inputs.data.legacy.tokens import run_tokens
from murmura.swarm.inputs.tokenizers.loading import open_tokenizer
from testkit.swarm.huggingface.folders import LETTER, VOCABULARY, make_folder, write_letters
from tests.swarm.inputs.data.legacy.documents import documents


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_folder(tmp_path_factory.mktemp("model"), weights=False)


def test_tokens_give_the_text_back_with_an_end_behind_each_document(
    tmp_path: Path, model: Path
) -> None:
    place = write_letters(tmp_path / "letters")
    tokens = run_tokens(documents(place), model, vocabulary=VOCABULARY)
    assert tokens.format == "i"
    found = list(tokens)
    assert found.count(2) == 4
    text = open_tokenizer(model).decode(found, skip_special_tokens=True)
    assert text == "".join((place / f"{i}.txt").read_text().rstrip() for i in range(4))


@pytest.mark.parametrize("text", [LETTER * 2000, "a" * 100_000, "añ€🙂" * 20_000, "a b" * 50_000])
def test_long_texts_are_cut_and_nothing_is_lost(tmp_path: Path, model: Path, text: str) -> None:
    place = tmp_path / "long.txt"
    place.write_text(text, "utf-8")
    tokens = run_tokens(documents(place), model, vocabulary=VOCABULARY)
    assert open_tokenizer(model).decode(list(tokens), skip_special_tokens=True) == text.rstrip()


def test_tokens_are_made_once(tmp_path: Path, model: Path) -> None:
    place = write_letters(tmp_path / "letters")
    spec, kept = documents(place), tmp_path / "kept"
    kept.mkdir()
    first = run_tokens(spec, model, vocabulary=VOCABULARY, kept_in=kept)
    (place / "0.txt").write_text("something else")
    assert run_tokens(spec, model, vocabulary=VOCABULARY, kept_in=kept) == first
    assert len(list(kept.glob("tokens-*"))) == 1
    with pytest.raises(DataError, match="not what this run trains on"):
        run_tokens(spec, model, vocabulary=VOCABULARY)


def test_damaged_tokens_are_made_again(tmp_path: Path, model: Path) -> None:
    spec = documents(write_letters(tmp_path / "letters"))
    sound = bytes(run_tokens(spec, model, vocabulary=VOCABULARY, kept_in=tmp_path))
    next(tmp_path.glob("tokens-*")).write_bytes(bytes(len(sound)))
    assert bytes(run_tokens(spec, model, vocabulary=VOCABULARY, kept_in=tmp_path)) == sound


def test_raw_text_is_read_as_well(tmp_path: Path, model: Path) -> None:
    place = write_letters(tmp_path / "letters")
    spec = TextSpec(pattern=str(place), sha256=read_text(str(place), bytes_max=1 << 24).sha256)
    assert list(run_tokens(spec, model, vocabulary=VOCABULARY)).count(2) == 4


def test_a_tokenizer_of_another_model_is_refused(tmp_path: Path, model: Path) -> None:
    place = write_letters(tmp_path / "letters")
    with pytest.raises(DataError, match="do not belong together"):
        run_tokens(documents(place), model, vocabulary=20)
