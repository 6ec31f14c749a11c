"""Which expert files a node accepts."""

import math

import numpy as np
import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.swarm.routed.payload import PayloadFormat
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.huggingface.folders import make_folder, write_letters


@pytest.fixture(scope="module")
def form(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    letters, model = write_letters(folder / "letters"), make_folder(folder / "model")
    return PayloadFormat(new(letters, model, rank=2, experts=True))


@pytest.mark.parametrize(
    ("index", "value"), [(0, 2.0), (0, math.nan), (-1, -17.0), (-1, math.inf), (-1, math.nan)]
)
def test_one_bad_value_in_the_key_or_the_adapters_is_refused(form, index, value):
    values = np.ones(form.byte_count // 4, "<f4")
    form.check_untrusted(values.tobytes())
    values[index] = value
    with pytest.raises(RemoteProtocolError):
        form.check_untrusted(values.tobytes())


@pytest.mark.parametrize("excess", [-4, 1])
def test_a_file_of_another_size_is_refused(form, excess):
    with pytest.raises(RemoteProtocolError, match="bytes"):
        form.check_untrusted(bytes(form.byte_count + excess))
