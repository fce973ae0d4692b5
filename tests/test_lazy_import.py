"""A deferred module is imported when it is used."""

from __future__ import annotations

import sys

from tiering.process.lazy_import import deferred_imports

NAME = "colorsys"  # small, and imported by nothing else


def test_module_is_imported_on_first_attribute_access() -> None:
    sys.modules.pop(NAME, None)
    with deferred_imports(NAME):
        import colorsys as seen_by_the_library
    assert NAME not in sys.modules
    assert seen_by_the_library.rgb_to_hsv(0, 0, 0) == (0.0, 0.0, 0)
    assert NAME in sys.modules


def test_module_is_usable_inside_the_block_and_real_afterwards() -> None:
    sys.modules.pop(NAME, None)
    with deferred_imports(NAME, "sys"):
        import colorsys as early

        assert early.rgb_to_hsv(0, 0, 0) == (0.0, 0.0, 0)
        real = sys.modules[NAME]
    assert sys.modules[NAME] is real
    assert real is not early
