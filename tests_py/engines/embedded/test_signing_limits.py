"""The changes that a signature does not prevent (docs/security.md), made by a client without the key."""

from pathlib import Path

from distributed_consistent_cache import Cache

SECRET = b"a secret of some length"


def test_a_signature_does_not_protect_ttl_age_or_cache_and_does_not_encrypt(tmp_path: Path) -> None:
    signer, file = Cache(signing_key=SECRET, compression=None), tmp_path / "snapshot"
    signer.put_many({"key": "no secret", "other": 1}, 1, ttl=60)
    signer.save(file)
    assert b"no secret" in file.read_bytes()
    signer.put("key", "newer", 2)
    with Cache.load(file) as without_key:
        assert without_key.touch("key", 3600)
        assert without_key.remove("other", 1)
        without_key.save(file)
    signer.restore(file)
    assert signer.get("key") == ("newer", 2), "a replay loses while something newer is known"
    signer.close()
    with Cache.load(file, signing_key=SECRET) as another:
        assert (another.get("key"), another.get("other")) == (("no secret", 1), (None, -1))
        assert (another.ttl("key") or 0) > 60
