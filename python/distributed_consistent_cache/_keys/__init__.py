"""Cache keys for memoized calls: equal in every process, and readable where possible.

  report("ada", year=2024)  ->  shop.report('ada', 2024)       arguments in signature order, including defaults
  report(Filter(..))        ->  shop.report(shop.Filter(..))   a dataclass by its fields, a collection by its items

`calls` joins the name of a function (`names`, `source`, `closures`, `opaque`) and the text of its arguments
(`values`, `libraries`, `replicas`). `marks` and `tenants` keep callers apart. `fingerprints` is not part of a key.

Invariant: these keys are stored on servers and in snapshots, so their format must not change.
"""
