"""A value that counts how often it is pickled and unpickled."""

from collections import Counter

RUNS = Counter()


def counted(name, result):
    RUNS[name] += 1
    return result


def fail(error):
    raise error


class Lazy:
    """Like a queryset, it runs its query when it is pickled."""

    def __init__(self, query=lambda: "rows"):
        self.query = query

    def __reduce__(self):
        RUNS["pickle"] += 1
        return counted, ("unpickle", self.query())
