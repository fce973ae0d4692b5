"""What is imported later is there when it is used."""

from __future__ import annotations

import sys

from tiering.lifecycle.lazy_import import importing_later

NAME = "colorsys"  # small, and nobody else's


def test_a_module_comes_when_something_of_it_is_used() -> None:
    sys.modules.pop(NAME, None)
    with importing_later(NAME):
        import colorsys as seen_by_the_library
    assert NAME not in sys.modules
    assert seen_by_the_library.rgb_to_hsv(0, 0, 0) == (0.0, 0.0, 0)
    assert NAME in sys.modules


def test_it_may_be_used_at_once_and_is_the_real_one_for_others() -> None:
    sys.modules.pop(NAME, None)
    with importing_later(NAME, "sys"):
        import colorsys as early

        assert early.rgb_to_hsv(0, 0, 0) == (0.0, 0.0, 0)
        real = sys.modules[NAME]
    assert sys.modules[NAME] is real
    assert real is not early
