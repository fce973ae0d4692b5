"""The interface through which Tiering's core calls its TradingAgents-CN integration ("the platform").

`tiering.tradingagents` is built on the core, but the core must also consult it: a deletion or a recovery could destroy
the only copy of a document that the gateway has moved out of the application's MongoDB. interface.py declares the
protocol, and loader.py finds its implementation by name. If the implementation cannot be loaded, the deletion or
recovery stops rather than continuing unchecked.

Rejected alternatives:

- Registration at start-up: every program would have to do it, including an application that only imports the client.
- A package entry point: it is written at installation, so a checkout would lack it after `git pull`.
"""
