"""Decide which archived documents a MongoDB command could read, change or collide with.

The gateway copies those documents back into MongoDB before it forwards the command. An unknown or malformed command or
pipeline stage is assumed to need all archived documents.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Any

from tiering.tradingagents.gateway.plan import indexes
from tiering.tradingagents.gateway.plan.filters import EVERYTHING, Reach, reach_of_filter, unite_reaches
from tiering.tradingagents.gateway.plan.stubs import Document, StubSummary
from tiering.tradingagents.stubs.plan.comparison import STATE_DATABASE

HELLO = frozenset({"hello", "isMaster", "ismaster"})
LOGIN = frozenset({"saslStart", "saslContinue", "authenticate", "getnonce"})
NEUTRAL_OPTIONS = frozenset({
    "comment", "maxTimeMS", "allowDiskUse", "readConcern", "lsid", "apiVersion", "apiStrict", "apiDeprecationErrors",
    "$db", "$clusterTime", "$readPreference",
})  # fmt: skip
"""Command options that do not affect a read's matches or order, and do not prevent sending it twice."""
CHANGES_CATALOG = frozenset({
    "create", "collMod", "createIndexes", "dropIndexes", "drop", "dropDatabase", "renameCollection", "applyOps",
})  # fmt: skip
READS_NO_DOCUMENTS = HELLO | LOGIN | {
    # Connections, sessions and cursors. An open cursor keeps its documents from being trimmed.
    "ping", "logout", "connectionStatus", "whatsmyuri",
    "startSession", "refreshSessions", "endSessions", "killSessions", "killAllSessions", "commitTransaction",
    "abortTransaction", "getMore", "killCursors", "getLastError", "getlasterror",
    # The catalog, and statistics of what the server physically stores.
    "listDatabases", "listCollections", "listIndexes", "create", "dropIndexes", "collStats", "collstats", "dbStats",
    "dbstats", "dataSize", "validate", "compact", "planCacheClear",
    # Administration, including what shells and exporters send when they connect.
    "buildInfo", "buildinfo", "serverStatus", "hostInfo", "getParameter", "setParameter", "getCmdLineOpts", "getLog",
    "logRotate", "listCommands", "currentOp", "killOp", "top", "profile", "connPoolStats", "lockInfo", "features",
    "getDiagnosticData", "getFreeMonitoringStatus", "atlasVersion", "isdbgrid", "getDefaultRWConcern", "fsync",
    "fsyncUnlock", "shutdown", "replSetGetStatus", "replSetGetConfig", "replSetStepDown", "usersInfo", "createUser",
    "updateUser", "dropUser", "grantRolesToUser", "revokeRolesFromUser", "rolesInfo", "createRole", "updateRole",
    "dropRole",
}  # fmt: skip
_OWN_SOURCES = frozenset({
    "$changeStream", "$collStats", "$currentOp", "$documents", "$indexStats", "$listLocalSessions", "$listSessions",
    "$planCacheStats", "$listSearchIndexes",
})  # fmt: skip
"""The aggregation stages that can begin a pipeline without reading the collection's documents."""
LOCAL_STAGES = _OWN_SOURCES | {
    "$addFields", "$bucket", "$bucketAuto", "$count", "$densify", "$fill", "$geoNear", "$group", "$limit", "$match",
    "$project", "$redact", "$replaceRoot", "$replaceWith", "$sample", "$set", "$setWindowFields", "$skip", "$sort",
    "$sortByCount", "$unset", "$unwind",
}  # fmt: skip
"""Aggregation stages that do not refer to another collection."""


@dataclass(frozen=True, slots=True)
class StubCatalog:
    """The cached metadata from which the gateway decides which archived documents a command needs.

    It holds a summary of each collection's archived documents, those collections' indexes, and the options of all
    collections and views in the same databases. Each mapping is keyed by `database.collection`.
    """

    summaries: Mapping[str, StubSummary]
    indexes: Mapping[str, Sequence[Document]]
    options: Mapping[str, Document]

    def plain_summary(self, namespace: str) -> StubSummary | None:
        """Return the summary of a collection's archived documents, if it can be used for simple comparisons.

        Return None if there is no summary, if the documents were archived by different time fields, or if the
        collection is now a view or has a collation.
        """
        summary = self.summaries.get(namespace)
        options = self.options.get(namespace, ())
        return summary if summary and summary.time and "viewOn" not in options and "collation" not in options else None


def reach_of(command: Document, catalog: StubCatalog) -> dict[str, Reach]:
    """Describe, per collection, the archived documents that must be back in MongoDB before it runs this command."""
    analysis = _CommandAnalysis(catalog)
    try:
        analysis.add_command(command["$db"], command)
    except LookupError, TypeError, ValueError, AttributeError, RecursionError:
        return dict.fromkeys(catalog.summaries, EVERYTHING)
    return {namespace: reach for namespace, parts in analysis.found.items() if (reach := unite_reaches(parts))}


class _CommandAnalysis:
    """Works out which of the documents that were moved out of MongoDB one command could touch.

    If the command cannot be analysed, the methods raise one of the errors that `reach_of` catches.
    """

    def __init__(self, catalog: StubCatalog) -> None:
        self._catalog = catalog
        self.found: defaultdict[str, list[Reach]] = defaultdict(list)

    def add_command(self, database: str, command: Document) -> None:
        (name, target), *_ = command.items()
        is_collated = "collation" in command
        if name in READS_NO_DOCUMENTS:
            return
        if name in ("find", "count", "distinct"):
            query = command.get("filter" if name == "find" else "query")
            self._add_pipeline(_namespace(database, target), [{"$match": query}], is_collated)
        elif name == "aggregate":
            self._add_pipeline(_namespace(database, "" if target == 1 else target), command["pipeline"], is_collated)
        elif name == "explain":
            if command.get("verbosity") != "queryPlanner":  # the others run the command
                self.add_command(database, target)
        elif name in ("drop", "dropDatabase") and database == STATE_DATABASE:
            self._add_collections(self._catalog.summaries)
        elif name == "dropDatabase":
            self._add_collections(ns for ns in self._catalog.summaries if ns.startswith(f"{database}."))
        elif name == "renameCollection":
            self._add_collections([target, command["to"]])
        elif name == "bulkWrite":
            self._add_collections(info["ns"] for info in command["nsInfo"])
        elif name in ("drop", "collMod", "convertToCapped"):
            self._add_collections([_namespace(database, target)])
        elif name not in ("insert", "update", "delete", "findAndModify", "findandmodify", "createIndexes"):
            raise LookupError(name)
        elif (namespace := _namespace(database, target)) in self._catalog.summaries:
            self._add_write(namespace, name, command)

    def _add_write(self, namespace: str, name: str, command: Document) -> None:
        if name == "createIndexes":
            if any(indexes.needs_documents(new, self._catalog.indexes[namespace]) for new in command["indexes"]):
                self._add_collections([namespace])
        elif name == "insert":
            for document in command["documents"]:
                self._add_key_conflicts(namespace, partial(indexes.insert_conflict_filters, document))
        elif name in ("update", "delete"):
            for statement in command[f"{name}s"]:
                self._add_modification(namespace, statement["q"], statement.get("u"), statement)
        else:
            self._add_modification(namespace, command.get("query") or {}, command.get("update"), command)

    def _add_modification(self, namespace: str, query: Document, update: Any, options: Document) -> None:
        self._add_filter(namespace, query, "collation" in options)
        if update is not None:
            is_upsert = options.get("upsert", False) is not False
            self._add_key_conflicts(namespace, partial(indexes.update_conflict_filters, query, update, is_upsert))

    def _add_key_conflicts(self, namespace: str, conflicts_in: Callable[[Document], Iterable[Document]]) -> None:
        for index in self._catalog.indexes[namespace]:
            if index.get("unique") or index.get("prepareUnique") or index["name"] == "_id_":
                for query in conflicts_in(index):
                    self._add_filter(namespace, query, "collation" in index)

    def _add_pipeline(self, namespace: str, stages: Sequence[Document], is_collated: bool) -> None:
        database = namespace.partition(".")[0]
        options = self._catalog.options.get(namespace, {})
        is_collated = is_collated or "collation" in options  # the collections that it joins inherit it
        if "viewOn" in options:
            self._add_pipeline(
                _namespace(database, options["viewOn"]), [*options.get("pipeline", ()), *stages], is_collated
            )
            return
        first_stage = stages[0] if stages else {}
        if _OWN_SOURCES.isdisjoint(first_stage) or "count" in first_stage.get(
            "$collStats", ()
        ):  # some drivers count this way
            prefix = takewhile(lambda stage: "$match" in stage or "$sort" in stage, stages)
            self._add_filter(namespace, {"$and": [stage.get("$match") for stage in prefix]}, is_collated)
        self._add_joins(database, stages, is_collated)

    def _add_joins(self, database: str, stages: Sequence[Document], is_collated: bool) -> None:
        for stage in stages:
            ((name, body),) = stage.items()
            if name in ("$lookup", "$graphLookup"):
                self._add_pipeline(_namespace(database, body.get("from", "")), body.get("pipeline", ()), is_collated)
            elif name == "$unionWith":
                union: Document = {"coll": body} if isinstance(body, str) else {"coll": ""} | body
                self._add_pipeline(_namespace(database, union), union.get("pipeline", ()), is_collated)
            elif name == "$facet":
                for branch in body.values():
                    self._add_joins(database, branch, is_collated)
            elif name in ("$out", "$merge"):
                self._add_collections(
                    [_namespace(database, body.get("into", body) if isinstance(body, dict) else body)]
                )
            elif name not in LOCAL_STAGES:
                raise LookupError(name)

    def _add_collections(self, namespaces: Iterable[str]) -> None:
        for namespace in namespaces:
            self._add_filter(namespace, {}, False)

    def _add_filter(self, namespace: str, query: Any, is_collated: bool) -> None:
        if summary := self._catalog.summaries.get(namespace):
            self.found[namespace].append(reach_of_filter(query, summary, is_collated))


def _namespace(database: str, target: Any) -> str:
    """Return `database.collection` for a collection name or a `{db, coll}` document.

    Raises TypeError for anything else, such as a collection's UUID.
    """
    return ".".join((target.get("db") or database, target["coll"]) if isinstance(target, dict) else (database, target))
