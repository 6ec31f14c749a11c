"""Renders the overlays with kubectl."""

import shutil
import subprocess

import pytest
import yaml

from testkit.node.processes import REPOSITORY
from testkit.patience import PATIENCE_S

needs_kubectl = pytest.mark.skipif(not shutil.which("kubectl"), reason="kubectl is not installed")


def copy_manifests(directory):
    """Omit the invite and the run file that an operator may have put there."""
    without = shutil.ignore_patterns("invite.txt", "run.toml")
    source = REPOSITORY / "deploy" / "kubernetes"
    return shutil.copytree(source, directory / "kubernetes", ignore=without)


def kustomize(overlay):
    return subprocess.run(
        ["kubectl", "kustomize", str(overlay)],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )


def render(overlay):
    """Return the resources by kind."""
    shown = kustomize(overlay)
    assert shown.returncode == 0, shown.stderr
    resources = list(yaml.safe_load_all(shown.stdout))
    by_kind = {resource["kind"]: resource for resource in resources}
    assert len(by_kind) == len(resources)
    return by_kind
