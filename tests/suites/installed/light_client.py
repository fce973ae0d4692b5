"""Install the wheel of `tiering-client` beside an older FastAPI, and use it on real servers: `make installed`."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import redis

from tests.suites.installed import client_calls
from tests.suites.installed.client_calls import COLD, COMPRESSED, NOW, WARM
from tests.support.pythons import find_python
from tests.support.setups.access_client import one_redis
from tests.support.setups.installation import Installation
from tests.support.sources import ROOT
from tests.support.wait import run_program

SIZE_BYTES_MAX = 80_000_000
VARIABLES = {name: value for name, value in os.environ.items() if not name.startswith(("TIERING_", "PYTHONPATH"))}
EVENTS = "datasets:\n  events: {class: market_data, time_column: ts, key: [ts], %s}\n"


def uv(*arguments):
    subprocess.run([sys.executable, "-m", "uv", "--quiet", *arguments], check=True, timeout=900)


def create_environment(directory: Path, *requirements, python=sys.executable) -> Path:
    uv("venv", "--python", python, directory)
    uv("pip", "install", "--python", directory, *requirements)
    return directory


def make_calls(environment: Path, site: Installation, **variables: str) -> dict[str, str]:
    with redis.Redis.from_url(site.setting("redis_url")) as cache:
        cache.flushall()  # or the answers would be those of the previous installation
    done = run_program([environment / "bin/python", client_calls.__file__], site.directory, VARIABLES | variables)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return json.loads(done.stdout)


def expected_with(extras, answers):
    """Replace the answer of each call that is named after a missing extra."""
    needed = {name: name.rpartition(": ")[0] for name in answers}
    return answers | {name: f"tiering-client[{extra}]" for name, extra in needed.items() if extra not in ("", *extras)}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    directory = tmp_path_factory.mktemp("wheel")
    uv("build", "--wheel", "--python", sys.executable, "--out-dir", directory, ROOT / "infra/client")
    return next(directory.glob("tiering_client-*.whl"))


@pytest.fixture(scope="module")
def environment(wheel, tmp_path_factory):
    requirements = ("fastapi==0.115.12", "uvicorn", wheel)
    return create_environment(tmp_path_factory.mktemp("env"), "--compile-bytecode", *requirements)


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    """Bars and news in every tier, and a table that was tiered once."""
    with one_redis() as cache:
        settings = module_settings.model_copy(update={"redis_url": cache.url})
        site = Installation.on(settings, tmp_path_factory.mktemp("site"))
        site.sql("CREATE TABLE hot.events (ts timestamptz PRIMARY KEY) PARTITION BY RANGE (ts)")
        site.set_policy(("datasets:\n", EVENTS % "unit: 1d"))
        site.ok("install")
        site.sql("INSERT INTO hot.events VALUES (%s)", (NOW,))
        site.set_policy(("datasets:\n", EVENTS % "unit: 1d, state: state"))
        for at in (COLD, COMPRESSED, WARM, NOW):
            site.add_bars(at, 2)
            site.add_articles(at, 2)
        site.move("market_bars", "hot-to-warm", "warm-to-cold")
        site.move("market_bars", "compress", at=WARM)
        site.move("news", "hot-to-warm", "warm-to-cold")
        units = site.sql("SELECT tier, is_compressed FROM tiering.unit WHERE dataset = 'market_bars' ORDER BY begin_at")
        assert units[1:] == [("warm", True), ("warm", False)]
        yield site


@pytest.fixture(scope="module")
def light_answers(environment, site):
    return make_calls(environment, site)


@pytest.fixture(scope="module")
def full_answers(site, light_answers):
    """The full installation runs second, so that the light one cannot pass by reading its writes."""
    answers = make_calls(Path(sys.prefix), site)
    counts = [answers[name].count("'S0'") for name in ("hot rows", "warm rows", "compressed rows", "cold: rows")]
    assert counts == [1, 2, 3, 4]
    assert "tiering-client" not in str(answers)
    return answers


def test_the_environment_is_small(environment):
    size = sum(path.lstat().st_size for path in (environment / "lib").rglob("*"))
    print(f"tiering-client, FastAPI and uvicorn take {size / 1e6:.1f} MB with their bytecode")
    assert size <= SIZE_BYTES_MAX


def test_the_example_of_the_guide(environment, site):
    guide = (ROOT / "docs/optional/client.md").read_text(encoding="utf-8")
    (site.directory / "app.py").write_text(guide.split("```python\n")[1].split("```")[0])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [environment / "bin/uvicorn", "app:app", "--fd", str(listener.fileno())]
        server = subprocess.Popen(command, cwd=site.directory, env=VARIABLES, pass_fds=[listener.fileno()])
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/settings/ann"
    try:
        with httpx.Client(timeout=120, trust_env=False) as client:
            assert client.get(url).status_code == 404
            for theme in ("dark", "light"):
                client.put(url, json={"theme": theme}).raise_for_status()
                assert client.get(url).json() == {"theme": theme}
    finally:
        server.terminate()
        server.wait(120)
    assert site.sql("SELECT user_id, settings FROM hot.user_configurations") == [("ann", {"theme": "light"})]


def test_each_call_answers_as_the_full_installation_does_or_names_its_extra(light_answers, full_answers):
    assert light_answers == expected_with((), full_answers)


@pytest.mark.slow
@pytest.mark.parametrize(
    "extras", ["documents,traces", "arrow,calendars", "documents,arrow,cold", "documents,arrow,cold,lifecycle"]
)
def test_an_extra_adds_its_calls(extras, wheel, site, full_answers, tmp_path):
    oldest = ["pyarrow==22.0.0"] if extras.endswith("cold") else []  # the first with wheels for Python 3.14
    environment = create_environment(tmp_path, f"{wheel}[{extras}]", *oldest)
    answers = make_calls(environment, site, TIERING_TRACES=str("traces" in extras))
    assert answers == expected_with(extras.split(","), full_answers)


@pytest.mark.parametrize(
    "extras", ["documents", pytest.param("documents,arrow,calendars,cold", marks=pytest.mark.slow)]
)
def test_the_client_runs_on_a_newer_python_than_the_servers(extras, wheel, site, full_answers, tmp_path):
    python = find_python("3.15") or pytest.skip("Python 3.15 is not installed here")
    environment = create_environment(tmp_path, f"{wheel}[{extras}]", python=python)
    assert make_calls(environment, site) == expected_with(extras.split(","), full_answers)
