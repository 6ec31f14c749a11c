"""The libraries of the extra: absent, or wanted by two threads at once."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.model_files.extra import using_libraries
from testkit.swarm.huggingface.folders import make_folder

AT_ONCE = """
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.huggingface.cutting import build_cut
from murmura.swarm.inputs.huggingface.network import count_parameters
from murmura.swarm.inputs.models.cut import cut_of

sys.setswitchinterval(1e-5)
folder = Path(sys.argv[1])
with ThreadPoolExecutor() as threads:
    stage = threads.submit(build_cut, folder, cut_of(layers=3, stages=3, stage=1), seed=0)
    counted = threads.submit(lambda: count_parameters(open_config(folder)))
    assert 0 < sum(p.numel() for p in stage.result().parameters()) < counted.result()
"""


def test_a_package_that_is_missing_is_named_with_what_installs_it() -> None:
    says = "nowhere, which is not installed here: pip install"
    with pytest.raises(DataError, match=says), using_libraries():
        import nowhere  # type: ignore[import-not-found]  # noqa: F401


@pytest.mark.slow
def test_two_threads_may_be_the_first_to_want_them(tmp_path: Path) -> None:
    """As in a node, which reads its text while it builds its stage."""
    folder = make_folder(tmp_path / "model")
    subprocess.run([sys.executable, "-c", AT_ONCE, str(folder)], check=True)
