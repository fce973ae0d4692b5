"""Support for the application TradingAgents-CN, which the code also calls "the platform".

TradingAgents-CN keeps its data in MongoDB, and needs no changes to work with Tiering. Tiering's core calls this package
only through hooks.py. Read the parts in this order:

- originals/ saves an exact copy of each document in the dataset `originals`.
- adoption/ converts the documents into Tiering's built-in datasets (`tiering adopt`).
- gateway/ is a MongoDB proxy that removes old documents from MongoDB and puts them back when a query needs them
  (`tiering gateway`). A small record, called a stub, stands in for each group of removed documents.
- stubs/ checks that every removed document still has its saved copy, which is the only copy left.
- seed/ generates sample data for the built-in datasets (`tiering seed`).

`tiering.policy.trading_names` lists the datasets and columns that Tiering treats specially. Cache keys, trading
calendars and cache warming are part of the client, `tiering.access`.
"""
