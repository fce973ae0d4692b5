"""A validation result that Great Expectations itself has produced, with hostile text in every place that takes text."""

import copy
import functools
from datetime import timedelta

from tests.support.difficult import TEXTS
from tiering.lifecycle.checkpoints.gx import ensure_gx_imported
from tiering.model import State, Transition, Unit
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveKind, MoveRecord

HOSTILE = (
    *(TEXTS[name] for name in ("markup", "Markdown", "control characters", "right to left")),
    *('"><img src=x onerror=alert(1)>', "{{7*7}}", "$x $$ ${column} $column"),
)


def move_of(dataset, begin, transition=Transition.HOT_TO_WARM):
    unit = Unit(dataset, begin, begin + timedelta(days=1))
    return MoveRecord(0, unit, MoveKind(transition), State.SEALED, "", "", MoveDetails(), 0, 0, 0, 0, {}, "", "", 0)


def validated():
    return copy.deepcopy(_validated())


@functools.cache
def _validated():
    ensure_gx_imported()
    import great_expectations as gx
    import pandas
    from great_expectations import expectations as gxe
    from great_expectations.data_context import project_manager

    columns = {"id": [f"key {text}" for text in HOSTILE], "level": [101, *[5] * (len(HOSTILE) - 1)]}
    columns |= {"label": [f"value {text}" for text in HOSTILE]}
    wanted = [
        gxe.ExpectColumnValuesToBeBetween(column="level", min_value=0, max_value=100),
        gxe.ExpectColumnValuesToBeInSet(column="label", value_set=[f"argument {text}" for text in HOSTILE]),
        gxe.ExpectColumnValuesToNotBeNull(column="absent"),
        gxe.ExpectTableRowCountToBeBetween(min_value=1),
    ]
    for text in HOSTILE:
        columns[name := f"column {text}"] = [f"observed {text}"] * len(HOSTILE)
        more = {"description": f"description {text}", "notes": f"note {text}"}
        wanted.append(gxe.ExpectColumnDistinctValuesToBeInSet(column=name, value_set=["a"], **more))
    source = project_manager.get_current_project().data_sources.add_pandas("hostile")
    whole = source.add_dataframe_asset("unit").add_batch_definition_whole_dataframe("all")
    batch = whole.get_batch({"dataframe": pandas.DataFrame(columns)})
    shape = {"result_format": "SUMMARY", "unexpected_index_column_names": ["id"]}
    return batch.validate(gx.ExpectationSuite("readings", wanted), result_format=shape).to_json_dict()
