"""Whatever is chosen for its triggers, the repair of a drawn schema equals the twin, or writes nothing and says why."""

import random
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import pytest
from prefect.client.orchestration import get_client

from flows.repair import repair
from tests.suites.history.flow_calls import call_flow
from tests.suites.twin.mistakes import KINDS, draw_mistake, draw_schema
from tests.support.seeds import choose_seed
from tests.support.servers.prefect_server import as_client
from tests.support.setups.flow_runs import phrase_of, read_form, submit_form
from tests.support.setups.plain_schemas import open_applications
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

SCHEMA_COUNTS = {"command": 20, "flow": len(KINDS)}
CHOICES = [{"fire": ["all"]}, {"suppress": ["all"]}, {"fire": ["counter"], "suppress": ["all"]}]


@pytest.fixture(scope="module")
def dice():
    return random.Random(choose_seed())


@pytest.fixture(scope="module")
def apps(module_settings, tmp_path_factory, dice):
    names = [f"{route}_{number}" for route, count in SCHEMA_COUNTS.items() for number in range(count)]
    scripts = {name: draw_schema(dice) for name in names}
    with open_applications(module_settings, tmp_path_factory.mktemp("site"), scripts) as applications:
        yield applications


def run_command(app, table, request):
    words = ["--where", request["where"]] if "where" in request else []
    if "columns" in request:
        words += ["--replace", "--column", *request["columns"]]
    for choice in request.keys() & {"fire", "suppress"}:
        words += [f"--{choice}", *request[choice]]
    return app.repair(table, *words)


def run_flow(prefect, app, table, request):
    """Run the flow, and approve it if it asks."""
    if "where" in request:  # only the command takes a condition
        return run_command(app, table, request)
    name = f"{app.schema}.{table}"
    paused = {"flow_runs": {"name": {"like_": name}, "state": {"type": {"any_": ["PAUSED"]}}}}
    with as_client(prefect.client()), get_client(sync_client=True) as client, ThreadPoolExecutor(1) as pool:

        def list_paused():
            return client.request("POST", "/flow_runs/filter", json=paused).json()

        run = pool.submit(call_flow, prefect, app.site, repair, table=name, to=app.backed_up_at, **request)
        wait_until(lambda: wait([run], 1).done or list_paused(), "the run asks")
        for waiting in list_paused():
            submit_form(waiting["id"], phrase_of(read_form(waiting["id"])))
        return run.result()


@pytest.mark.parametrize("route", SCHEMA_COUNTS)
def test_a_repair_equals_the_twin_or_writes_nothing(apps, dice, route, request):
    run = partial(run_flow, request.getfixturevalue("session_prefect")) if route == "flow" else run_command
    outcomes = Counter()
    for number in range(SCHEMA_COUNTS[route]):
        app = apps[f"{route}_{number}"]
        mistake = draw_mistake(dice, KINDS[number % len(KINDS)])
        print(app.schema, mistake)
        app.own(mistake.statement)
        for statement in mistake.later:
            app.both(statement)
        before = app.read()
        audit = app.own("TABLE audit")
        for choice in [{}, *dice.sample(CHOICES, len(CHOICES))]:
            ran = run(app, mistake.table, mistake.request | choice)
            outcomes["wrote nothing" if ran.code else "equal"] += 1
            if not ran.code:
                app.assert_equals_twin("audit", "updated_at")  # these have recorded the mistake itself
                assert "fire" in choice or app.own("TABLE audit") == audit
                break
            assert app.read() == before, ran.err
            assert re.search("trigger (counter|log|defaults|stamp)|used again", ran.err)
        assert bool(ran.code) == ("'new'" in mistake.statement), f"only a reused key has no repair: {ran.err}"
    print(f"repairs by {route}: {dict(outcomes)}")
