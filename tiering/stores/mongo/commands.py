"""Detect MongoDB commands that have stopped making progress, so that the client needs no socket timeout.

This is the MongoDB part of `stores/stalls.py`. It needs no special privileges, because any user may list and kill its
own operations. Index builds are an exception: they run in a separate server thread, which is visible only to a user
with the privilege `inprog`. If the server itself stops answering heartbeats, the driver stops waiting for the reply on
its own.
"""

from __future__ import annotations

import os
import socket
import stat
import threading
import weakref
from contextlib import suppress
from typing import Any, override

import pymongo
from pymongo import MongoClient, ReadPreference, monitoring
from pymongo.errors import OperationFailure, PyMongoError
from pymongo.read_concern import ReadConcern

from tiering.stores import stalls
from tiering.stores.activity import find_thread_activities
from tiering.stores.stalls import RequestState, RequestStatus

_WITHOUT_COUNTERS = ("createIndexes", "compact", "dbHash", "validate", "collMod", "renameCollection")
_COUNTERS = ("numYields", "progress", "msg")
_FIELDS = (*_COUNTERS, "opid", "connectionId", "waitingForLock")

_this_thread = threading.local()


class CommandWatcher(monitoring.CommandListener):
    """A pymongo listener that watches one client's commands for stalls.

    The driver calls the listener in the thread that sends the command.
    """

    client: weakref.ref[MongoClient[Any]]

    def __init__(self) -> None:
        self._limit_seconds = stalls.read_limit_seconds()

    @override
    def started(self, event: monitoring.CommandStartedEvent) -> None:
        if self._limit_seconds and (client := self.client()) is not None:
            _this_thread.command = _WatchedCommand(client, event, self._limit_seconds)
            stalls.request_watcher.add(_this_thread.command)

    @override
    def succeeded(self, event: monitoring.CommandSucceededEvent) -> None:
        finish_command()

    @override
    def failed(self, event: monitoring.CommandFailedEvent) -> None:
        finish_command()


def finish_command() -> None:
    """Stop watching this thread's command, if it has one."""
    if command := vars(_this_thread).pop("command", None):
        command.is_finished = True
        _this_thread.stall_cause = command.stall_cause


def take_stall_cause() -> str:
    """Return and clear the reason why this thread's last command was stopped as stalled; empty if it was not."""
    return str(vars(_this_thread).pop("stall_cause", ""))


class _WatchedCommand(stalls.WatchedRequest):
    def __init__(self, client: MongoClient[Any], event: monitoring.CommandStartedEvent, limit_seconds: float) -> None:
        super().__init__(limit_seconds)
        self.is_finished = False
        self._client = client
        self._name = event.command_name
        self._address = event.connection_id
        self._connection_id = event.server_connection_id
        self._database = event.database_name
        self._indexed_collection = event.command.get("createIndexes")
        self._operation_id: object = None
        self._is_killed = False
        self._activities = find_thread_activities()
        if self._activities:
            self.limit_seconds += stalls.RUN_EXTRA_SECONDS

    @override
    def is_waiting(self) -> bool:
        return not self.is_finished

    @override
    def inspect(self) -> RequestStatus:
        status = self._read_status()
        if status.state is not RequestState.BLOCKED:
            for activity in self._activities:
                activity.calls += 1
        elif self._activities and all(activity.is_stopped for activity in self._activities):
            self.limit_seconds = self.poll_seconds  # the watchdog of its run has already waited
        return status

    def _read_status(self) -> RequestStatus:
        server = "MongoDB at {}:{}".format(*self._address)
        self._operation_id = None
        try:
            with pymongo.timeout(stalls.ANSWER_SECONDS):
                operations = self._list_operations({"connectionId": self._connection_id}, of_all_users=False)
                builds = self._list_index_builds()
                is_router = self._client.is_mongos
        except PyMongoError:
            return RequestStatus(RequestState.BLOCKED, obstacle=f"{server} does not answer")
        if operations is None or self._connection_id is None:
            return RequestStatus(RequestState.UNOBSERVABLE, obstacle=f"{server} does not show its operations")
        if not operations:
            return RequestStatus(
                RequestState.BLOCKED, "absent", f"{server} is not running the `{self._name}` command that Tiering sent"
            )
        self._operation_id = operations[0].get("opid")
        operations += builds
        marker = str([operation.get(counter) for operation in operations for counter in _COUNTERS])
        if any(operation.get("waitingForLock") for operation in operations):
            return RequestStatus(RequestState.BLOCKED, marker, f"on {server}, `{self._name}` waits for a lock")
        state = RequestState.RUNNING
        if is_router or (self._name in _WITHOUT_COUNTERS and not builds):
            state = RequestState.UNOBSERVABLE
        return RequestStatus(state, marker, f"on {server}, `{self._name}` shows no activity")

    def _list_index_builds(self) -> list[dict[str, Any]]:
        if not self._indexed_collection:
            return []
        is_build = {"ns": f"{self._database}.{self._indexed_collection}", "desc": {"$regex": "^IndexBuild"}}
        return self._list_operations(is_build, of_all_users=True) or []

    def _list_operations(self, condition: dict[str, Any], *, of_all_users: bool) -> list[dict[str, Any]] | None:
        """List the operations that match `condition` on the MongoDB server that is running the watched command.

        Return None if the server refuses the request, or if a different server answered.
        """
        admin = self._client.get_database("admin", read_preference=ReadPreference.PRIMARY, read_concern=ReadConcern())
        pipeline: list[dict[str, Any]] = [
            {"$currentOp": {"allUsers": of_all_users, "localOps": True}},
            {"$match": condition},
            {"$project": dict.fromkeys(_FIELDS, True)},
        ]
        try:
            with admin.aggregate(pipeline) as cursor:
                return list(cursor) if cursor.address == self._address else None
        except OperationFailure as exc:
            if exc.timeout:
                raise
            return None

    @override
    def end(self) -> None:
        with suppress(PyMongoError), pymongo.timeout(stalls.ANSWER_SECONDS):
            # On another router, the same number would be somebody else's operation.
            if self._operation_id is not None and not self._is_killed and not self._client.is_mongos:
                self._is_killed = True
                self._client.admin.command("killOp", op=self._operation_id)
                self.poll_seconds = max(self.poll_seconds, stalls.ANSWER_SECONDS)  # the time that it has to end
                return
        if self.is_waiting():
            _disconnect_from(*self._address)


def _disconnect_from(host: str, port: int | None) -> None:
    """Shut down all of this process's sockets to a server, because pymongo does not reveal which socket a command
    uses.
    """
    with suppress(OSError):
        peers = [host] if port is None else [entry[4] for entry in socket.getaddrinfo(host, port)]
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    with socket.socket(fileno=os.dup(descriptor)) as sock:
                        if sock.getpeername() in peers:
                            sock.shutdown(socket.SHUT_RDWR)
