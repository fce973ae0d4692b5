"""Code shared by backups, disaster recovery tests and regions: heartbeats, schema descriptions and temporary
servers.
"""
