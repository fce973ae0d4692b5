"""Run data quality checks with the Great Expectations library, which is imported only when it is first needed."""

from __future__ import annotations

import functools
import importlib.metadata
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tiering.process.lazy_import import deferred_imports

Json = dict[str, Any]
"""An expectation or a validation result, in the JSON form of Great Expectations."""

LOCK = threading.RLock()
"""Guards the import, and the current Data Context, which Great Expectations keeps in module state."""

_POSITION = "tiering_position"


def ensure_gx_imported() -> None:
    """Import Great Expectations. The first call takes about 2 CPU seconds; thread-safe."""
    with LOCK:
        _import_gx()


@functools.cache
def _import_gx() -> None:
    # Only charts and statistical expectations need these two packages (docs/decisions/0028-optimizations.md).
    with deferred_imports("altair", "scipy.stats"):
        from great_expectations.data_context.data_context.context_factory import project_manager
    from great_expectations.exceptions.exceptions import DataContextRequiredError

    try:
        project_manager.get_current_project()  # a user's flow may have a context of its own, which must stay current
    except DataContextRequiredError:
        project_manager.set_project(new_context())


@functools.cache
def gx_version() -> str:
    """Return the installed version of Great Expectations, without importing it."""
    return importlib.metadata.version("great_expectations")


def new_context() -> Any:
    """Create an in-memory Great Expectations Data Context, without making it the current context."""
    from great_expectations.data_context.data_context.ephemeral_data_context import EphemeralDataContext
    from great_expectations.data_context.types import base

    config = base.DataContextConfig(
        store_backend_defaults=base.InMemoryStoreBackendDefaults(init_temp_docs_sites=False),
        progress_bars=base.ProgressBarsConfig(globally=False),
        analytics_enabled=False,
    )
    return EphemeralDataContext(config)


def build_expectation(expectation: Mapping[str, Any], **meta: object) -> Any:
    """Build a Great Expectations `Expectation` from JSON, ignoring options such as `result_format` that Tiering sets
    itself.
    """
    from great_expectations.expectations.registry import get_expectation_impl

    kwargs = {key: value for key, value in expectation.get("kwargs", {}).items() if key not in _RESERVED_KWARGS}
    return get_expectation_impl(expectation["type"])(**kwargs, meta=meta)


_RESERVED_KWARGS = ("result_format", "catch_exceptions", "batch_id", "meta")


def run_gx_checkpoint(
    define_batch: Callable[[Any], Any],
    expectations: Sequence[Mapping[str, Any]],
    result_format: Json,
    batch_parameters: Json | None = None,
) -> list[Json]:
    """Run expectations in a new Great Expectations Data Context, and return one result for each, in the same order.

    `define_batch` adds a data source to the context's `data_sources` and returns its batch definition. Checkpoints of
    different threads share nothing, so a long query does not delay the others.
    """
    ensure_gx_imported()
    from great_expectations import Checkpoint, ExpectationSuite, ValidationDefinition

    context = new_context()
    gx_expectations = [
        build_expectation(config, **{_POSITION: position}) for position, config in enumerate(expectations)
    ]
    suite = context.suites.add(ExpectationSuite(name="unit", expectations=gx_expectations))
    definition = ValidationDefinition(name="unit", data=define_batch(context.data_sources), suite=suite)
    definitions = [context.validation_definitions.add(definition)]
    checkpoint = Checkpoint(name="unit", validation_definitions=definitions, result_format=result_format)
    (validation,) = context.checkpoints.add(checkpoint).run(batch_parameters).run_results.values()
    results = {result.expectation_config.meta[_POSITION]: result.to_json_dict() for result in validation.results}
    return [results[position] | {"expectation_config": dict(config)} for position, config in enumerate(expectations)]
