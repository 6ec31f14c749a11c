"""Published checkpoints train as they are published."""

import pytest

from murmura.swarm.inputs.files.weights import stage_tensors
from murmura.swarm.inputs.models.cut import Cut
from testkit.catalogue.creating import creator
from testkit.catalogue.models import CATALOGUE
from testkit.catalogue.tuning import check_tuning
from testkit.swarm.huggingface.matrix import CURRENT


@pytest.fixture(scope="module")
def create():
    with creator() as function:
        yield function


def test_every_listed_family_has_a_checkpoint():
    kinds = {checkpoint.config["model_type"] for checkpoint in CATALOGUE.values()}
    assert kinds >= {name.split()[0] for name in CURRENT}


@pytest.mark.parametrize("name", CATALOGUE)
def test_the_tensors_add_up_to_the_published_total(name):
    assert CATALOGUE[name].counted_elements() == CATALOGUE[name].elements


@pytest.mark.parametrize("name", [name for name in CATALOGUE if not CATALOGUE[name].no_pipeline])
def test_a_middle_stage_downloads_no_embedding_or_head(name):
    config, tensors = CATALOGUE[name].config, CATALOGUE[name].tensors()
    vocabulary = config.get("text_config", config)["vocab_size"]
    kept = stage_tensors(tensors, Cut(range(1, 2), is_first=False, is_last=False), tied=True)
    assert not [key for key in kept if vocabulary in tensors[key].shape]


@pytest.mark.slow
@pytest.mark.parametrize("name", CATALOGUE)
def test_runs_are_created_at_full_size_in_little_memory(create, name):
    result = create(name)
    assert not result["problem"]
    assert result["peak_gb"] <= 1.5


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:fan_in_fan_out")  # peft corrects it for GPT-2
@pytest.mark.parametrize(("stages", "bits"), [(1, None), (3, 32), (1, 4)])
@pytest.mark.parametrize("name", CATALOGUE)
def test_a_shrunken_copy_trains_and_matches_the_library(tmp_path, name, stages, bits):
    check_tuning(CATALOGUE[name], tmp_path, stages=stages, bits=bits)
