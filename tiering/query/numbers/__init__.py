"""Let SQL compare, sort and cast the numbers in MongoDB documents by their value.

An `_id` and a field of the type `json` are stored as text in canonical Extended JSON, in which the number 3 is
`{"$numberInt": "3"}`. A column that is only selected keeps that text, because it also tells 3 from "3". rewrite.py
finds the places where a statement needs the value, macros.py defines the DuckDB macros that it calls there, and
constants.py decides what a constant means when it is compared with an `_id`.
"""
