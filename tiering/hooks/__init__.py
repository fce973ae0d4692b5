"""The points at which the engine calls the code for TradingAgents-CN. registry.py lists all of them.

`tiering.tradingagents` is built on the engine, but the engine must also consult it: a deletion or a recovery could
destroy the only copy of a document that the gateway has trimmed. The registry is the one module of the library that
imports a package above itself. interface.py has the types that cross this boundary.

A hook is a function with a plain import statement. Plug-in discovery and registration on import were rejected: a
plug-in that is not loaded skips its safety check in silence, whereas a failed import stops the operation.
"""
