"""The files by which a machine shows its GPUs."""

from murmura.node.machine.host import gpus


def machine_with(root, monkeypatch, *files, listed=""):
    """`listed` is what `nvidia-smi` prints."""
    program = "usr/lib/wsl/lib/nvidia-smi"
    for name in (*files, program):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch(0o700)
    (root / program).write_text(f"#!/bin/sh\necho '{listed}'\n")
    monkeypatch.setattr(gpus, "ROOT", root)
    monkeypatch.setattr(gpus.platform, "machine", lambda: "x86_64")
    for name in gpus._HIDING:
        monkeypatch.delenv(name, raising=False)
