"""Decide whether data moves earlier or later than the policy says, based on its read rate, age and importance.

The read rate is called *heat*, and a decision to shift a move is called a *pin*.

Each of the three factors contributes +1, 0 or -1 times its weight, and the weights total 100 (see
docs/optional/placement.md). A total of at least `PROMOTE_SCORE` delays a move, and a total of at most `DEMOTE_SCORE`
brings it forward. The age at which the move is due changes by the fraction `shift_max * total / 100`, and so never by
more than `shift_max`. The retention period is never shifted, and the moves stay in order. These limits are evaluated on
each time range's own dates.

Two mechanisms prevent flapping. The read rate at which data starts to count as frequently or rarely read differs from
the rate at which it stops, by the factor `HYSTERESIS`. Also, each decision stays in force for at least the policy's
`residency`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from fractions import Fraction
from functools import lru_cache
from math import ceil, floor

from tiering.model import (
    Dataset,
    Heat,
    Importance,
    Pin,
    Placement,
    Policy,
    Reason,
    Residence,
    Span,
    State,
    Term,
    Tier,
    Transition,
    Unit,
)
from tiering.model.table_time import off_clock
from tiering.model.text import format_time, plural
from tiering.policy import trading_names
from tiering.policy.spans import LATEST, add_span, due_time, subtract_span, unit_bounds

HOT_ABOVE = 100.0
COLD_BELOW = 10.0
"""The number of reads per day below which data counts as rarely read. Above `HOT_ABOVE`, it counts as frequently
read.
"""

HYSTERESIS = 2.0
"""The factor by which the read rate must cross back over its threshold before data stops counting as hot or cold.

It is large because the rate of a dataset that is only read during trading hours swings by a third each day.
"""

HOT_AGE_MAX = Span(days=7)
COLD_AGE_MIN = Span(months=24)
"""The age from which data scores as cold when its tier is recommended. Below `HOT_AGE_MAX`, it scores as hot."""

WEIGHTS = {"heat": 60, "age": 20, "importance": 20}
PROMOTE_SCORE = 40
DEMOTE_SCORE = -40
OBSERVED_MIN = timedelta(days=7)
"""How long reads must have been counted before data can count as rarely read, because new counters start at zero."""

MONTH_SECONDS = 2_629_746
"""A twelfth of the mean Gregorian year. Used only for fractions of an age that has months."""

PIN_LIFETIME = Span(days=1)
"""How long a decision to shift a move lasts beyond the policy's `residency`. It is renewed after half of this time."""

SYMBOLS_MAX = 1000
SHIFTABLE_TRANSITIONS = (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD)
_NEXT_TRANSITION = {Tier.HOT: Transition.HOT_TO_WARM, Tier.WARM: Transition.WARM_TO_COLD}
_MOVING_STATES = (State.PLANNED, State.SEALED, State.COPIED, State.VERIFIED, State.QUARANTINED)


@dataclass(frozen=True, slots=True)
class PlacementScore:
    """The score that recommends a tier for a dataset (`begin` is None), a time range or a ticker symbol, with its
    factors.
    """

    dataset: str
    begin: datetime | None
    symbol: str
    terms: tuple[Term, ...]

    @property
    def is_known(self) -> bool:
        """Whether the read rate is known. If it is not, no tier is recommended."""
        return all(term.tier for term in self.terms)

    @property
    def total(self) -> int:
        """The total score, from -100 (belongs in the cold tier) to 100 (belongs in the hot tier)."""
        return sum(term.contribution for term in self.terms)

    @property
    def tier(self) -> Tier | None:
        """The recommended storage tier, or None if the read rate is unknown."""
        if not self.is_known:
            return None
        if self.total >= PROMOTE_SCORE:
            return Tier.HOT
        return Tier.COLD if self.total <= DEMOTE_SCORE else Tier.WARM

    def __str__(self) -> str:
        return f"{'; '.join(map(str, self.terms))}; total {self.total:+d}: {self.tier or 'undecided'}"


@dataclass(frozen=True, slots=True)
class PlacementDecision:
    """The decision whether to shift one kind of move for a dataset or time range, with the score behind it.

    Attributes:
        transition: The kind of move. None if there is no move left to shift.
        verb: What happens to the shift: "pin" (new), "change", "lift", "renew", "keep", "wait" (too soon to change),
            "none" or "unknown".
        pin: The shift to save, or None if nothing changes.
        last: The previously saved shift that it replaces.
    """

    score: PlacementScore
    transition: Transition | None
    verb: str
    text: str
    pin: Pin | None = None
    last: Pin | None = None


@dataclass(frozen=True, slots=True)
class PlacementOutcome:
    """The decisions to move a dataset's data earlier or later than the policy says, based on how often it is read.

    Attributes:
        heat: A description of the known read rates.
        decisions: The decisions for the whole dataset, followed by those for its time ranges, oldest first.
        hot_symbols: The scores of the ticker symbols that belong in the cache, most read first.
    """

    dataset: str
    now: datetime
    heat: str
    decisions: tuple[PlacementDecision, ...]
    hot_symbols: tuple[PlacementScore, ...] = ()

    @property
    def changes(self) -> tuple[PlacementDecision, ...]:
        """The decisions that need to be saved, because they add, change, renew or remove a shift of a move's date."""
        return tuple(decision for decision in self.decisions if decision.pin)


@dataclass(frozen=True, slots=True)
class ActivePins:
    """A dataset's current decisions to move data earlier or later than the policy says, indexed by time range."""

    shift_max: float = 0.0
    by_begin: Mapping[datetime | None, tuple[Pin, ...]] = field(default_factory=dict)

    def find(self, unit: Unit, transition: Transition) -> Pin | None:
        """Return the decision that shifts this kind of move for a time range: its own, else the dataset's, else
        None.
        """
        for begin in (unit.begin, None):
            for pin in self.by_begin.get(begin, ()):
                if pin.transition is transition:
                    return pin
        return None


NO_PINS = ActivePins()


def index_active_pins(pins: Iterable[Pin], placement: Placement, now: datetime) -> ActivePins:
    """Index by time range the decisions to shift moves that are in force at `now`. Those for ticker symbols are
    skipped.
    """
    by_begin: dict[datetime | None, tuple[Pin, ...]] = {}
    for pin in pins:
        if now < pin.until and not pin.symbol:
            by_begin[pin.begin] = (*by_begin.get(pin.begin, ()), pin)
    return ActivePins(placement.shift_max, by_begin)


def shift_policy(policy: Policy, pins: ActivePins, unit: Unit) -> Policy:
    """Return the policy for one time range, with its ages adjusted by the decisions to move it earlier or later.

    Retention is never adjusted. The compression age only changes as far as is needed to keep the moves in order. If the
    adjusted ages cannot be both in order and within their limits, the policy is returned unchanged.
    """
    unit_pins = {step: pins.find(unit, step) for step in SHIFTABLE_TRANSITIONS} if pins.by_begin else {}
    if not any(pin and pin.shift_seconds for pin in unit_pins.values()):
        return policy
    end = unit.end
    limit = pins.shift_max
    hot_age = _shift_age(policy.hot_to_warm, unit_pins[Transition.HOT_TO_WARM], limit, end)
    cold_age = _shift_age(policy.warm_to_cold, unit_pins[Transition.WARM_TO_COLD], limit, end)
    cold_age = _earlier_age(cold_age, policy.retention, end)
    hot_age = _earlier_age(hot_age, policy.retention, end)
    if hot_age and cold_age and due_time(end, hot_age) > due_time(end, cold_age):
        cold_age = hot_age
        if due_time(end, cold_age) > due_time(end, scale_age(policy.warm_to_cold or cold_age, limit)):
            return policy
    compress = policy.compression
    if compress and hot_age and due_time(end, compress) < due_time(end, hot_age):
        compress = hot_age
    return replace(
        policy,
        hot_to_warm=hot_age,
        warm_to_cold=cold_age,
        compression=compress and _earlier_age(compress, cold_age, end),
    )


@lru_cache(maxsize=4096)
def scale_age(age: Span, share: float | Fraction) -> Span:
    """Lengthen the duration `age` by the fraction `share` of itself, or shorten it if `share` is negative.

    The result is rounded to whole hours, towards the original. Whole months stay calendar months, so half of 2y is 1y.
    A fraction of a month is based on the mean year.
    """
    if not share:
        return age
    factor = 1 + Fraction(share)
    months = age.months * factor
    rest = (months - floor(months)) * MONTH_SECONDS + (age.days * 86400 + age.hours * 3600) * factor
    hours = (ceil if share < 0 else floor)(rest / 3600)
    return Span(floor(months), *divmod(hours, 24))


def age_bounds(age: Span, placement: Placement) -> tuple[Span, Span]:
    """Return the lowest and the highest value to which a policy's age may be adjusted for how often data is read."""
    return scale_age(age, -placement.shift_max), scale_age(age, placement.shift_max)


def hot_until(dataset: Dataset, placement: Placement, at: datetime) -> datetime:
    """Return the earliest time at which a row with the timestamp `at` may leave the hot tier."""
    if dataset.policy.hot_age is None:
        return LATEST
    end = at if dataset.table else unit_bounds(at, dataset.unit)[1]  # an owner's partition can end anywhere
    return off_clock(dataset, due_time(end, age_bounds(dataset.policy.hot_age, placement)[0]))


def _shift_age(age: Span | None, pin: Pin | None, shift_max: float, end: datetime) -> Span | None:
    """Adjust an age by the shift in `pin`, by at most the fraction `shift_max`, for the time range that ends at `end`.

    The result never crosses the original age in the wrong direction, as it could because 0.94 of a mean month is longer
    than February.
    """
    if age is None or pin is None or not pin.shift_seconds:
        return age
    limit = Fraction(shift_max)
    share = min(max(Fraction(pin.shift_seconds, nominal_seconds(age) or 1), -limit), limit)
    bound = scale_age(age, limit if share > 0 else -limit)
    shifted_age = scale_age(age, share)
    sooner, later = (age, bound) if share > 0 else (bound, age)
    if due_time(end, sooner) >= due_time(end, later):
        return age
    if due_time(end, shifted_age) > due_time(end, later):
        return later
    return sooner if due_time(end, shifted_age) < due_time(end, sooner) else shifted_age


def _earlier_age(age: Span | None, other: Span | None, end: datetime) -> Span | None:
    return age if age is None or other is None or due_time(end, age) <= due_time(end, other) else other


def nominal_seconds(age: Span) -> int:
    """Convert an age to seconds using the mean year. Only for fractions of the age, never for dates."""
    return age.months * MONTH_SECONDS + age.days * 86400 + age.hours * 3600


def pin_reason(policy: Policy, pins: ActivePins, unit: Unit, transition: Transition) -> Reason | None:
    """Explain why a time range moves earlier or later than the policy says. Return None if it moves on the policy's
    date.
    """
    pin = pins.find(unit, transition)
    base_age = transition_age(policy, transition)
    shifted_age = transition_age(shift_policy(policy, pins, unit), transition)
    if pin is None or base_age is None or shifted_age is None or base_age == shifted_age:
        return None
    base_due = due_time(unit.end, base_age)
    shifted_due = due_time(unit.end, shifted_age)
    direction = "later" if shifted_due > base_due else "earlier"
    text = (
        f"{transition} at {format_time(shifted_due)}, {direction} than the policy's {format_time(base_due)}: "
        f"{'; '.join(map(str, pin.terms))}; decided {format_time(pin.decided_at)}, "
        f"expires {format_time(pin.until)} unless renewed"
    )
    return Reason("pinned", text, shifted_due)


def transition_age(policy: Policy, transition: Transition) -> Span | None:
    """Return the policy's age for moving to the warm tier or to the cold tier, depending on `transition`."""
    return policy.hot_to_warm if transition is Transition.HOT_TO_WARM else policy.warm_to_cold


def heat_term(per_day: float, since: datetime | None, now: datetime, current_band: str = "") -> Term:
    """Score a read rate as hot, warm or cold. `current_band` is the previous rating, which is kept unless clearly
    outdated.
    """
    weight = WEIGHTS["heat"]
    value = f"{per_day:.1f}/day"
    if since is None:
        return Term("heat", "unknown", "no counters", "", weight, 0)
    hot_above = HOT_ABOVE / HYSTERESIS if current_band == Tier.HOT else HOT_ABOVE
    cold_below = COLD_BELOW * HYSTERESIS if current_band == Tier.COLD else COLD_BELOW
    if per_day > hot_above:
        return Term("heat", value, f"> {hot_above:g}/day", Tier.HOT, weight, 1)
    if per_day >= cold_below:
        return Term("heat", value, f"{cold_below:g} to {hot_above:g}/day", Tier.WARM, weight, 0)
    if now - since < OBSERVED_MIN:
        threshold = f"watched since {format_time(since)}, shorter than {OBSERVED_MIN.days} d"
        return Term("heat", f"unknown ({value} so far)", threshold, "", weight, 0)
    return Term("heat", value, f"< {cold_below:g}/day", Tier.COLD, weight, -1)


def age_term(end: datetime, reference: datetime) -> Term:
    """Compute the age component of the score that decides whether data moves earlier or later than usual.

    The age is measured from `end`, the end of the data's time range, to `reference`. Data younger than 7 days scores as
    hot, data that is at least 2 years old as cold, and everything in between as warm.
    """
    weight = WEIGHTS["age"]
    days = (reference - end) / timedelta(days=1)
    value = f"{days:.1f} d"
    if end > subtract_span(reference, HOT_AGE_MAX):
        return Term("age", value, f"< {HOT_AGE_MAX}", Tier.HOT, weight, 1)
    if end > subtract_span(reference, COLD_AGE_MIN):
        return Term("age", value, f"{HOT_AGE_MAX} to {COLD_AGE_MIN}", Tier.WARM, weight, 0)
    return Term("age", value, f">= {COLD_AGE_MIN}", Tier.COLD, weight, -1)


def importance_term(importance: Importance) -> Term:
    """Score the importance that the policy file declares for the dataset."""
    tier, points = {
        Importance.CRITICAL: (Tier.HOT, 1),
        Importance.IMPORTANT: (Tier.WARM, 0),
        Importance.ARCHIVE: (Tier.COLD, -1),
    }[importance]
    return Term("importance", importance, "as declared", tier, WEIGHTS["importance"], points)


def plan_placement(
    dataset: Dataset,
    placement: Placement,
    residences: Sequence[Residence],
    newest_row_at: datetime | None,
    heat: Heat,
    pins: Iterable[Pin],
    now: datetime,
) -> PlacementOutcome:
    """Score a dataset, its time ranges and its ticker symbols, and decide which moves to advance or delay.

    If reads are counted per time range, each range gets its own decision. Otherwise one decision covers the dataset.
    `pins` must include expired decisions, because the minimum time between changes counts from them too.
    """
    if newest_row_at is None:
        return PlacementOutcome(dataset.name, now, "no rows: nothing to place", ())
    reference = now if dataset.ages_by_calendar else min(now, newest_row_at)
    scorer = _Scorer(dataset, placement, heat, reference, now, {(p.begin, p.transition): p for p in pins})
    decisions = [
        scorer.decide_dataset(step, newest_row_at)
        for step in SHIFTABLE_TRANSITIONS
        if transition_age(dataset.policy, step)
    ]
    decisions += [
        scorer.decide_unit(residence)
        for residence in sorted(residences, key=lambda r: r.unit)
        if residence.tier in _NEXT_TRANSITION
    ]
    return PlacementOutcome(
        dataset.name, now, _describe_heat(heat), tuple(decisions), scorer.hot_symbols(newest_row_at)
    )


def _describe_heat(heat: Heat) -> str:
    if heat.since is None:
        return "no heat known: nothing is changed"
    summary = f"{heat.dataset:.1f} accesses a day, counted since {format_time(heat.since)}"
    return f"{summary}, with counters for {plural(len(heat.units), 'unit')} and {plural(len(heat.symbols), 'symbol')}"


@dataclass(frozen=True, slots=True)
class _Scorer:
    """Scores one dataset and its time ranges by read rate, age and importance, and decides which moves to shift."""

    dataset: Dataset
    placement: Placement
    heat: Heat
    reference: datetime
    now: datetime
    last: Mapping[tuple[datetime | None, Transition], Pin]

    def score(
        self, per_day: float, end: datetime, last_pin: Pin | None, begin: datetime | None, symbol: str = ""
    ) -> PlacementScore:
        active_terms = last_pin.terms if last_pin and self.now < last_pin.until else ()
        band = next((term.tier for term in active_terms if term.name == "heat"), "")
        terms = (
            heat_term(per_day, self.heat.since, self.now, band),
            age_term(end, self.reference),
            importance_term(self.dataset.importance),
        )
        return PlacementScore(self.dataset.name, begin, symbol, terms)

    def decide_dataset(self, step: Transition, newest: datetime) -> PlacementDecision:
        last_pin = self.last.get((None, step))
        score = self.score(self.heat.dataset, min(newest, self.now), last_pin, None)
        if self.heat.units:
            return self._decide_pin(score, step, last_pin, 0, "its units are scored individually")
        return self._decide_pin(score, step, last_pin, self._wanted_shift(score, step))

    def decide_unit(self, residence: Residence) -> PlacementDecision:
        step = _NEXT_TRANSITION[residence.tier]
        begin = residence.unit.begin
        last_pin = self.last.get((begin, step))
        age = transition_age(self.dataset.policy, step)
        # Without per-unit counters, each unit gets the dataset's rate.
        per_day = self.heat.units.get(begin, 0.0) if self.heat.units else self.heat.dataset
        score = self.score(per_day, residence.unit.end, last_pin, begin)
        if age is None:
            return PlacementDecision(score, None, "none", f"the policy has no {step}")
        if residence.move_state in _MOVING_STATES:
            return PlacementDecision(score, step, "none", f"its move is {residence.move_state}")
        # Outside these bounds, no pin could change whether the unit is due.
        earliest, latest = age_bounds(age, self.placement)
        if subtract_span(self.reference, earliest) < residence.unit.end:
            return PlacementDecision(
                score, step, "none", f"nothing to decide before {due_time(residence.unit.end, earliest):%Y-%m-%d}"
            )
        if subtract_span(self.reference, latest) >= residence.unit.end:
            return PlacementDecision(
                score, step, "none", f"{step} was due by {due_time(residence.unit.end, latest):%Y-%m-%d} at the latest"
            )
        if not self.heat.units:
            return self._decide_pin(score, step, last_pin, 0, "the dataset is scored as a whole")
        return self._decide_pin(score, step, last_pin, self._wanted_shift(score, step))

    def hot_symbols(self, newest: datetime) -> tuple[PlacementScore, ...]:
        if trading_names.SYMBOL_COLUMN not in self.dataset.key:
            return ()
        hottest = sorted(self.heat.symbols.items(), key=lambda item: (-item[1], item[0]))[:SYMBOLS_MAX]
        scores = [self.score(per_day, min(newest, self.now), None, None, symbol) for symbol, per_day in hottest]
        return tuple(score for score in scores if score.tier is Tier.HOT)

    def _wanted_shift(self, score: PlacementScore, step: Transition) -> int:
        age = transition_age(self.dataset.policy, step)
        if age is None or score.tier in (None, Tier.WARM):
            return 0
        return int(Fraction(self.placement.shift_max) * score.total * nominal_seconds(age) / 100)

    def _decide_pin(
        self, score: PlacementScore, step: Transition, last_pin: Pin | None, shift: int, reason: str = ""
    ) -> PlacementDecision:
        if not score.is_known:
            return PlacementDecision(score, step, "unknown", "heat is unknown: nothing is changed")
        current_shift = last_pin.shift_seconds if last_pin and self.now < last_pin.until else 0
        until = add_span(add_span(self.now, self.placement.residency), PIN_LIFETIME)
        if shift == current_shift:
            if not (last_pin and shift):
                return PlacementDecision(score, step, "none", reason or "as the policy says")
            # A pin is renewed only after half of PIN_LIFETIME, so that frequent runs do not each write it.
            if until - last_pin.until < timedelta(hours=12):
                return PlacementDecision(
                    score, step, "keep", f"{describe_shift(shift)}, pinned until {format_time(last_pin.until)}"
                )
            renewed_pin = replace(last_pin, until=until, terms=score.terms)
            return PlacementDecision(
                score,
                step,
                "renew",
                f"{describe_shift(shift)}, pinned until {format_time(until)}",
                renewed_pin,
                last_pin,
            )
        free_at = add_span(_changed_at(last_pin, self.now), self.placement.residency) if last_pin else self.now
        if self.now < free_at:
            return PlacementDecision(
                score,
                step,
                "wait",
                f"{describe_shift(shift)} from {format_time(free_at)} on; {describe_shift(current_shift)} now",
            )
        pin = Pin(self.dataset.name, score.begin, step, shift, score.terms, self.now, until)
        if not current_shift:
            verb = "pin"
        elif shift:
            verb = "change"
        else:
            verb = "lift"
        return PlacementDecision(
            score,
            step,
            verb,
            reason or f"{describe_shift(shift)}, until {format_time(until)} unless renewed",
            pin,
            last_pin,
        )


def _changed_at(last_pin: Pin, now: datetime) -> datetime:
    """Return when the shift of a move's date last changed: when it was decided, or when that decision expired."""
    return last_pin.until if last_pin.shift_seconds and last_pin.until <= now else last_pin.decided_at


def describe_shift(shift_seconds: int) -> str:
    """Format the number of seconds by which a move is delayed or advanced, for example as `2d 19h later`."""
    if not shift_seconds:
        return "as the policy says"
    days, hours = divmod(abs(shift_seconds) // 3600, 24)
    length = " ".join(f"{count}{letter}" for count, letter in ((days, "d"), (hours, "h")) if count) or "under 1h"
    return f"{length} {'later' if shift_seconds > 0 else 'earlier'}"
