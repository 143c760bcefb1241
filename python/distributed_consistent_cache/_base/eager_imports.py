"""Exempts the package's own imports from `-X lazy_imports=all` of Python 3.15. `__init__.py` imports this first.

Some modules register hooks when they are imported. And if a thread forks while another runs a deferred import, that
module stays locked in the child.
"""

import sys
from collections.abc import Callable
from typing import Any, Final

_PACKAGE: Final = __name__.partition(".")[0]


def _exempting_package(previous: Callable[..., bool] | None) -> Callable[..., bool]:
    def may_be_lazy(importer: str | None, *args: Any) -> bool:
        is_own = str(importer).partition(".")[0] == _PACKAGE
        return not is_own and (previous is None or previous(importer, *args))

    return may_be_lazy


if sys.version_info >= (3, 15) and sys.get_lazy_imports() == "all":
    sys.set_lazy_imports_filter(_exempting_package(sys.get_lazy_imports_filter()))
