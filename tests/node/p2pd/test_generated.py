"""The generated protobuf modules match their .proto files, and do not collide with hivemind's."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path
from types import ModuleType

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from murmura.node.machine.p2pd import control_pb2, hop_pb2

ROOT = Path(__file__).parents[3]

pytestmark = pytest.mark.parametrize("module", [control_pb2, hop_pb2], ids=["control", "hop"])


def test_the_generated_module_is_up_to_date(module: ModuleType, tmp_path: Path) -> None:
    if importlib.util.find_spec("grpc_tools") is None:
        pytest.skip("grpcio-tools is not installed")
    from grpc_tools import protoc

    out = tmp_path / "set"
    source = ROOT / module.DESCRIPTOR.name
    assert protoc.main(["protoc", f"-I{ROOT}", f"--descriptor_set_out={out}", str(source)]) == 0
    (expected,) = FileDescriptorSet.FromString(out.read_bytes()).file
    committed = FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
    assert _without_json_names(expected) == _without_json_names(committed)


def _without_json_names(file: FileDescriptorProto) -> FileDescriptorProto:
    """protoc writes json names into descriptor sets, not into Python modules; nobody uses them."""
    for message in file.message_type:
        for field in message.field:
            field.ClearField("json_name")
    return file


def test_the_package_is_our_own(module: ModuleType) -> None:
    assert module.DESCRIPTOR.package == "murmura.p2pd"
    assert re.search(
        r"^package murmura\.p2pd;", (ROOT / module.DESCRIPTOR.name).read_text(), re.MULTILINE
    )
