"""Downloading one stage out of a single weight file."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import trio
from safetensors.torch import load_file, save_file

from murmura.protocols.ids import PeerID
from murmura.protocols.run.files import digest_of, list_of
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.inputs.files.sparse_model import SparseModel
from murmura.swarm.inputs.files.weights import stage_tensors, tensor_spans, weights_digest
from murmura.swarm.inputs.model_files.folder import (
    PARTIAL_LIST,
    check_files,
    files_in,
    weight_files,
)
from murmura.swarm.runtime.state.chunks import FetchError
from tests.swarm.inputs.files.file_peers import World, world
from tests.swarm.inputs.files.sparse_models import CUTS, MB, TENSORS, small_files

pytestmark = pytest.mark.trio


async def founder(here: World) -> tuple[PeerID, GivenFiles]:
    source, given = small_files(here.folder / "source"), GivenFiles()
    save_file(TENSORS, source / "model.safetensors")
    for file in files_in(source):
        await given.offer(source / file.name, file.sha256)
    return await here.donor(given.answer, b"-"), given


async def joiner(
    here: World, name: str, stage: int, *donors: PeerID, digest: str = "", bytes_max: int = 13 * MB
) -> tuple[SparseModel, PeerID]:
    source, folder, given = here.folder / "source", small_files(here.folder / name), GivenFiles()
    (folder / PARTIAL_LIST).write_bytes(list_of(files_in(source)))
    model = SparseModel(
        folder,
        files_in(source),
        digest or weights_digest(source),
        given=given,
        caller=here.fetcher._caller,
        codec=here.fetcher._codec,
        bytes_max=bytes_max,
    )
    await model.open(donors)
    await model.fetch_stage(CUTS[stage], donors, lambda done, total: None)
    tensor = f"model.layers.{stage}.weight"
    assert torch.equal(load_file(weight_files(folder, partial=True)[0])[tensor], TENSORS[tensor])
    return model, await here.donor(given.answer, b"-")


def test_a_stage_is_downloaded_alone_and_repaired_at_the_next_start(tmp_path: Path) -> None:
    async def main() -> None:
        async with world(tmp_path) as here:
            donor, given = await founder(here)
            await joiner(here, "a", 1, donor, bytes_max=5 * MB)
            assert given.bytes_given == 6 * MB  # with the header's chunk
            (sparse,) = weight_files(tmp_path / "a", partial=True)
            assert 512 * sparse.stat().st_blocks < 7 * MB
            with pytest.raises(DataError, match="only the weights of this node"):
                weight_files(tmp_path / "a")
            await joiner(here, "a", 1)  # needs no donor
            with sparse.open("r+b") as file:
                file.seek(6 * MB)
                file.write(b"damage")
            await joiner(here, "a", 1, donor)
            assert given.bytes_given == 7 * MB

    trio.run(main)


def test_members_complete_the_model_without_its_founder(tmp_path: Path) -> None:
    async def main() -> None:
        async with world(tmp_path) as here:
            donor, _ = await founder(here)
            members = [(await joiner(here, str(stage), stage, donor))[1] for stage in range(3)]
            model, _ = await joiner(here, "late", 1, *members)
            assert [await model.is_served(cut, members[:2]) for cut in CUTS] == [True, True, False]
            with pytest.raises(FetchError):
                await model.complete(members[:2])
            await model.complete(members)
        assert files_in(tmp_path / "late") == files_in(tmp_path / "source")
        assert check_files(tmp_path / "0", digest_of(files_in(tmp_path / "source")))

    trio.run(main)


def test_other_weights_and_oversized_stages_are_refused(tmp_path: Path) -> None:
    async def main() -> None:
        async with world(tmp_path) as here:
            donor, given = await founder(here)
            with pytest.raises(FetchError, match="do not match"):
                await joiner(here, "a", 1, donor, digest="0" * 64)
            with pytest.raises(DataError, match="fetch-max-mb"):
                await joiner(here, "b", 1, donor, bytes_max=4 * MB)
            assert given.bytes_given == MB

    trio.run(main)


def test_shared_and_unknown_tensors_are_downloaded() -> None:
    embedding, head, other = "transformer.wte.weight", "lm_head.weight", "odd.7.weight"
    names = [embedding, head, other, "h.0.mlp.layers.2.weight"]
    assert stage_tensors(names, CUTS[1], tied=True) == {other}
    assert stage_tensors(names, CUTS[2], tied=False) == {head, other}
    assert stage_tensors(names, CUTS[2], tied=True) == {embedding, head, other}
    assert stage_tensors([embedding], CUTS[2], tied=False) == {embedding}
    assert stage_tensors([head], CUTS[0], tied=True) == {head}


@pytest.mark.parametrize("header", [b"[]", b"{", b'{"a":1}', b'{"a":{"data_offsets":[0,9]}}'])
def test_a_bad_header_is_refused(tmp_path: Path, header: bytes) -> None:
    (tmp_path / "file").write_bytes(len(header).to_bytes(8, "little") + header)
    with pytest.raises(DataError):
        tensor_spans(tmp_path / "file")
