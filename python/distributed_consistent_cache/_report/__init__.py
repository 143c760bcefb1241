"""The report on a cache on servers, across all its processes. Used by `dccache report` and by Django's command.

summary.py   checks what the processes have published (src/remote/reports/summaries.rs)
causes.py    explains misses from the processes' traces
build.py     sums everything into one dict, which is the JSON form; findings.py adds the advice
tables.py    lays that out for text.py and page.py; metrics.py turns it into OpenMetrics
server.py    serves the page, the JSON and the metrics

Summaries are stored under `<prefix>~report:<period>`, and expire within four minutes. Their accuracy:

- Hits are exact up to 1,000 per process and interval, and sampled beyond that.
- Causes come from up to 32 keys of each group, which all processes trace. A key that is unused for an hour, or whose
  writer has been idle for four minutes, counts as new.
- A summary has the 100 busiest groups.
- Requests that `CacheMiddleware` may not cache are left out, unless `report_keys` is False.
- Time saved is the hits times the mean compute time in the same minutes.
- Hidden keys are estimated from 1,000 keys per server.
"""
