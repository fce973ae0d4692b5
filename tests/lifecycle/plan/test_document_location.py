"""A location of documents has the text that every release has stored."""

import random
from datetime import UTC, datetime, timedelta, timezone

import pytest

from tests.support.seeds import choose_seed
from tiering.model.document_location import DocumentLocation, Side, without_range

DAY = "2024-01-05T00:00:00+00:00/2024-01-06T00:00:00+00:00"


def draw_name(rng, alphabet):
    return "".join(rng.choices(alphabet, k=rng.randint(1, 12)))


def draw_time(rng):
    zone = timezone(timedelta(minutes=rng.choice([0, 330, -480])))
    offset = timedelta(hours=rng.randrange(80_000_000), microseconds=rng.choice([0, 1, 999_000]))
    return datetime(1, 1, 2, tzinfo=zone) + offset


def test_a_stored_location_is_read():
    span = (datetime(2024, 1, 5, tzinfo=UTC), datetime(2024, 1, 6, tzinfo=UTC))
    assert DocumentLocation.parse(f"hot:trash_news_7_hot@{DAY}") == DocumentLocation(Side.HOT, "trash_news_7_hot", span)


def test_any_location_keeps_its_text():
    rng = random.Random(choose_seed())
    for _ in range(500):
        side = rng.choice(["hot", "warm"])
        collection = draw_name(rng, "hotwarm_019")
        span = rng.choice([None, (draw_time(rng), draw_time(rng))])
        text = f"{side}:{collection}" + (f"@{span[0].isoformat()}/{span[1].isoformat()}" if span else "")
        location = DocumentLocation.parse(text)
        assert location == DocumentLocation(Side(side), collection, span)
        assert str(location) == text
        assert str(location.whole) == without_range(text)


def test_a_users_collection_may_have_the_separators_in_its_name():
    rng = random.Random(choose_seed())
    for _ in range(500):
        location = DocumentLocation(Side.HOT, draw_name(rng, [*"a:@/. \n股", f"@{DAY}"]))
        assert DocumentLocation.parse_whole(str(location)) == location


@pytest.mark.parametrize("text", ["", "hot:", "cold:a", "tier_trash.a", "s3://a/b", "hot:a@", "hot:a@2024-01-05"])
def test_other_text_is_never_taken_for_a_whole_collection(text):
    with pytest.raises(ValueError):
        DocumentLocation.parse(text)


def test_only_a_range_of_the_datasets_warm_collection_is_a_warm_range():
    assert DocumentLocation.parse(f"warm:warm_news@{DAY}").is_warm_range("news")
    for text in ("warm:warm_news", f"hot:warm_news@{DAY}", f"warm:warm_news_2@{DAY}", f"warm:trash_news_1_warm@{DAY}"):
        assert not DocumentLocation.parse(text).is_warm_range("news"), text
