"""The types of the options that methods take as `**options`. `test_option_types.py` compares them with signatures."""

from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any, Literal, Protocol, SupportsFloat, SupportsIndex, TypeAlias, TypedDict

from .._core import ManualClock

Seconds: TypeAlias = SupportsFloat | SupportsIndex | timedelta
Size: TypeAlias = SupportsIndex | str
Quorum: TypeAlias = SupportsIndex | Literal["one", "majority", "all"]


class Serializer(Protocol):
    """A serializer, such as the module `json` or `msgpack`."""

    @property
    def dumps(self) -> Callable[[Any], Any]:
        """Converts a value to bytes, a bytearray or a str."""

    @property
    def loads(self) -> Callable[[Any], Any]:
        """Converts the result of `dumps` back to the value."""


class _CommonOptions(TypedDict, total=False):
    nodes: SupportsIndex | None
    replicas: SupportsIndex | None
    node_capacity: Size | None
    node_entries: SupportsIndex | None
    write_quorum: Quorum
    read_quorum: Quorum
    default_ttl: Seconds | None
    serializer: Serializer | Literal["pickle"]
    decode: Literal["pickle", "plain"]
    compression: Literal["lz4", "zstd", "zstd-dict"] | None
    signing_key: bytes | str | list[bytes] | list[str] | tuple[bytes | str, ...] | None
    clock: ManualClock | None
    copy: bool
    guard_sets: bool


class LocalOptions(_CommonOptions, total=False):
    """The options of `Cache.local`."""

    prefix: str
    near: Size | None
    staleness: Seconds
    near_ttl: Seconds | None
    near_adaptive: bool
    timeout: Seconds | None
    connect_timeout: Seconds | None
    remember_removes: Seconds
    unsigned: bool
    credentials: Callable[[], str | tuple[str, str]] | None
    on_data_loss: Literal["replay", "clear"]
    report_interval: Seconds | None
    report_keys: bool


class CacheOptions(LocalOptions, total=False):
    """The options of `Cache.from_url`, as a TypedDict.

    >>> options: CacheOptions = {"default_ttl": 60}
    >>> Cache.from_url("memory://", **options).close()
    """

    memory: Size | None
    gossip_interval: Seconds | None
    bypass: bool


class BatchOptions(TypedDict, total=False):
    """The options of `get_or_compute_many`."""

    stale: Seconds | None
    refresh_ahead: float | None
    on_error: Literal["raise", "stale"]
    timeout: Seconds | None
    jitter: float
    negative_ttl: Seconds | None
    inherit: bool


class MemoizeOptions(BatchOptions, total=False):
    """The options of `memoize`."""

    ttl: Seconds | Callable[[Any], Seconds | None] | None
    key: Callable[..., object] | None
    ignore: Iterable[str]
    version: object
    tags: Iterable[str] | Callable[..., Iterable[str]]
    copy: bool | None
    verify: float
    soft_timeout: Seconds | None
    background: bool | None
