#!/usr/bin/env bash
# For `make engines`: fetches the servers and programs that only some tests need, from conda-forge, Debian and npm.
# Only the programs themselves are linked into DIRECTORY, which the tests put on PATH. What is already there is kept.
# Usage: fetch_engines.sh DIRECTORY
set -euo pipefail

mkdir -p "${1:?usage: fetch_engines.sh DIRECTORY}/lists/partial"
cd "$1"
# apt keeps its lists here, and its packages are only extracted: installing one could start a server.
apt=(-qq -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD")
# Otherwise apt asks for the installed version, whose repository may be gone, as with libpq5 on GitHub's runners.
download=(apt-get "${apt[@]}" -o Dir::State::Status=/dev/null download)

# Usage: from_conda FOLDER PACKAGE...
from_conda() {
  command -v micromamba >/dev/null || { echo "make: this needs micromamba, which installs conda-forge's packages" >&2; exit 1; }
  micromamba create --quiet --yes --prefix "$PWD/$1" --channel conda-forge "${@:2}"
}

# Links a program that the machine already has. Fails if there is none.
from_path() {
  command -v "$1" >/dev/null && ln -sf "$(command -v "$1")" .
}

if [ ! -e etcd ]; then
  from_conda packages etcd valkey-server=9
  ln -sf packages/bin/{etcd,valkey-server} .
fi

if [ ! -e kube-apiserver ]; then
  from_conda kubernetes --no-deps kubernetes-server=1.34 # its dependencies are the node components
  ln -sf kubernetes/bin/kube-apiserver .
fi

if [ ! -e minio ]; then
  from_conda s3 minio-server=2025.01.20 garage=2.2
  ln -sf s3/bin/{garage,minio} .
fi

# Microsoft's emulator of Azure Blob Storage.
if [ ! -e azurite-blob ]; then
  command -v npm >/dev/null && node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' ||
    { echo "make: this needs Node.js 26 or later, with npm, for Azurite" >&2; exit 1; }
  npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$PWD/azurite" azurite@3.38.0
  ln -sf azurite/node_modules/.bin/azurite-blob .
fi

for version in 14 15 16 17; do
  if [ ! -e "postgres-$version" ]; then
    from_conda "postgresql-$version" "postgresql=$version"
    ln -sf "postgresql-$version/bin/postgres" "postgres-$version"
  fi
done

if [ ! -e postgres-postgis ]; then
  from_conda postgis postgresql=18 postgis pgvector
  ln -sf postgis/bin/postgres postgres-postgis
fi

# With the feature compatibility version 4.4, it writes the oplog of TradingAgents-CN's server.
if [ ! -e mongod-5.0 ]; then
  from_conda mongodb mongodb=5.0
  ln -sf mongodb/bin/mongod mongod-5.0
fi

if [ ! -e promtool ] && ! from_path promtool; then
  apt-get "${apt[@]}" update
  "${download[@]}" promtool 2>/dev/null || "${download[@]}" prometheus
  dpkg --extract prom*.deb debian
  ln -sf debian/usr/bin/promtool .
fi

# PgBouncer, with the libraries that it needs.
if [ ! -e pgbouncer ] && ! from_path pgbouncer; then
  apt-get "${apt[@]}" update
  "${download[@]}" pgbouncer $(apt-cache "${apt[@]}" depends pgbouncer | grep -oE 'lib(c-?ares|event)\S*')
  for package in pgbouncer*.deb lib*.deb; do dpkg --extract "$package" debian; done
  printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "$PWD"/debian/usr/{lib/*-linux-gnu,sbin/pgbouncer} >pgbouncer
  chmod +x pgbouncer
fi

# Debian's pgBackRest with Debian's PostgreSQL, which it supports, and with the libraries that this machine lacks.
if [ ! -e pgbackrest ]; then
  apt-get "${apt[@]}" update
  server=$(apt-cache "${apt[@]}" depends postgresql | grep -oE 'postgresql-[0-9]+$')
  missing=$(apt-get "${apt[@]}" --simulate --no-install-recommends install pgbackrest "$server" |
    awk '/^Inst lib/ && !/llvm|z3|perl/ && $3 !~ /^\[/ {print $2}')
  mkdir -p backrest
  (
    cd backrest
    "${download[@]}" pgbackrest "$server" "${server/-/-client-}" libpq5 $missing
    for package in *.deb; do dpkg --extract "$package" .; done
    rm -rf ./*.deb usr/lib/postgresql/*/lib/{bitcode,llvmjit*} usr/share/{doc,locale}
  )
  ln -sf backrest/usr/bin/pgbackrest .
fi

# The extension pg_repack and its program, for that PostgreSQL.
if [ ! -e backrest/repack ]; then
  "${download[@]}" "postgresql-$(ls backrest/usr/lib/postgresql)-repack"
  dpkg --extract postgresql-*-repack_*.deb backrest
  touch backrest/repack
fi
