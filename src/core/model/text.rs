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
