"""Measure the peak memory of a command in a process of its own."""

import re
import subprocess
import sys

_PROGRAM = """
import atexit, sys
atexit.register(lambda: print(open("/proc/self/status").read(), file=sys.stderr))
from tiering.cli.main import main
main()
"""
PEAK_MB_MAX = 600


def peak_mb(status):
    """Return the peak of resident memory that the text of `/proc/<pid>/status` reports."""
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) * 1024 / 1e6


def run_in_bounded_memory(site, *words, timeout=600):
    """Run a command that must succeed within PEAK_MB_MAX, and return its output."""
    with site.entered():
        ran = subprocess.run([sys.executable, "-c", _PROGRAM, *words], capture_output=True, text=True, timeout=timeout)
    assert ran.returncode == 0, ran.stderr.partition("Name:")[0]
    print(f"{peak_mb(ran.stderr):.0f} MB: {words}")
    assert peak_mb(ran.stderr) <= PEAK_MB_MAX, words
    return ran.stdout
