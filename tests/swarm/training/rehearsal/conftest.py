import functools

import pytest

from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.export.gguf.exports import write_mixture
from testkit.swarm.huggingface.families import write_family


@pytest.fixture(scope="package")
def run_with(tmp_path_factory):
    """Return the run that `murmura new` writes with some options for a FAQ and a tiny model."""
    folder = tmp_path_factory.mktemp("rehearsal")
    data = write_rows(folder / "faq.jsonl", faq(8))
    dense = write_family("smollm2", folder / "dense", num_hidden_layers=3)

    @functools.cache
    def run_with(**options):
        options["all_weights"] = options.get("rank") == 0
        if options.get("mode") == "moe":
            model = write_mixture(folder / "moe", num_hidden_layers=2, num_experts=4)
            return new(data, model, **options)
        return new(data, dense, **options)

    return run_with
