"""Read the text form of PostgreSQL's parse tree, as stored in `pg_rewrite.ev_action`.

The format is internal, and each major version adds fields. A field that is set must therefore be listed here as
understood, or the statement is left to PostgreSQL. Source: PostgreSQL's src/backend/nodes/outfuncs.c.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

PgNode = dict[str, Any]
"""A node's fields, with its kind under the key `TAG`. Values are nodes, lists, strings, bytes or None."""
TAG = "#"
_TAGS_OF_POSTGRES_14 = {"CASE": "CASEEXPR", "WHEN": "CASEWHEN"}
"""The names that later versions give to the same kinds of nodes."""

_TOKEN = re.compile(r"[(){}]|(?:\\.|[^ \n\t(){}\\])+", re.DOTALL)
_UNSET = (None, "false", "0", "-1")

_TYPE_FIELDS = (
    "vartype", "consttype", "funcresulttype", "opresulttype", "aggtype", "wintype", "casetype", "coalescetype",
    "resulttype", "minmaxtype", "paramtype", "typeId", "type",
)  # fmt: skip
_COLLATION_FIELDS = (
    "varcollid", "constcollid", "funccollid", "opcollid", "aggcollid", "wincollid", "casecollid", "coalescecollid",
    "resultcollid", "minmaxcollid", "paramcollid", "collation",
)  # fmt: skip
_TRANSLATED_FIELDS = """
    elemexpr rtable jointree targetList cteList groupClause havingQual windowClause distinctClause sortClause
    limitOffset limitCount setOperations rtekind relid inh subquery ctename ctequery ctelevelsup joinaliasvars
    groupexprs fromlist quals jointype larg rarg rtindex op all expr ressortgroupref resjunk tleSortGroupRef sortop
    nulls_first partitionClause orderClause frameOptions startOffset endOffset winref varno varattno vartypmod
    varlevelsup constisnull constvalue funcid opno opfuncid aggfnoid winfnoid inputcollid args arg aggfilter
    aggdistinct boolop nulltesttype booltesttype useOr elements result defresult subLinkType testexpr subselect"""
_DESCRIPTIVE_FIELDS = """
    coerceformat commandType canSetTag hasAggs hasWindowFuncs hasSubLinks hasGroupRTE rteperminfos perminfoindex
    requiredPerms checkAsUser selectedCols insertedCols updatedCols extraUpdatedCols rellockmode inFromCl alias eref
    aliasname colnames join_using_alias isNatural usingClause joinmergedcols joinleftcols joinrightcols
    aliascolnames ctematerialized cterefcount ctecolnames ctecoltypes ctecoltypmods ctecolcollations coltypes
    coltypmods colcollations colTypes colTypmods colCollations groupClauses resname resorigtbl resorigcol eqop
    reverse_sort hashable name refname copiedOrder inRangeAsc varnullingrels varnosyn varattnosyn consttypmod
    constlen constbyval funcformat relabelformat resulttypmod aggargtypes aggstar aggkind aggtranstype winstar
    winagg array_typeid array_collid element_typeid operName paramkind paramtypmod typeMod location stmt_location
    stmt_len relkind resno paramid typmod"""
"""Fields that repeat what the others say, or that do not affect the result."""
_UNDERSTOOD = frozenset(
    {TAG, *_TYPE_FIELDS, *_COLLATION_FIELDS, *_TRANSLATED_FIELDS.split(), *_DESCRIPTIVE_FIELDS.split()}
)

_FEATURES = {
    "hasDistinctOn": "DISTINCT ON",
    "hasRecursive": "WITH RECURSIVE",
    "hasTargetSRFs": "a function that returns a set",
    "groupingSets": "GROUPING SETS, ROLLUP or CUBE",
    "constraintDeps": "a column that is not in GROUP BY",
    "limitOption": "WITH TIES",
    "lateral": "LATERAL",
    "aggorder": "ORDER BY in an aggregate",
    "values_lists": "VALUES",
    "functions": "a function in FROM",
    "row_typeid": "a row value",
}
_CONSTRUCTS = {
    "AGGREF": "this form of an aggregate",
    "ARRAYEXPR": "an array",
    "COERCETODOMAIN": "a cast to a domain",
    "COERCEVIAIO": "a cast to or from text",
    "COLLATEEXPR": "COLLATE",
    "QUERY": "a clause",
    "ROWCOMPAREEXPR": "a comparison of rows",
    "SUBLINK": "this form of a subquery",
    "SUBSCRIPTINGREF": "a subscript",
}
_BOOLEAN = "16"


class Unlisted(Exception):
    """The statement contains something that is not known to give PostgreSQL's result in DuckDB.

    The message names it, as in `the function age(timestamptz)`.
    """


def parse_tree(text: str) -> Any:
    """Parse the text of a node or of a list of nodes."""
    tokens = iter(_TOKEN.findall(text))
    return _read_value(next(tokens), tokens)


def _read_value(token: str, tokens: Iterator[str]) -> Any:
    if token == "(":
        items = []
        while (token := next(tokens)) != ")":
            items.append(_read_value(token, tokens))
        return items
    if token == "{":
        tag = next(tokens)
        node: PgNode = {TAG: _TAGS_OF_POSTGRES_14.get(tag, tag)}
        while (field := next(tokens)) != "}":
            if field == "[":  # the bytes of a constant, after their number
                node["constvalue"] = bytes(int(byte) & 0xFF for byte in iter(tokens.__next__, "]"))
            else:
                node[field[1:]] = _read_value(next(tokens), tokens)
        return node
    return None if token == "<>" else token


def walk(part: Any) -> Iterator[PgNode]:
    """Yield every node in part of a tree, parents first."""
    pending = [part]
    while pending:
        part = pending.pop()
        if isinstance(part, dict):
            yield part
            pending += reversed(part.values())
        elif isinstance(part, list):
            pending += reversed(part)


def require_understood(query: PgNode) -> None:
    """Raise Unlisted if a field is set that the translation would ignore."""
    for node in walk(query):
        for field, value in node.items():
            if field not in _UNDERSTOOD and value not in _UNSET:
                raise Unlisted(_FEATURES.get(field, describe_node(node)))


def describe_node(node: PgNode) -> str:
    """Name a kind of expression for a message."""
    return _CONSTRUCTS.get(node[TAG], "an expression")


def type_of(node: PgNode) -> str:
    """Return the OID of an expression's type."""
    return _describe_result(node, _TYPE_FIELDS) or _BOOLEAN


def collation_of(node: PgNode) -> str:
    """Return the OID of the collation of an expression's result, or "0"."""
    return _describe_result(node, _COLLATION_FIELDS) or "0"


def is_scalar_subquery(node: PgNode) -> bool:
    """Return whether an expression is a subquery that returns one value."""
    return bool(node[TAG] == "SUBLINK" and node["subLinkType"] == "4")


def _describe_result(node: PgNode, fields: tuple[str, ...]) -> str | None:
    if is_scalar_subquery(node):
        return _describe_result(node["subselect"]["targetList"][0]["expr"], fields)
    return next((node[field] for field in fields if field in node), None)


def list_oids(query: PgNode) -> dict[str, list[int]]:
    """List the functions, operators, types, collations and relations that a tree mentions, for a catalog query."""
    fields = {
        "functions": ("funcid", "opfuncid", "aggfnoid", "winfnoid"),
        "operators": ("opno", "sortop"),
        "types": _TYPE_FIELDS,
        "collations": (*_COLLATION_FIELDS, "inputcollid"),
        "relations": ("relid",),
    }
    kinds = {field: kind for kind, names in fields.items() for field in names}
    oids: dict[str, set[int]] = {kind: set() for kind in fields}
    oids["types"].add(int(_BOOLEAN))
    for node in walk(query):
        for field in node.keys() & kinds.keys():
            oids[kinds[field]].add(int(node[field]))
    return {kind: sorted(found) for kind, found in oids.items()}
