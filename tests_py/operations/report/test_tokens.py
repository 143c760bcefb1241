"""Session ids and other random tokens in keys are masked wherever a key is shown, and the rest stays readable."""

import base64
import json
import queue
import random
import re
import string
import uuid
from urllib.parse import quote

import pytest

from distributed_consistent_cache import Cache, CacheError, SerializationError, ValueTooLargeError
from distributed_consistent_cache._base.text import quoted
from distributed_consistent_cache._core import mask_tokens
from operations.report.summaries import close, server_fixture, stored  # noqa: F401 - a fixture

SESSION_ID = "8kq0x3n5v7b2m9c4z1l6j8h3g5f7d2s0"
PREFIX = ":1:django.contrib.sessions.cache"
KEY = PREFIX + SESSION_ID

TOKENS = {
    "django session": lambda rng: "".join(rng.choices(string.ascii_lowercase + string.digits, k=32)),
    "letters": lambda rng: "".join(rng.choices(string.ascii_letters, k=40)),
    "base62": lambda rng: "".join(rng.choices(string.ascii_letters + string.digits, k=24)),
    "hex": lambda rng: rng.randbytes(16).hex(),
    "upper hex": lambda rng: rng.randbytes(20).hex().upper(),
    "uuid": lambda rng: str(uuid.UUID(bytes=rng.randbytes(16), version=4)),
    "urlsafe": lambda rng: base64.urlsafe_b64encode(rng.randbytes(32)).decode().rstrip("="),
    "short urlsafe": lambda rng: base64.urlsafe_b64encode(rng.randbytes(16)).decode().rstrip("="),
    "base64": lambda rng: base64.b64encode(rng.randbytes(32)).decode(),
    "percent-encoded": lambda rng: quote(base64.b64encode(rng.randbytes(32)), safe=""),
    "base32": lambda rng: base64.b32encode(rng.randbytes(20)).decode(),
    "digits": lambda rng: str(rng.getrandbits(128)),
    "jwt": lambda rng: ".".join(base64.urlsafe_b64encode(rng.randbytes(size)).decode() for size in (27, 60, 33)),
}


def reveals(text, token=SESSION_ID, length=8):
    """Return whether a text has this many consecutive characters of a token."""
    return any(token[start : start + length] in text for start in range(len(token) - length + 1))


@pytest.mark.parametrize("kind", TOKENS)
def test_random_tokens_are_masked_and_their_prefix_stays(kind):
    rng, revealed = random.Random(kind), set()
    for _ in range(1000):
        token = TOKENS[kind](rng)
        for prefix, suffix in (("session:", ""), ("reset_token_", "_tries"), ("shop.user('", "')"), ("/login/", "/")):
            masked = mask_tokens(prefix + token + suffix)
            if reveals(masked, token, len(token) * 2 // 3):
                revealed.add(token)
            assert masked.startswith(prefix)
            assert mask_tokens(masked) == masked
    # These kinds can read as words by chance, at the rate that the manual gives.
    assert len(revealed) <= (5 if kind in {"letters", "base62", "short urlsafe"} else 0), revealed


@pytest.mark.parametrize(
    "key",
    [
        "product_1234_reviews_page2",
        ":1:views.decorators.cache.cache_header",
        "shop.OrderSerializerView.getUserProfileById(7, 'en-US')",
        "throttle_login_203.0.113.7",
        "price:2026-01-02T03:04:05.678901",
        "shop.views.ProductListAPIView",
        "report_20260102T030405Z",
        "now:1767323045678901234",
        "/api/v2/i18n/recommendations/summer-sale-2026",
        "k" * 1000,
        "caf\xe9:\udc80",
    ],
)
def test_names_numbers_and_times_are_not_masked(key):
    assert mask_tokens(key) == key


def test_masked_keys_stay_distinct():
    assert re.fullmatch(rf"{PREFIX}<token#[0-9a-f]{{6}}>", mask_tokens(KEY))
    assert mask_tokens(KEY) != mask_tokens(KEY[:-1] + "1")


@pytest.mark.parametrize("padding", range(0, 130, 7))
def test_shortening_a_key_for_a_message_reveals_no_part_of_a_token(padding):
    key = f"{'.' * padding}{SESSION_ID}{'.' * 100}"
    assert not reveals(quoted(key))
    with Cache(nodes=1) as cache, pytest.raises(SerializationError) as raised:
        cache.put_many({key: lambda: None})
    assert not reveals(str(raised.value))


def test_summaries_and_reports_have_no_tokens(server, connect, dccache):
    cache, other = connect(server.url, report_interval=120), "ZkQ-_qwXbTv-abc-LwYhPq"
    for key in (KEY, f"{SESSION_ID}:cart:1", f"cart.{other}:1", "." * 108 + SESSION_ID):
        for place in (cache, cache.namespace(f"user:{other}")):
            place.get(key)
            place.put(key, 1)
    close(server, cache)
    reports = [dccache("report", "--server", server.url, *words) for words in ((), ("--json",))]
    for text in (b"".join(stored(server)).decode(), *reports):
        assert not reveals(text)
        assert not reveals(text, other)
    found = json.loads(reports[1])
    assert mask_tokens(KEY) in [hot["key"] for hot in found["hottest_keys"]]
    assert [namespace["name"] for namespace in found["namespaces"]] == ["user:*"]


def test_errors_logs_and_events_have_no_tokens(caplog):
    events = queue.Queue()
    with Cache(nodes=1, node_capacity="1MiB", compression=None) as cache:
        cache.on_event(events.put)
        with pytest.raises(ValueTooLargeError) as raised:
            cache.put(KEY, bytes(2 << 20))
        event = events.get(timeout=60)
        cache.get_or_compute(KEY, lambda: bytes(2 << 20), ttl=60)
    for text in (str(raised.value), event.details["key"], caplog.text):
        assert mask_tokens(KEY) in text
        assert not reveals(text)


def test_errors_of_servers_have_no_tokens(server, connect):
    signed, unsigned = connect(server.url, signing_key=bytes(16)), connect(server.url)
    unsigned.put(KEY, 1)
    with pytest.raises(SerializationError, match=PREFIX) as refused:
        signed.get(KEY)
    server.ask("ACL", "SETUSER", "default", "resetkeys", "~shop:~*")
    with pytest.raises(CacheError) as denied:
        unsigned.put(KEY, 2)
    assert not reveals(f"{refused.value} {denied.value}")
