"""DuckDB macros that make functions such as `sqrt` fail outside their domain, as they do in MongoDB.

DuckDB would return NaN, which is greater than any number. So `sqrt(x) > 100` would select the negative values.
"""

import re

_UNDEFINED_ARGUMENTS = {
    "sqrt": "x < 0",
    **dict.fromkeys(("ln", "log2", "log10"), "x <= 0"),
    **dict.fromkeys(("acos", "asin", "atanh"), "abs(x) > 1 AND NOT isnan(x)"),
    **dict.fromkeys(("sin", "cos", "tan"), "isinf(x)"),
    **dict.fromkeys(("gamma", "lgamma"), "x = 0"),
    "cot": "x = 0 OR isinf(x)",
}


def write_domain_checks() -> str:
    """Return the SQL that creates the macros, which hide the built-in functions."""
    definitions = []
    for name, condition in _UNDEFINED_ARGUMENTS.items():
        test = re.sub(r"\bx\b", "x::DOUBLE", condition)
        problem = f"error('{name} is undefined for ' || x::DOUBLE)"
        definitions.append(f"{name}(x) AS CASE WHEN {test} THEN {problem} ELSE system.main.{name}(x) END")
    quotient = "CASE WHEN b::DOUBLE = 1 THEN error('log is undefined for base 1') ELSE log10(x) / log10(b) END"
    definitions.append(f"log(x) AS log10(x), (b, x) AS {quotient}")
    return "; ".join(f"CREATE MACRO {definition}" for definition in definitions)
