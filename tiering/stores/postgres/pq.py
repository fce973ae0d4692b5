"""ctypes bindings for the C functions of libpq, using the same copy of the library that psycopg2 has loaded.

Source: https://www.psycopg.org/docs/connection.html#connection.pgconn_ptr
"""

from __future__ import annotations

import ctypes

import psycopg2._psycopg

_lib = ctypes.CDLL(psycopg2._psycopg.__file__)
_pointer = ctypes.c_void_p
_text = ctypes.c_char_p
_int = ctypes.c_int


def _bind_function(name: str, result: object, *arguments: object) -> ctypes._NamedFuncPointer:
    function = getattr(_lib, name)
    function.restype = result
    function.argtypes = arguments
    return function  # type: ignore[no-any-return]


send_query = _bind_function("PQsendQuery", _int, _pointer, _text)
is_busy = _bind_function("PQisBusy", _int, _pointer)
consume_input = _bind_function("PQconsumeInput", _int, _pointer)
result_status = _bind_function("PQresultStatus", _int, _pointer)
result_field = _bind_function("PQresultErrorField", _text, _pointer, _int)
command_tuples = _bind_function("PQcmdTuples", _text, _pointer)
get_result = _bind_function("PQgetResult", _pointer, _pointer)
clear_result = _bind_function("PQclear", None, _pointer)
status = _bind_function("PQstatus", _int, _pointer)
error_message = _bind_function("PQerrorMessage", _text, _pointer)
put_copy_data = _bind_function("PQputCopyData", _int, _pointer, _pointer, _int)
put_copy_end = _bind_function("PQputCopyEnd", _int, _pointer, _text)
get_copy_data = _bind_function("PQgetCopyData", _int, _pointer, _pointer, _int)
free_memory = _bind_function("PQfreemem", None, _pointer)
flush = _bind_function("PQflush", _int, _pointer)
get_cancel = _bind_function("PQgetCancel", _pointer, _pointer)
cancel = _bind_function("PQcancel", _int, _pointer, _pointer, _int)
free_cancel = _bind_function("PQfreeCancel", None, _pointer)
