"""The image, built from deploy/Dockerfile by buildah, without a registry or an engine.

The base image is not Docker Hub's: it is a minimal Debian of the same release, with Debian's Python.
"""

import json
import shlex
from dataclasses import dataclass
from pathlib import Path

from tests.deploy.live.tools import CACHE, TOOLS, copy_checkout, run

BASE = "docker.io/library/python:3.11-slim-bookworm"
PATH = "/usr/local/bin:/usr/sbin:/usr/bin"


@dataclass
class Image:
    root: Path
    config: dict

    @property
    def environment(self):
        return dict(item.split("=", 1) for item in self.config["Env"])


def build(directory):
    copy_checkout(directory / "context")
    (directory / "pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    (directory / "policy.json").write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
    (directory / "registries.conf").touch()
    options = "--root $PWD/storage --runroot $PWD/run --storage-driver overlay"
    policy = "--signature-policy policy.json"
    script = f"""
        mount -t tmpfs tmpfs /var/lib  # buildah's cache
        mount -t tmpfs tmpfs /run  # and its locks
        export TMPDIR=$PWD CONTAINERS_REGISTRIES_CONF=$PWD/registries.conf
        buildah() {{ {shlex.quote(str(TOOLS))}/buildah {options} "$@"; }}
        {{
          base=$(buildah from {policy} scratch)
          root=$(buildah mount $base)
          cp -a {CACHE}/base/. $root && cp pip.conf $root/etc
          buildah config --env PATH={PATH} --env LANG=C.UTF-8 $base
          buildah commit {policy} --rm $base {BASE}
          buildah build {policy} --isolation chroot --pull=never --format docker --network host \\
            --ulimit nofile=$(ulimit -Hn) --ulimit nproc=4096 \\
            --volume {CACHE}/wheels:/wheels:ro -f context/deploy/Dockerfile -t murmura context
          cp -a $(buildah mount $(buildah from {policy} --pull=never murmura)) root
        }} >&2
        buildah inspect --type image murmura
    """
    try:
        inspected = json.loads(run("unshare", "--mount", "bash", "-ec", script, cwd=directory))
    finally:
        run("rm", "-rf", "--one-file-system", directory / "storage")
    return Image(directory / "root", inspected["Docker"]["config"])
