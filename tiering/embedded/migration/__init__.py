"""The one-time migration of documents from SecantusDB, which earlier releases ran in place of MongoDB."""
