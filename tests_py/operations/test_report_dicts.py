"""Every report in the reference has `as_dict`, which returns its fields as plain data."""

import json
import re

import distributed_consistent_cache as package
from support.manual import page


def test_every_documented_report_has_as_dict():
    names = re.findall(r"^## (\w+)$", page("reference/reports"), re.MULTILINE)

    assert names
    assert [name for name in names if not hasattr(getattr(package, name), "as_dict")] == []


def test_reports_of_nodes_and_snapshots_are_json(tmp_path):
    with package.Cache(nodes=3, replicas=2) as cache:
        cache.set("key", 1)
        saved = cache.save(tmp_path / "saved")
        reports = [saved, cache.restore(tmp_path / "saved"), cache.sync(), cache.gauges(), cache.nodes()[0]]

    saved_fields, restored, synced, gauges, node = json.loads(json.dumps([report.as_dict() for report in reports]))

    assert saved_fields == {"entries": 1, "removes": 0, "bytes": saved.bytes, "seconds": saved.seconds}
    assert (restored["applied"], synced["converged"], gauges["copies"], node["state"]) == (1, True, 2, "live")


def test_the_status_of_a_server_is_json(start_server, connect):
    with connect(start_server().url) as cache:
        fields = json.loads(json.dumps(cache.servers()[0].as_dict()))

    assert (fields["id"], fields["policy"], fields["advice"]) == (0, "allkeys-lru", [])
