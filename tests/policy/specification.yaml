# The YAML blocks of the storage specification of TradingAgents-CN.

# Data Lifecycle Configuration
lifecycle_policies:
  market_data:
    hot_to_warm: 7d      # Move to warm tier after 7 days
    warm_to_cold: 2y     # Archive after 2 years
    compression: 7d      # Compress after 7 days
    retention: 10y       # Keep for 10 years (regulatory)

  news_data:
    hot_to_warm: 1d      # Move to warm after 1 day
    warm_to_cold: 6m     # Archive after 6 months
    retention: 5y        # Keep for 5 years

  social_data:
    hot_to_warm: 4h      # Move to warm after 4 hours
    warm_to_cold: 3m     # Archive after 3 months
    retention: 2y        # Keep for 2 years

  analysis_results:
    hot_to_warm: 7d      # Keep hot for a week
    warm_to_cold: 1y     # Archive after 1 year
    retention: 7y        # Keep for compliance

  user_data:
    hot_to_warm: 30d     # Move to warm after 30 days
    warm_to_cold: 2y     # Archive after 2 years
    retention: 7y        # Regulatory compliance

  audit_logs:
    hot_to_warm: 1d      # Move to warm daily
    warm_to_cold: 1y     # Archive after 1 year
    retention: 7y        # Regulatory requirement

# Redis Cluster Setup
redis_cluster:
  nodes: 6                    # 3 masters + 3 replicas
  memory_per_node: 8GB
  eviction_policy: allkeys-lru
  persistence:
    - rdb: enabled           # Point-in-time snapshots
    - aof: everysec         # Append-only file

  # Key Partitioning Strategy
  sharding:
    market_data: "consistent_hash"
    user_sessions: "range_based"
    analysis_cache: "consistent_hash"

backup_strategy:
  # Database Backups
  postgresql:
    full_backup: "daily @ 02:00 UTC"
    incremental: "every 4 hours"
    wal_archiving: "continuous"
    retention: "30 days full, 7 days incremental"

  mongodb:
    full_backup: "daily @ 03:00 UTC"
    oplog_backup: "continuous"
    retention: "30 days full, 7 days oplog"

  redis:
    rdb_snapshot: "every 6 hours"
    aof_backup: "daily @ 04:00 UTC"
    retention: "7 days"

  # File System Backups
  application_data:
    backup_frequency: "daily @ 01:00 UTC"
    retention: "90 days"
    compression: "gzip"

  configuration:
    backup_frequency: "on change + daily"
    retention: "1 year"
    versioning: "enabled"

# Cross-Region Replication
replication:
  primary_region: "us-east-1"
  backup_regions: ["us-west-2", "eu-west-1"]
  replication_lag: "<30 seconds"
  failover_time: "<5 minutes"

monitoring_metrics:
  # Storage Performance
  storage_metrics:
    - disk_io_utilization
    - storage_latency_p95
    - storage_throughput
    - available_storage_space

  # Database Performance
  database_metrics:
    - connection_pool_utilization
    - query_execution_time_p95
    - slow_query_count
    - replication_lag

  # Cache Performance
  cache_metrics:
    - cache_hit_ratio
    - cache_memory_utilization
    - eviction_rate
    - key_expiration_rate

  # Application Performance
  app_metrics:
    - api_response_time
    - throughput_requests_per_second
    - error_rate
    - data_freshness

alert_thresholds:
  critical:
    - cache_hit_ratio < 0.8
    - query_time_p95 > 1000ms
    - replication_lag > 60s
    - error_rate > 5%

  warning:
    - storage_utilization > 80%
    - connection_pool_utilization > 70%
    - slow_query_count > 10/min
    - cache_memory_utilization > 85%
