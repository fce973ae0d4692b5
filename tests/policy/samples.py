"""Small policy files, and their parts."""

CLASS = "telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 5y}\n"
TABLE = "  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d}\n"
DOCUMENTS = "  events: {class: telemetry, hot: mongodb, warm: mongodb, time_column: ts, key: [ts, _id], unit: 1d}\n"
OWN = f"{CLASS}datasets:\n{TABLE}"
