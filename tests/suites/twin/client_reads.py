"""What the client's reads of tables and of collections share: their arguments, and the ways to ask."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pyarrow as pa

from tests.suites.twin.compare import as_numbers, require_same, types_of
from tests.suites.twin.pair import REFUSED

EXCHANGE = ZoneInfo("America/New_York")


@dataclass(frozen=True)
class Request:
    """The arguments of a range read. `where` is as `Pair.choose_filter` returns it."""

    begin: datetime
    end: datetime
    where: dict
    columns: tuple[str, ...]
    newest_first: bool
    limit: int


def choose_request(pair, begin, end, random, names):
    columns = tuple(random.sample(names, random.randint(1, 4))) if random.random() < 0.5 else ()
    return Request(begin, end, pair.choose_filter(random), columns, random.random() < 0.4, random.choice((0, 0, 1, 4)))


def choose_form(reader, random):
    return random.choice(("rows", "arrow", "pandas")) if reader == "ticket" else reader.removeprefix("read ")


def read(pair, reader, request, form, random, **facts):
    """Read a range with `access.read` or through a ticket. Return the result, or REFUSED."""
    options = {"where": pair.as_values(request.where), "columns": request.columns}
    options |= {"newest_first": request.newest_first, "limit": request.limit}
    arguments = pair.name, pair.instant(request.begin), pair.instant(request.end)
    tier = random.choice(("auto",) * 46 + ("warm",) * 3 + ("cold",))

    def through_ticket():
        ticket = pair.client("fetch", *arguments, **options)
        result = pair.world.call(ticket.result, 120, form)
        return result if random.random() < 0.5 else pair.client("collect", ticket.id, form)

    def directly():
        return pair.client("read", *arguments, tier=tier, form=form, **options)

    way = reader if reader == "ticket" or tier == "auto" else f"{reader}, tier {tier}"
    return pair.attempt(through_ticket if reader == "ticket" else directly, way, request.begin, request.end, **facts)


def require_same_table(reader, ours, twins, request):
    """Compare an Arrow table or a DataFrame with the twin's Arrow table."""
    if not isinstance(ours, pa.Table):
        ours = pa.Table.from_pandas(ours, preserve_index=False)
    require_same(f"{reader} has other types", types_of(ours.schema), types_of(twins.schema), detail=request)
    require_same(f"{reader} differs", as_numbers(ours), as_numbers(twins), detail=request)


def read_twice(pair, reader, call, begin, end, **facts):
    """Read a key twice, so that the second answer comes from the cache. Return both, or REFUSED."""
    answers = [pair.attempt(call, reader, begin, end, **facts)]
    return REFUSED if answers[0] is REFUSED else [*answers, call()]


def exchange_day(at, random):
    """Choose one of the two days at the exchange that a unit overlaps. Return its date, begin and end."""
    begin = datetime(at.year, at.month, at.day, tzinfo=EXCHANGE) - timedelta(days=random.randint(0, 1))
    return f"{begin:%F}", begin, begin + timedelta(days=1)
