"""A failover strands nobody: obstacles are found before the fence, it can be aborted, and it needs no cache."""

from __future__ import annotations

import re
import shlex
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime

import psycopg2
import pytest
from pydantic import SecretStr

from tests.suites.faults.regions.pair import Documents, Rows, Writer, execute, open_pair
from tests.suites.hints.following import printed_command, refusal_of
from tests.support.logins import make_logins_cheap
from tests.support.servers.http_proxy import Answer, http_proxy
from tests.support.servers.moto import Moto
from tests.support.setups.installation import Installation
from tests.support.setups.redis_backup import single  # noqa: F401
from tests.support.setups.two_regions import EAST, LIFE, POLICY, WEST
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.plan.heartbeat import first_beat
from tiering.model.regions import Step
from tiering.regions.candidate import open_candidate
from tiering.regions.failover import open_failover, run_switch
from tiering.regions.stores.mongo import RegionMembers
from tiering.settings import load_settings

pytestmark = pytest.mark.slow

READ_ONLY = "default_transaction_read_only"
RELOAD = "SELECT pg_reload_conf()"


class Killed(BaseException):
    """Interrupts a failover like a signal."""


@pytest.fixture(scope="module")
def pair():
    with open_pair() as opened:
        opened.line.change(delay_ms=0)
        make_logins_cheap(opened.stacks[EAST])
        yield opened


@contextmanager
def changed(pair, region, **lines):
    """Override settings in a region's file."""
    file = pair.env if region == EAST else pair.env.with_name(f".env.{region}")
    text = file.read_text()
    file.write_text(text + "".join(f"TIERING_{name.upper()}={value}\n" for name, value in lines.items()))
    try:
        yield
    finally:
        file.write_text(text)


def ask(stack, query):
    with stack.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


def replicate(pair, *statements):
    execute(pair.stacks[pair.leader], f"SET {READ_ONLY} = off", *statements)
    end = ask(pair.stacks[pair.leader], "SELECT pg_current_wal_flush_lsn()")
    wait_until(lambda: ask(pair.stacks[pair.follower], f"SELECT pg_last_wal_replay_lsn() >= '{end}'"))


def as_role(pair, region, role, more="", **lines):
    replicate(pair, f"CREATE ROLE {role} LOGIN PASSWORD 'p' IN ROLE pg_read_all_data, pg_write_all_data{more}")
    url = f"postgresql://{role}:p@127.0.0.1:{pair.stacks[region].state.port('postgres')}/trading"
    return changed(pair, region, hot_pg_url=url, warm_pg_url=url, **lines)


def failover(pair, report=print):
    return open_failover(load_settings(pair.env), POLICY, pair.follower, report, LIFE)


def run(pair, hooks=None):
    """Switch over, and call each hook when a message starts with its key."""
    one = failover(pair, lambda text: [hook() for start, hook in (hooks or {}).items() if text.startswith(start)])
    plan = one.plan()
    assert plan.is_planned, plan
    return run_switch(load_settings(pair.env), one, plan, "Ada", plan.phrase)


def die():
    raise Killed


def abort(pair, phrase=""):
    words = ("--approve", "Grace", "--confirm", phrase or f"{pair.leader} stays primary", "--json")
    return Installation(pair.env.parent).tiering("failover", "--to", pair.follower, "--abort", *words)


def require_only_the_leader_writes(pair):
    for writer in [Writer(store(pair.stacks[pair.leader])) for store in (Rows, Documents)]:
        writer.await_writes(2)
        writer.end()
    with closing(Rows(pair.stacks[pair.follower])) as rows, pytest.raises(psycopg2.errors.ReadOnlySqlTransaction):
        rows.write(0)


def approve(site, words):
    """Run a command, and then again with the approval that it asks for."""
    refusal = " ".join(refusal_of(site, *words).split())
    [approval] = re.findall(r"Add (--approve NAME --confirm '.*?')", refusal)
    return site.ok(*words, *shlex.split(approval.replace("NAME", "Grace")))


def start_writers(pair):
    writers = [Writer(store(pair.stacks[pair.leader])) for store in (Rows, Documents)]
    for writer in writers:
        writer.await_writes(5)
    return writers


def assert_nothing_is_lost(pair, writers):
    assert [writer.lost_in(pair.stacks[pair.leader]) for writer in writers] == [set(), set()]
    require_only_the_leader_writes(pair)


def interrupt_after_the_fence(pair):
    """Press Ctrl-C in a switchover, and return its last message."""
    messages = []

    def report(text):
        messages.append(text)
        if text.startswith(f"{Step.FENCED}:"):
            raise KeyboardInterrupt

    operation = failover(pair, report)
    plan = operation.plan()
    with pytest.raises(KeyboardInterrupt):
        run_switch(load_settings(pair.env), operation, plan, "Ada", plan.phrase)
    return messages[-1]


def test_an_interrupted_switchover_is_aborted(pair):
    writers = start_writers(pair)
    hint = interrupt_after_the_fence(pair)
    approve(Installation(pair.env.parent), printed_command(hint, "--abort"))
    assert_nothing_is_lost(pair, writers)


def test_a_switchover_that_was_aborted_meanwhile_is_cleaned_up(pair):
    writers = start_writers(pair)
    with pytest.raises(errors.HeldError, match="this failover was aborted") as refusal:
        run(pair, {f"{Step.DRAINED}:": lambda: abort(pair)})
    approve(Installation(pair.env.parent), printed_command(str(refusal.value), "--abort"))
    assert_nothing_is_lost(pair, writers)


@pytest.fixture(scope="module")
def moto():
    with Moto() as server:
        yield server


@pytest.mark.parametrize("fault", ["ignores", "does not implement"])
def test_witness_without_conditional_writes_is_refused(pair, moto, fault):
    def answer(request):
        return Answer(501) if request.headers.pop("if-none-match", None) and fault != "ignores" else None

    with http_proxy(moto.url, answer) as url, changed(pair, POLICY.witness, s3_url=url):
        failover(pair).lease.witness.objects.ensure_bucket()
        assert f"{fault} conditional writes" in str(failover(pair).plan().refusals)


def test_missing_privileges_are_named_before_the_fence_and_suffice(pair):
    with as_role(pair, pair.leader, "plain", ", pg_monitor"):
        (refusal,) = failover(pair).plan().refusals
        with pytest.raises(errors.HeldError, match="plain may not fence it"):
            run(pair)
        require_only_the_leader_writes(pair)
        replicate(pair, *refusal.partition("fence it: ")[2].split("; "))
        with pytest.raises(Killed):
            run(pair, {f"{Step.DRAINED}:": die})  # without the privilege to call pg_switch_wal
        assert abort(pair).code == 0
    require_only_the_leader_writes(pair)


@pytest.mark.parametrize("step", [Step.APPROVED, Step.FENCED])
def test_killed_switchover_is_aborted(pair, step):
    with pytest.raises(Killed):
        run(pair, {f"{step}:": die})
    assert "the abort is not approved" in " ".join((done := abort(pair, "yes")).out.split() + done.err.split())
    assert abort(pair).json["old"] == failover(pair).lease.primary() == pair.leader
    require_only_the_leader_writes(pair)


def test_running_switchover_promotes_nothing_after_an_abort(pair):
    with pytest.raises(errors.HeldError, match="this failover was aborted"):
        run(pair, {f"{Step.DRAINED}:": lambda: abort(pair)})
    require_only_the_leader_writes(pair)


def test_refused_promotion_is_aborted(pair):
    with as_role(pair, pair.follower, "fickle"):
        replicate(pair, "GRANT EXECUTE ON FUNCTION pg_promote TO fickle")
        with pytest.raises(errors.TieringError, match="permission denied"):
            run(pair, {f"{Step.FENCED}:": lambda: replicate(pair, "REVOKE ALL ON FUNCTION pg_promote FROM fickle")})
    assert abort(pair).code == 0
    require_only_the_leader_writes(pair)


def test_promotion_with_an_unknown_result_is_aborted_only_once_its_server_is_off(pair):
    with pytest.raises(Killed):
        run(pair, {f"{Step.DRAINED}:": die})
    one = failover(pair)
    phrase = f"{pair.leader} stays primary and {pair.follower} will not accept writes"
    with open_candidate(pair.settings, POLICY, pair.follower) as candidate, pytest.raises(Killed):
        one.run(one.plan(), replace(candidate, promote={"postgresql/main": die}), "Ada", datetime.now(UTC))
    assert abort(pair, phrase).code == 1
    pair.stacks[pair.follower].stop("postgres")
    assert abort(pair).code == 1
    assert abort(pair, phrase).code == 0
    pair.start()
    require_only_the_leader_writes(pair)


def test_person_fences_and_promotes_a_managed_database(pair):
    old = pair.stacks[pair.leader]
    new = pair.stacks[pair.follower]
    writer = Writer(Rows(old))
    writer.await_writes(5)

    def promote_mongo():
        with old.mongo.connect_as_member() as client:
            client.admin.command("replSetStepDown", 600, force=True, secondaryCatchUpPeriodSecs=0)
        with closing(RegionMembers(SecretStr(new.mongo.url("admin")), "mongodb")) as members:
            members.take_over()

    hooks = {"ACTION: Set": lambda: execute(old, f"ALTER SYSTEM SET {READ_ONLY} = on", RELOAD)}
    hooks |= {"ACTION: Promote mongodb": promote_mongo, "ACTION: Promote postgresql": die}
    manual = {"more": ", pg_signal_backend", "manual_promotion": "postgresql,mongodb"}
    with as_role(pair, pair.leader, "here", **manual), as_role(pair, pair.follower, "there", **manual):
        with pytest.raises(Killed):
            run(pair, hooks)
        assert ask(new, "SELECT pg_is_in_recovery()")
        run(pair, hooks | {"ACTION: Promote postgresql": lambda: execute(new, "SELECT pg_promote()")})
    assert not writer.lost_in(new)
    assert abort(pair, f"{pair.leader} stays primary and {pair.follower} will not accept writes").code == 1
    pair.turn()
    require_only_the_leader_writes(pair)


def test_single_redis_is_no_obstacle(pair, single):  # noqa: F811
    lines = {"redis_url": single.get_secret_value()}
    with changed(pair, EAST, **lines), changed(pair, WEST, **lines):
        plan = failover(pair).plan()
        assert (plan.refusals, plan.is_planned) == ((), True)
        with open_candidate(load_settings(pair.env), POLICY, pair.follower) as candidate:
            candidate.cache(first_beat("region-1", datetime.now(UTC).replace(microsecond=0)))
            candidate.settle()


def test_switchover_goes_on_without_the_cache(pair):
    for stack in pair.stacks.values():
        stack.kill("redis")
    execute(pair.stacks[pair.leader], "ALTER DATABASE trading SET synchronous_commit = off")
    writer = Writer(Rows(pair.stacks[pair.leader]))
    writer.await_writes(5)
    done = run(pair)
    assert "The cache was not promoted" in done.warnings[0]
    assert not writer.lost_in(pair.stacks[pair.follower])
    pair.leader, pair.follower = pair.follower, pair.leader
    require_only_the_leader_writes(pair)
