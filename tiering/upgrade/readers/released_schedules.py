"""The default Prefect schedules for the six data classes in the policy files of earlier releases.

Those files have no `schedules:` section. Adding that section overrides the times. The schedules' slugs must not change,
because a paused schedule is recognised by its slug.
"""

CLASS_SCHEDULES = {
    "hot-to-warm/market-data": ("30 10 * * *", "hot-to-warm-market-data-daily"),
    "compress/market-data": ("30 12 * * *", "compress-market-data-daily"),
    "warm-to-cold/market-data": ("0 17 * * *", "warm-to-cold-market-data-nightly"),
    "expire/market-data": ("0 20 * * *", "expire-market-data-daily"),
    "hot-to-warm/news-data": ("40 */6 * * *", "hot-to-warm-news-data-six-hourly"),
    "warm-to-cold/news-data": ("10 17 * * *", "warm-to-cold-news-data-daily"),
    "expire/news-data": ("10 20 * * *", "expire-news-data-daily"),
    "hot-to-warm/social-data": ("20 * * * *", "hot-to-warm-social-data-hourly"),
    "warm-to-cold/social-data": ("20 17 * * *", "warm-to-cold-social-data-daily"),
    "expire/social-data": ("20 20 * * *", "expire-social-data-daily"),
    "hot-to-warm/analysis-results": ("50 1 * * *", "hot-to-warm-analysis-results-daily"),
    "warm-to-cold/analysis-results": ("30 17 * * *", "warm-to-cold-analysis-results-daily"),
    "expire/analysis-results": ("30 20 * * *", "expire-analysis-results-daily"),
    "hot-to-warm/user-data": ("10 2 * * *", "hot-to-warm-user-data-daily"),
    "warm-to-cold/user-data": ("40 17 * * *", "warm-to-cold-user-data-daily"),
    "expire/user-data": ("40 20 * * *", "expire-user-data-daily"),
    "hot-to-warm/audit-logs": ("30 2 * * *", "hot-to-warm-audit-logs-daily"),
    "warm-to-cold/audit-logs": ("50 17 * * *", "warm-to-cold-audit-logs-daily"),
    "expire/audit-logs": ("50 20 * * *", "expire-audit-logs-daily"),
}
"""Maps each Prefect deployment's name to its default cron expression, in UTC, and its schedule's slug."""
