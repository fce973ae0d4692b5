"""The monitor's access to servers: read their metrics and settings, and store which alerts are silenced."""
