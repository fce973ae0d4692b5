#!/usr/bin/env bash
# For the Makefile: installs the project into a virtual environment, which it creates if needed. Runs on bash 3.2.
# Usage: install.sh VENV EXTRAS PYTHON...   (the first supported PYTHON is used)
set -euo pipefail
trap 'exit 130' INT TERM # otherwise Ctrl-C would look like a failed installation

venv=$1
extras=$2
shift 2
space_mb=2500
is_supported='import sys, venv, ensurepip; sys.exit(sys.version_info[:2] != (3, 14))'

fail() {
  echo "make: $*" >&2
  exit 1
}

# Shows a command's output only if it fails, and no traceback for Ctrl-C.
quietly() {
  output=$("$@" 2>&1) || { echo "$output" >&2; return 1; }
}

create_environment() {
  for candidate in "$@" none; do "$candidate" -c "$is_supported" 2>/dev/null && break; done
  [ "$candidate" != none ] || fail "found no Python 3.14 with its venv module; install it, for example with" \
    "'uv python install 3.14', or specify it: make PYTHON=/path/to/python3.14"
  free_mb=$(df -Pk . | awk 'NR == 2 {print int($4 / 1024)}')
  [ "$free_mb" -ge $space_mb ] || fail "not enough disk space in $PWD: $free_mb MB is free, and the installation" \
    "needs $space_mb MB; free some space, or clone the project to another disk"
  quietly "$candidate" -m venv --clear "$venv"
}

# A virtual environment contains its own path, so it is created again if the project has moved.
[ "$(cat "$venv/.installed" 2>/dev/null)" = "$(pwd -P)" ] || grep -qsF "$(pwd -P)/" "$venv/bin/activate" || rm -rf "$venv"
python=$venv/bin/python
# An existing environment may have a Python that is too old.
"$python" -c "$is_supported" 2>/dev/null || create_environment "$@"

echo "== installing .[$extras] into $venv with $("$python" -V) (a minute or less, once)"
[ -w "${HOME:-/}" ] || export UV_NO_CACHE=1 PIP_NO_CACHE_DIR=1
constraints=constraints.txt
[ -e $constraints ] || constraints=/dev/null
# uv is ten times faster than pip but ignores pip's configuration, so a mirror that is configured only there needs pip.
if ! quietly "$python" -m pip install --quiet -c $constraints uv ||
  ! quietly "$python" -m uv pip install --quiet --python "$python" -c $constraints -e ".[$extras]"; then
  echo "== uv failed; retrying with pip (two minutes)"
  quietly "$python" -m pip install --quiet --no-compile -c $constraints -e ".[$extras]"
fi
quietly "$python" -m tiering.kernels
echo "== installed in $SECONDS s"
