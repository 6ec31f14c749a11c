#!/usr/bin/env bash
# Downloads what `make test-deploy` needs: prepare.sh DIRECTORY PYTHON. The tests themselves have no network.
# Needs root on Debian for x86-64, and micromamba. A finished step is not repeated until its inputs change.
set -euo pipefail
mkdir -p "$1"
cache=$(realpath "$1")
python=$2
cd "$(dirname "$0")/../../.."

# step NAME COMMAND...: run the command, which fills $cache/NAME, unless it has succeeded before.
step() {
  local name=$1
  shift
  [[ -e $cache/$name.done && $(<"$cache/$name.done") == "$*" ]] && return
  echo "preparing $cache/$name" >&2
  rm -rf --one-file-system "${cache:?}/$name" "$cache/$name.done"
  "$@" >"$cache/$name.log" 2>&1 || { tail -n 20 "$cache/$name.log" >&2; return 1; }
  echo "$*" >"$cache/$name.done"
}

# debian NAME PACKAGES: a root file system. Its mounts exist only in a private namespace.
debian() {
  mkdir -p "$cache/debs"
  unshare --mount debootstrap --variant=minbase --cache-dir="$cache/debs" --include="$2" bookworm "$cache/$1"
  rm -f "$cache/$1"/var/cache/apt/archives/*.deb
}

# The argument only makes the step depend on the declared versions.
wheels() {
  "$python" -m pip wheel -c constraints.txt --wheel-dir "$cache/wheels" hatchling '.[huggingface,quantization,documents]'
  rm "$cache"/wheels/murmura-*.whl
}

# None of these packages starts a service.
packages=(debootstrap e2fsprogs iproute2 netavark nftables qemu-system-x86 wireguard-go wireguard-tools)
if [[ $(dpkg-query -W -f '${Status}\n' "${packages[@]}" 2>/dev/null | grep -c 'ok installed') != "${#packages[@]}" ]]; then
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${packages[@]}"
fi

step tools micromamba create --yes --prefix "$cache/tools" --override-channels --channel conda-forge \
  actionlint buildah etcd kubernetes-client kubernetes-server prometheus shellcheck
step wheels wheels "$(cat pyproject.toml constraints.txt | sha256sum)"
step base debian base python3,python3-venv,python-is-python3
step machine debian machine \
  systemd,systemd-sysv,udev,dbus,libpam-systemd,linux-image-cloud-amd64,procps,git,make,python3,python3-venv,python3-dev,g++
