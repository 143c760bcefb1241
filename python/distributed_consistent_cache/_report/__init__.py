"""The report on a cache on servers, across all its processes. Used by `dccache report` and by Django's command.

summary.py   checks what the processes have published (src/remote/reports/summaries.rs)
causes.py    explains misses from the processes' traces
build.py     sums everything into one dict, which is the JSON form; findings.py adds the advice
tables.py    lays that out for text.py and page.py; metrics.py turns it into OpenMetrics
server.py    serves the page, the JSON and the metrics
"""
