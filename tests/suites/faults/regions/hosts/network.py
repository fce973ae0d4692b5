"""Hosts as network namespaces. This process is the clients' host and the router, so it needs a namespace of its own."""

from __future__ import annotations

import ctypes
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil

CLONE_NEWNET = 0x40000000
SERVER_PORTS = "1-30000"


def run_ip(*commands: str, namespace: str = "/proc/self/ns/net") -> None:
    words = ["nsenter", f"--net={namespace}", "ip", "-batch", "-"]
    subprocess.run(words, input="\n".join(commands), text=True, check=True)


def _create_namespace() -> int:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


class Network:
    """Routes between the hosts, and drops packets silently where a link is cut. The namespaces end with the process."""

    def __init__(self) -> None:
        if set(psutil.net_if_stats()) != {"lo"}:
            raise SystemExit("This program changes the routing, so it needs an empty network. Run `make regions`.")
        self.addresses: dict[str, str] = {}
        self.namespaces: dict[str, str] = {}
        self._cuts: list[str] = []
        run_ip("link set lo up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    def add_host(self, name: str) -> None:
        with ThreadPoolExecutor(1) as thread:  # only that thread moves to the new namespace
            namespace = f"/proc/{os.getpid()}/fd/{thread.submit(_create_namespace).result()}"
        subnet = f"10.77.{len(self.addresses) + 1}"
        run_ip(
            f"link add name {name} type veth peer name eth0 netns {namespace}",
            f"address add {subnet}.1/24 dev {name}",
            f"link set dev {name} up",
        )
        run_ip(
            "link set lo up",
            f"address add {subnet}.2/24 dev eth0",
            "link set eth0 up",
            f"route add default via {subnet}.1",
            namespace=namespace,
        )
        self.addresses[name] = f"{subnet}.2"
        self.namespaces[name] = namespace

    def cut(self, source: str, target: str, *, is_one_way: bool = False) -> None:
        """Cut a link. If it is cut in one direction, `target` can still use the servers of `source`."""
        rule = f"from {self.addresses[source]} to {self.addresses[target]}"
        if is_one_way:
            rules = [f"{rule} ipproto tcp dport {SERVER_PORTS}"]
        else:
            rules = [rule, f"from {self.addresses[target]} to {self.addresses[source]}"]
        run_ip(*(f"rule add priority 1 {rule} blackhole" for rule in rules if rule not in self._cuts))
        self._cuts += [rule for rule in rules if rule not in self._cuts]

    def isolate(self, name: str, *, is_one_way: bool = False) -> None:
        """Cut a host off from the other hosts, but not from the clients."""
        for other in self.addresses.keys() - {name}:
            self.cut(name, other, is_one_way=is_one_way)

    def heal(self) -> None:
        run_ip(*("rule del priority 1" for _ in self._cuts))
        self._cuts = []

    def set_plugged(self, name: str, is_plugged: bool) -> None:
        """Connect or disconnect a host. Without a connection it is silent, also to the clients."""
        run_ip(f"rule {'del' if is_plugged else 'add'} priority 2 from {self.addresses[name]} blackhole")

    def processes(self, name: str) -> list[int]:
        """Return the pids of the processes that run on a host."""
        namespace = os.stat(self.namespaces[name])
        pids = []
        for pid in psutil.pids():
            with suppress(OSError):
                if os.path.samestat(os.stat(f"/proc/{pid}/ns/net"), namespace):
                    pids.append(pid)
        return pids
