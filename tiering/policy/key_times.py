"""Parse the settings of a dataset whose row times are encoded in its IDs (see model/key_axes.py)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tiering.model import Dataset, TimeFormat
from tiering.policy.reader import PolicyKey

SNOWFLAKE_KEYS = ("time_epoch", "time_shift", "time_tick")

_EPOCHS = range(10**11, 4 * 10**12)
"""The accepted epochs in milliseconds: the years 1973 to 2096. A lower number is probably in seconds."""

_SHIFTS = range(10, 25)
_TICKS = (1, 10, 100, 1000)


def with_key_time(dataset: Dataset, fields: Mapping[str, Any], at: PolicyKey) -> Dataset:
    """Validate the settings of a dataset whose row times are encoded in its IDs, such as snowflake IDs.

    Return the dataset with `time_epoch`, `time_shift` and `time_tick` applied. Raises PolicyError if a setting is
    invalid.
    """
    if dataset.time_format.is_key and not dataset.table:
        raise (at / "time_format").error(
            "this time format applies only to a dataset with `table`",
            "Add `table:` with the name of your table to the dataset.",
        )
    if dataset.time_format is not TimeFormat.SNOWFLAKE:
        for name in SNOWFLAKE_KEYS:
            if name in fields:
                raise (at / name).error(
                    "this key applies only with `time_format: snowflake`", "Remove the key from the policy file."
                )
        return dataset
    epoch = fields.get("time_epoch")
    if type(epoch) is not int or (epoch != 0 and epoch not in _EPOCHS):
        hint = (
            "Copy the epoch from the settings of your ID generator. Twitter's is 1288834974657, and Discord's is "
            "1420070400000."
        )
        raise (at / "time_epoch").error("the value must be the epoch of the IDs, in milliseconds since 1970", hint)
    shift = fields.get("time_shift", dataset.time_shift)
    if type(shift) is not int or shift not in _SHIFTS:
        hint = (
            "Write the number of bits that follow the timestamp in a snowflake ID: the machine bits plus the "
            "sequence bits."
        )
        raise (at / "time_shift").error(f"the value must be a number from {_SHIFTS[0]} to {_SHIFTS[-1]}", hint)
    tick = fields.get("time_tick", dataset.time_tick)
    if type(tick) is not int or tick not in _TICKS:
        hint = "Write the resolution of the timestamp in your IDs, in milliseconds. For Sonyflake, write 10."
        raise (at / "time_tick").error(f"the value must be one of {', '.join(map(str, _TICKS))}", hint)
    return replace(dataset, time_epoch=epoch, time_shift=shift, time_tick=tick)
