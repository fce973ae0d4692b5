"""The code with which Tiering's MongoDB proxy (the gateway) accesses the MongoDB server and decodes its BSON."""
