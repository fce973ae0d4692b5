"""A conda channel on loopback, with tiny real packages, that can cut, stall, damage and refuse its responses."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import io
import json
import random
import tarfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tiering.embedded.install.lock import LockedPackage, PackageLock, current_platform

PLACEHOLDER = "/opt/" + "placeholder" * 20
VERSION_LINES = {
    "postgresql": {"postgres": "postgres (PostgreSQL) {}", "initdb": "initdb (PostgreSQL) {}"},
    "redis-server": {"redis-server": "Redis server v={} sha=0:0"},
    "mongodb": {"mongod": "db version v{}"},
}


def build_package(name, version, padding_bytes=0):
    """Build a package whose programs print their version and prefix, and whose post-link script leaves a trace."""
    files = {
        f"bin/{program}": f'#!/bin/sh\necho "{line.format(version)}"\necho "{PLACEHOLDER}"\n'.encode()
        for program, line in VERSION_LINES[name].items()
    }
    files[f"bin/.{name}-post-link.sh"] = b'#!/bin/sh\ntouch "$PREFIX/script-was-run"\n'
    files[f"share/{name}/data"] = random.Random(0).randbytes(20_000) + bytes(padding_bytes)
    paths = [
        {"_path": path, "path_type": "hardlink", "sha256": hashlib.sha256(data).hexdigest(), "size_in_bytes": len(data)}
        | ({"prefix_placeholder": PLACEHOLDER, "file_mode": "text"} if PLACEHOLDER.encode() in data else {})
        for path, data in files.items()
    ]
    index = {"name": name, "version": version, "build": "0", "build_number": 0, "depends": []}
    index |= {"subdir": current_platform(), "license": f"Licence-of-{name}"}
    files["info/index.json"] = json.dumps(index).encode()
    files["info/paths.json"] = json.dumps({"paths": paths, "paths_version": 1}).encode()
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:bz2") as tar:
        for path, data in files.items():
            member = tarfile.TarInfo(path)
            member.size, member.mode = len(data), 0o755 if path.startswith("bin/") else 0o644
            tar.addfile(member, io.BytesIO(data))
    return index, archive.getvalue()


class Mirror(ThreadingHTTPServer):
    """`faults[file]` lists what happens to the next requests for a file; `requests` has each (file, first byte)."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/conda-forge"
        self.packages = {}
        self.faults = {}
        self.requests = []
        self.login = None
        self.released = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def close(self):
        self.released.set()
        self.shutdown()
        self.server_close()

    def add(self, name, version, padding_bytes=0):
        index, data = build_package(name, version, padding_bytes)
        file = f"{current_platform()}/{name}-{version}-0.tar.bz2"
        self.packages[file] = (index | {"sha256": hashlib.sha256(data).hexdigest(), "size": len(data)}, data)
        return file

    def lock(self):
        found = [
            LockedPackage(file, i["sha256"], i["size"], i["license"]) for file, (i, _) in sorted(self.packages.items())
        ]
        return PackageLock(current_platform(), "", tuple(found))

    def offsets(self, file):
        return [offset for name, offset in self.requests if name == file]

    def read(self, file):
        subdir, _, name = file.partition("/")
        if name != "repodata.json":
            return self.packages.get(file, (None, None))[1]
        records = {path.partition("/")[2]: i for path, (i, _) in self.packages.items() if i["subdir"] == subdir}
        return json.dumps({"info": {"subdir": subdir}, "packages": records, "packages.conda": {}}).encode()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        mirror = self.server
        file = self.path.removeprefix("/conda-forge/")
        offset = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").rstrip("-"))
        mirror.requests.append((file, offset))
        fault = mirror.faults[file].pop(0) if mirror.faults.get(file) else None
        data = mirror.read(file)
        if mirror.login and self.headers["Authorization"] != f"Basic {base64.b64encode(mirror.login).decode()}":
            fault = 401
        if isinstance(fault, int) or data is None:
            self.send_error(fault or 404)
            return
        offset = 0 if fault == "no ranges" else offset
        body = bytes(len(data) - offset) if fault == "damage" else data[offset:]
        self.send_response(206 if offset else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        sent = {"cut": 3000, "stall": 12_000, "silence": 0}.get(fault, len(body))
        with contextlib.suppress(ConnectionError):
            self.wfile.write(body[:sent] if self.command == "GET" else b"")
        if fault in ("stall", "silence"):
            mirror.released.wait()

    do_HEAD = do_GET

    def log_message(self, *arguments):
        pass
