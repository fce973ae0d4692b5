#!/usr/bin/env bash
# For `make arm64` on another CPU: creates DIRECTORY/bin/python, which runs an arm64 Python under qemu-user.
# Python comes from conda-forge, because Debian 12 and 13 have older ones. qemu and the C library come from Debian.
# The packages are only extracted, so the machine needs neither root nor binfmt_misc. What is already there is kept.
# Usage: fetch_arm64.sh DIRECTORY PYTHON   (PYTHON is a native one that has uv)
set -euo pipefail

usage="usage: fetch_arm64.sh DIRECTORY PYTHON"
mkdir -p "${1:?$usage}"
directory=$(cd "$1" && pwd)
native_python=${2:?$usage}
root=$directory/root
python=$directory/bin/python
version=$(cat .python-version)
prefix=$directory/python-$version

# Usage: extract ARCHITECTURE FOLDER PACKAGE...
# With an empty status file, apt also downloads every dependency.
extract() {
  local state=$directory/apt-$1
  mkdir -p "$state"/{lists,archives}/partial
  touch "$state/status"
  local apt=(apt-get -qq -o "APT::Architecture=$1" -o "APT::Architectures=$1" -o APT::Sandbox::User="$(id -un)"
    -o "Dir::State=$state" -o "Dir::State::Status=$state/status" -o "Dir::Cache=$state")
  "${apt[@]}" update
  "${apt[@]}" install --download-only --no-install-recommends "${@:3}"
  for package in "$state"/archives/*.deb; do dpkg --extract "$package" "$2"; done
  rm -rf "$state"
}

if [ ! -e "$python" ] || [ ! -d "$prefix" ]; then
  grep -qsx ID=debian /etc/os-release || { echo "make: emulating arm64 needs Debian, for its packages" >&2; exit 1; }
  command -v micromamba >/dev/null || { echo "make: emulating arm64 needs micromamba, for its Python" >&2; exit 1; }
  rm -f "$python" # it is written last, so an interrupted run is repeated
  extract "$(dpkg --print-architecture)" "$directory/qemu" qemu-user-static
  extract arm64 "$root" libstdc++6
  # Compiling bytecode would start the arm64 Python without the emulator.
  micromamba create --quiet --yes --no-pyc --platform linux-aarch64 --prefix "$prefix" --channel conda-forge \
    "python=$version" "python_abi=*=*_cp${version/./}" # not the free-threaded build
  [ -e "$root/lib" ] || ln -s usr/lib "$root/lib"
  mkdir -p "$directory/bin"
  # Python finds its environment from the name that `-0` gives it, and starts its subprocesses by that name.
  printf 'home = %s\ninclude-system-site-packages = false\n' "$prefix/bin" >"$directory/pyvenv.cfg"
  printf '#!/bin/sh\nNUMBA_CACHE_DIR="%s" exec "%s" -cpu neoverse-n1 -L "%s" -0 "%s" "%s" "$@"\n' "$directory/numba" \
    "$directory/qemu/usr/bin/qemu-aarch64-static" "$root" "$python" "$prefix/bin/python3" >"$python"
  chmod +x "$python"
fi

site=$directory/lib/python$version/site-packages
"$native_python" -m uv pip install --quiet --target "$site" --only-binary :all: --python-version "$version" \
  --python-platform aarch64-manylinux_2_34 -c constraints.txt -r <("$native_python" infra/requirements.py embedded) \
  pytest pytest-xdist hypothesis
pwd -P >"$site/tiering.pth"
# Servers are not emulated.
ln -sf "$(cd "$(dirname "$native_python")" && pwd)/weed" "$directory/bin/weed"
