//! Text as editors and shells save it: with a line end, with a byte order mark, or in UTF-16. Used for settings and
//! secrets.

/// The character that some editors put at the start of a file.
pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// UTF-8's byte order mark, as Python decodes it by default on Windows.
const MISREAD_BYTE_ORDER_MARK: &str = "\u{ef}\u{bb}\u{bf}";

/// Removes a byte order mark and surrounding whitespace.
pub fn trim(text: &str) -> &str {
    text.trim_start_matches(BYTE_ORDER_MARK)
        .trim_start_matches(MISREAD_BYTE_ORDER_MARK)
        .trim()
}

/// Reads the usual words for true and false, in any letter case.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => Some(true),
        "0" | "f" | "false" | "n" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// The length limit of a zone's name, which is that of a Kubernetes label.
pub const ZONE_NAME_BYTES_MAX: usize = 63;

/// What [`is_zone_name`] accepts, for messages.
pub const ZONE_NAME_RULE: &str = "a name of 1 to 63 letters, digits and the signs . _ : -";

/// Whether a zone may have this name.
pub fn is_zone_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._:-".contains(&byte);
    (1..=ZONE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Names what saving a secret in a file has probably added to it, for an error that must not show the secret.
pub fn file_artifact(secret: &[u8]) -> Option<&'static str> {
    // In UTF-16, every second byte of ASCII text is zero.
    let has_zeros_between_letters = secret.windows(3).any(|bytes| matches!(bytes, [0, b' '..=b'~', 0]));

    match secret {
        _ if has_zeros_between_letters => Some("looks like UTF-16"),
        [0xEF, 0xBB, 0xBF, ..] => Some("starts with a byte order mark"),
        [.., b'\r' | b'\n'] => Some("has a line end"),
        _ => None,
    }
}
