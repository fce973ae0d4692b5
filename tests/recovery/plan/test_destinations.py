"""What a recovery restores after each incident, and that it replaces no data unasked."""

from __future__ import annotations

import pytest

from tiering.errors import BadArgument
from tiering.model.backup import StoreName
from tiering.model.recovery import Incident, Recovery
from tiering.policy.recovery import RECOVERIES
from tiering.recovery.plan.destinations import STOP_WRITERS, SourceHealth, SourceStatus, choose_destinations

EMPTY = SourceHealth.EMPTY
DOWN = SourceHealth.UNREACHABLE
NEW = {f"{store}/main": f"/new/{store}-main" for store in ("postgresql", "application_data", "configuration")}
POSTGRESQL = {"postgresql/main": "/new/postgresql-main"}


def choose(incident, stores=(), into=None, **health):
    statuses = [SourceStatus(store, "main", health.get(store, SourceHealth.IN_SERVICE), "own") for store in StoreName]
    named = [StoreName(store) for store in stores]
    return choose_destinations(statuses, Incident(incident), RECOVERIES[incident], named, into or {}, "/new")


@pytest.mark.parametrize(
    ("incident", "arguments", "expected"),
    [
        ("complete_outage", {}, NEW),
        ("complete_outage", {"mongodb": EMPTY, "lake": EMPTY}, NEW | {"mongodb/main": "own", "lake/main": "own"}),
        ("complete_outage", {"into": {"postgresql": "/mine"}, "redis": EMPTY}, {"postgresql": "/mine"}),
        ("complete_outage", {"into": {"lake": "x"}, "stores": ["lake", "redis"]}, {"lake": "x", "redis/main": "own"}),
        ("data_corruption", {}, NEW | {"mongodb/main": "own", "redis/main": "own"}),
        ("data_corruption", {"stores": ["postgresql"]}, POSTGRESQL),
        ("partial_outage", {}, {}),
        ("partial_outage", {"postgresql": DOWN, "redis": EMPTY}, POSTGRESQL | {"redis/main": "own"}),
        ("performance_degradation", {"mongodb": EMPTY}, POSTGRESQL),
    ],
)
def test_each_kind_of_incident_gets_its_default_destinations(incident, arguments, expected):
    chosen = choose(incident, **arguments)
    assert chosen.into == expected
    assert chosen.is_side_copy == (incident == "performance_degradation")


def test_the_plan_says_what_is_left_out_and_what_is_overwritten():
    assert choose("complete_outage", mongodb=DOWN).warnings[0].startswith("mongodb/main is NOT recovered")
    assert STOP_WRITERS in choose("data_corruption").warnings
    assert STOP_WRITERS not in choose("complete_outage", mongodb=EMPTY).warnings


@pytest.mark.parametrize(
    ("incident", "arguments"),
    [
        ("partial_outage", {"mongodb": DOWN}),
        ("complete_outage", {"stores": ["mongodb"], "mongodb": SourceHealth.UNCONFIGURED}),
        ("performance_degradation", {"stores": ["mongodb"]}),
    ],
)
def test_a_store_without_a_usable_server_is_refused(incident, arguments):
    with pytest.raises(BadArgument, match="Start an empty server"):
        choose(incident, **arguments)


def test_a_logical_backup_goes_only_to_an_empty_configured_database():
    def choose_for(health):
        status = SourceStatus(StoreName.POSTGRESQL, "main", health, "env:URL", is_logical=True)
        return choose_destinations([status], Incident.DATA_CORRUPTION, Recovery.FULL, (), {}, "/new")

    assert choose_for(SourceHealth.EMPTY).into == {"postgresql/main": "env:URL"}
    with pytest.raises(BadArgument, match="empty database"):
        choose_for(SourceHealth.IN_SERVICE)
