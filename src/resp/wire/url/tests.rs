//! Tests of the URL parser.

use std::time::Duration;

use super::super::endpoint::Verification;
use super::*;

fn endpoint(url: &str) -> Endpoint {
    url.parse().expect(url)
}

fn login(endpoint: &Endpoint) -> Option<(&str, &str)> {
    endpoint
        .login
        .as_ref()
        .map(|login| (login.username(), login.password.as_str()))
}

#[test]
fn url_gives_address_database_and_credentials() {
    for (url, displayed, expected) in [
        ("valkey://cache", "valkey://cache:6379", None),
        (" redis://10.0.0.1:7000/\n", "valkey://10.0.0.1:7000", None),
        (
            "REDIS://:s%40c%2Fret@cache/0",
            "valkey://cache:6379",
            Some(("default", "s@c/ret")),
        ),
        (
            "valkeys://app:a:b@[fe80::1]",
            "valkeys://[fe80::1]:6379",
            Some(("app", "a:b")),
        ),
        (
            "rediss://app:@cache-3.example:6380?cacert=%2Fca.pem",
            "valkeys://cache-3.example:6380",
            Some(("app", "")),
        ),
        ("unix:///run/valkey.sock?db=0", "unix:///run/valkey.sock", None),
        (
            "unix://:secret@/run/a%20b",
            "unix:///run/a b",
            Some(("default", "secret")),
        ),
        (
            "unix:///run/redis@1/a b,c.sock?db=3",
            "unix:///run/redis@1/a b,c.sock?db=3",
            None,
        ),
        (
            "redis+socket://:p/w@/run/a.sock?virtual_host=2",
            "unix:///run/a.sock?db=2",
            Some(("default", "p/w")),
        ),
        (
            "unix://:a@/b@/run/a.sock",
            "unix:///run/a.sock",
            Some(("default", "a@/b")),
        ),
        ("redis://cache/1", "valkey://cache:6379/1", None),
        ("redis://cache/1?db=2", "valkey://cache:6379/2", None),
        ("redis://@cache", "valkey://cache:6379", None),
        ("redis://app@cache", "valkey://cache:6379", Some(("app", ""))),
        (
            "redis://app@cache:1?password=p@ss+word;",
            "valkey://cache:1",
            Some(("app", "p@ss word;")),
        ),
        (
            "redis://cache?username=app&password=p/w",
            "valkey://cache:6379",
            Some(("app", "p/w")),
        ),
        (
            "redis://:first@cache?password=second",
            "valkey://cache:6379",
            Some(("default", "first")),
        ),
        (
            "redis://cache?max_connections=5&retry_on_timeout=True&db=",
            "valkey://cache:6379",
            None,
        ),
        ("redis://cache?ssl=true", "valkeys://cache:6379", None),
    ] {
        let parsed = endpoint(url);
        assert_eq!(
            (parsed.to_string().as_str(), login(&parsed)),
            (displayed, expected),
            "{url}"
        );
        assert_eq!(format!("{parsed:?}"), format!("Endpoint({displayed})"));
        assert_eq!(
            endpoint(displayed).to_string(),
            displayed,
            "a stored address reads back"
        );
    }
}

#[test]
fn passwords_with_unencoded_punctuation_are_read_and_masked() {
    let punctuation = || (b' '..=b'~').map(char::from).filter(|c| !c.is_alphanumeric());
    for (first, second) in punctuation().flat_map(|first| punctuation().map(move |second| (first, second))) {
        let password = format!("xy{first}zz{second}qq");
        let text = format!("redis://app:{password}@one:1/2?socket_timeout=1, rediss://:{password}@two");
        let targets = parse_urls(&text).expect(&text);
        let [Target::Server(one), Target::Server(two)] = &targets[..] else {
            panic!("{text}")
        };

        assert_eq!(
            (one.to_string().as_str(), login(one)),
            ("valkey://one:1/2", Some(("app", &*password)))
        );
        assert_eq!(
            (two.to_string().as_str(), login(two)),
            ("valkeys://two:6379", Some(("default", &*password)))
        );
        assert_eq!(
            mask_urls(&text),
            "redis://app:**@one:1/2?socket_timeout=1, rediss://:**@two"
        );
    }
}

#[test]
fn lists_are_split_only_before_a_scheme() {
    for (text, expected) in [
        ("redis://a,redis://b", &["redis://a", "redis://b"][..]),
        (" redis://a ;\n\tUNIX:///b c, ", &["redis://a", "UNIX:///b c"]),
        (
            "redis://:x,y;z@a redis+sentinel://b,c/s;",
            &["redis://:x,y;z@a", "redis+sentinel://b,c/s"],
        ),
        (
            "redis://a?password=x,redis://b?password=y,",
            &["redis://a?password=x", "redis://b?password=y"],
        ),
        ("é\u{a0}redis://a", &["é", "redis://a"]),
        (" , ", &[]),
    ] {
        assert_eq!(split_urls(text), expected);
    }
}

#[test]
fn sentinel_url_keeps_the_two_logins_apart() {
    let url = "rediss+sentinel://app:p/w@one,[::1]:5000/my%20service/3?sentinel_password=other&socket_timeout=0.5";
    let target = parse_urls(url).expect(url).remove(0);
    assert_eq!(
        (target.timeout(), target.connect_timeout()),
        (Some(Duration::from_millis(500)), None)
    );

    let Target::Sentinel {
        sentinels,
        service,
        primary,
    } = target
    else {
        panic!("{url}")
    };

    let displayed: Vec<_> = sentinels.iter().map(Endpoint::to_string).collect();
    assert_eq!(displayed, ["valkeys://one:26379", "valkeys://[::1]:5000"]);
    assert!(
        sentinels
            .iter()
            .all(|sentinel| login(sentinel) == Some(("default", "other")))
    );

    assert_eq!(
        (service.as_str(), login(&primary)),
        ("my service", Some(("app", "p/w")))
    );
    assert_eq!(primary.at("10.0.0.1", 7).to_string(), "valkeys://10.0.0.1:7/3");
    assert_eq!(primary.at("10.0.0.1", 7).certificate_names(), ["one", "10.0.0.1"]);
    assert_eq!(primary.at("node", 7).certificate_names(), ["node"]);
}

#[test]
fn tls_options_choose_what_is_verified() {
    for (query, expected) in [
        ("", Verification::Full),
        ("ssl_cert_reqs=CERT_REQUIRED", Verification::Full),
        ("ssl_cert_reqs=optional&ssl_check_hostname=True", Verification::Full),
        ("ssl_check_hostname=False", Verification::ChainOnly),
        ("ssl_cert_reqs=none", Verification::Off),
        ("ssl_cert_reqs=CERT_NONE", Verification::Off),
    ] {
        assert_eq!(
            endpoint(&format!("rediss://a?{query}")).tls.map(|tls| tls.verification),
            Some(expected)
        );
    }
}

#[test]
fn invalid_url_is_refused_without_showing_it() {
    for (url, reason) in [
        ("", "must start with"),
        ("sesame", "must start with"),
        ("http://sesame", "must start with"),
        ("sesame://cache", "must start with"),
        ("valkey://", "host is missing"),
        ("valkey://:sesame", "port must be"),
        ("valkey://:se/same@cache:x", "write / as %2F"),
        ("valkey://cache:70000", "1 to 65535"),
        ("valkey://cache:0", "1 to 65535"),
        ("valkey://::1:6379", "in brackets"),
        ("valkey://[sesame]", "IPv6"),
        ("valkey://[::1]sesame", "follow the ]"),
        ("valkey://ca che", "host name"),
        ("valkey://a:1,b:2", "whole URL"),
        ("valkey://a valkey://b", "not a list"),
        ("valkey://cache/sesame", "database must be"),
        ("valkey://cache/-1", "database must be"),
        ("unix://run/valkey.sock", "third slash"),
        ("unix://", "path is missing"),
        ("valkey://cache?sesame=1", "unknown query option"),
        ("valkey://cache:1/0?typo=1&password=se@same", "unknown query option"),
        ("valkey://cache?cacert=/ca.pem", "write valkeys://"),
        ("valkey://cache?ssl_cert_reqs=required", "write valkeys://"),
        ("valkeys://cache?key=/sesame.pem", "needs its certificate"),
        ("valkeys://cache?ssl_cert_reqs=sesame", "required, optional or none"),
        ("valkeys://cache?ssl_password=sesame", "ssl_password is not supported"),
        ("valkey://cache?socket_timeout=-1", "seconds"),
        ("valkey://cache?sentinel_password=sesame", "Sentinel URL"),
        ("redis+sentinel://:sesame@cache", "service name"),
        ("valkey://:%ff@cache", "UTF-8"),
    ] {
        let error = url.parse::<Endpoint>().expect_err(url);
        assert!(error.to_string().contains(reason), "{url}: {error}");
        assert!(!format!("{error} {error:?}").contains("same"), "{url}: {error}");
    }
}

#[test]
fn masking_hides_passwords_in_any_text() {
    for (text, expected) in [
        ("redis://a:1/2, unix:///b@c", "redis://a:1/2, unix:///b@c"),
        ("redis://a?password=se@same&db=1", "redis://a?password=**&db=1"),
        (
            "redis+sentinel://:x@a,b/s?sentinel_password=y",
            "redis+sentinel://:**@a,b/s?sentinel_password=**",
        ),
        ("redis://sesame@a", "redis://**@a"),
        ("redis://:sesame", "redis://:**"),
        ("redis://a?password=se&same", "redis://a?password=**"),
        ("redis://a:1?typo=1&password=se@same", "redis://**"),
        (
            "unknown: 'http://u:se same@a' and more",
            "unknown: 'http://u:**@a' and more",
        ),
        ("no URL like http://127.0.0.1:8080", "no URL like http://127.0.0.1:8080"),
    ] {
        assert_eq!(mask_urls(text), expected);
    }
}

#[test]
fn stored_address_borrows_credentials_and_never_loses_tls() {
    let named = endpoint("valkeys://app:secret@a/1?cacert=/ca.pem");
    for stored in ["valkeys://10.0.0.2:7000/2", "valkey://10.0.0.2:7000/2"] {
        let member = endpoint(stored).with_credentials_of(&named);
        assert_eq!(
            (member.to_string().as_str(), login(&member)),
            ("valkeys://10.0.0.2:7000/2", login(&named))
        );
        assert_eq!(member.certificate_names(), ["10.0.0.2"]);
        assert_eq!(member.tls.and_then(|tls| tls.ca_file), Some("/ca.pem".into()));
    }
    assert!(
        endpoint("valkeys://b")
            .with_credentials_of(&endpoint("valkey://a"))
            .has_tls()
    );
}
