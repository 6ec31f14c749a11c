"""The file list of a Hub repository."""

import pytest

from murmura.swarm.inputs.hub.repository import HubRepository
from testkit.fakes.local_hub import COMMIT, MODEL, published_hashes


@pytest.mark.parametrize("uses_token", [False, True])
def test_all_pages_are_read_and_the_token_needs_consent(hub, tmp_path, uses_token):
    hub.page_files = 3
    files = HubRepository("model", MODEL, COMMIT, uses_token).files(recursive=True)
    assert {name: file.sha256 for name, file in files.items()} == published_hashes(
        tmp_path / "source"
    )
    assert hub.listing_tokens == [uses_token] * 2
