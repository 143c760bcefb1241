"""The thread that calls the `credentials=` callable of `Cache.connect`. Rust imports this module by name."""

import codecs
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from .._base.text import type_name
from .django_db import close_connections
from .green import on_new_hub
from .hub_calls import HubCalls
from .threads import log_raised, start_thread

if TYPE_CHECKING:
    from .._core import _CredentialSlot

# Well within the 15 minutes of an AWS IAM token, so that several fetches in a row may fail.
REFRESH_SECONDS: Final = 60.0
# The pause after a fetch that raised.
_RETRY_SECONDS: Final = 5.0
# The pause between fetches when a server rejects the credentials. It doubles with each rejection in a row.
_PAUSE_SECONDS: Final = 0.25


def start(provider: Callable[[], object], slot: "_CredentialSlot", must_succeed: bool) -> None:
    """Fetch the first credentials on the caller's thread, then start the refresh thread."""
    pause = REFRESH_SECONDS
    try:
        slot.store(*fetch_login(provider))
    except Exception:
        if must_succeed:
            raise
        log_raised("the credentials callable raised; the cache starts without credentials and tries again")
        pause = _RETRY_SECONDS

    _start_thread(provider, slot, pause)


def restart(provider: Callable[[], object], slot: "_CredentialSlot") -> None:
    """Start the refresh thread in a forked child. It fetches at once, because the inherited token may be old."""
    _start_thread(provider, slot, None)


def _start_thread(provider: Callable[[], object], slot: "_CredentialSlot", pause: float | None) -> None:
    calls = HubCalls()
    calls.attach()
    # The program may be patched later, as a worker of gunicorn is.
    on_new_hub.add(calls)
    start_thread("cache-credentials", _refresh, provider, slot, pause, calls)


def _refresh(provider: Callable[[], object], slot: "_CredentialSlot", pause: float | None, calls: HubCalls) -> None:
    def fetch() -> None:
        nonlocal pause
        pause = REFRESH_SECONDS
        try:
            slot.store(*fetch_login(provider))
        except BaseException:  # noqa: BLE001 - there is no caller to raise it to
            log_raised("the credentials callable raised; the cache keeps the last credentials and tries again")
            pause = min(pause, _RETRY_SECONDS)
        close_connections()

    while pause is None or slot.wait(_PAUSE_SECONDS, pause):
        calls.run(fetch)
    calls.close()


def fetch_login(provider: Callable[[], object]) -> tuple[str | None, str]:
    """Return the username and password from a provider. An error names only the result's type: it may be a secret."""
    try:
        result = provider()
    except UnicodeDecodeError as error:
        # The `repr` of that error has the whole secret.
        is_utf16 = error.object.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        problem = "starts with the byte order mark of UTF-16" if is_utf16 else f"is not valid {error.encoding}"
        raise UnicodeError(f"credentials read a secret that {problem}; nothing was done. Save it as UTF-8") from None

    match result:
        case str(password) | (str(password),) | (None, str(password)):
            return None, password
        case (str(username), str(password)):
            return username or None, password
    raise TypeError(
        f"credentials must return a str or a (username, password) pair of str, not {type_name(result)}; "
        "nothing was done"
    )
